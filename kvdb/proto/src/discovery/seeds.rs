//! Schedules the resolution of DNS seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crdt::Backoff;
use multiaddr::Multiaddr;

use super::demand::{DEMAND_GAP, Demand};
use super::failure::lookup_failure;
use super::limits::MAX_SEED_RECORDS;
use super::{Action, DialFailure, Timer, address};
use crate::ids::peer_in;
use crate::limits::replication::{MAX_REDIAL, MIN_REDIAL};
use crate::moment::Moment;

#[derive(Debug)]
struct Seed {
    /// `None` while a query is in progress.
    next: Option<Moment>,
    backoff: Backoff,
    demand: Demand,
    records: Vec<Multiaddr>,
    error: Option<String>,
}

#[derive(Debug)]
pub(super) struct Seeds(BTreeMap<Multiaddr, Seed>);

impl Seeds {
    pub(super) fn new(names: Vec<Multiaddr>) -> Self {
        let seed = || Seed {
            next: Some(Moment::ZERO),
            backoff: Backoff::new(MIN_REDIAL, MAX_REDIAL),
            demand: Demand::default(),
            records: Vec::new(),
            error: None,
        };
        Self(names.into_iter().map(|name| (name, seed())).collect())
    }

    pub(super) fn poll(&mut self, timer: &mut Timer, out: &mut Vec<Action>) {
        for (name, seed) in &mut self.0 {
            let is_due = |at: &mut Moment| timer.is_due(seed.demand.advance(*at, DEMAND_GAP));
            if seed.next.take_if(is_due).is_some() {
                seed.demand.met(timer.now);
                out.push(Action::Resolve(name.clone()));
            }
        }
    }

    /// Records a result. After an error, the earlier records stay in use.
    pub(super) fn resolved(
        &mut self,
        name: &Multiaddr,
        result: Result<BTreeSet<IpAddr>, String>,
        now: Moment,
    ) {
        let Some(seed) = self.0.get_mut(name) else {
            return;
        };
        seed.next = Some(now + seed.backoff.next_delay());
        let ips = result.iter().flatten();
        let records = ips.filter_map(|ip| address::with_ip(name, *ip));
        let records: Vec<_> = records.take(MAX_SEED_RECORDS).collect();
        if !records.is_empty() {
            seed.records = records;
            seed.error = None;
            return;
        }
        let error = result.err();
        let error = error.as_deref().unwrap_or("no record of this IP version");
        let cause = lookup_failure(&address::host_name(name).unwrap_or_default(), error);
        if seed.error.as_ref() != Some(&cause) {
            tracing::warn!(address = %name, cause, "cannot connect; retrying indefinitely");
        }
        seed.error = Some(cause);
    }

    /// Resolves again soon, because a lost peer may have moved.
    pub(super) fn hurry(&mut self, now: Moment) {
        for seed in self.0.values_mut() {
            seed.backoff.reset();
            seed.next = seed.next.map(|at| at.min(now + MIN_REDIAL));
        }
    }

    /// Raises the demand for the names whose last lookup failed; returns whether any is new.
    pub(super) fn demand(&mut self) -> bool {
        let failed = self.0.values_mut().filter(|it| it.error.is_some());
        failed.fold(false, |is_new, seed| seed.demand.raise() | is_new)
    }

    pub(super) fn records(&self) -> Vec<Multiaddr> {
        let records = self.0.values().flat_map(|seed| &seed.records);
        records.cloned().collect()
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = DialFailure> {
        self.0.iter().filter_map(|(name, seed)| {
            let cause = seed.error.clone()?;
            Some(DialFailure {
                seed: true,
                ..DialFailure::new(peer_in(name), Some(name.clone()), cause)
            })
        })
    }
}
