//! Registry sync: catching up with at least half of the members, which intersects every majority.

use std::collections::BTreeMap;

use crdt::VersionVector;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use super::rpc::Rpc;
use super::{Controller, Output};
use crate::Moment;
use crate::limits::DEAD_AFTER;
use crate::registry::half;
use crate::wire::Report;

/// Registry sync rounds. They are numbered so that a waiter can require a round that starts after
/// it.
#[derive(Debug, Default)]
pub(super) struct RegistrySync {
    /// The last one that is finished.
    pub(super) done: u64,
    /// When it began.
    pub(super) done_at: Moment,
    /// The last one that somebody needs.
    wanted: u64,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    number: u64,
    started: Moment,
    asked: Option<Moment>,
    /// Each member's durable registry state, and whether its store is registered.
    answers: BTreeMap<PeerId, (VersionVector, bool)>,
}

impl RegistrySync {
    /// The number of the next one that begins.
    pub(super) fn next(&self) -> u64 {
        self.running
            .as_ref()
            .map_or(self.done, |running| running.number)
            + 1
    }

    /// Repeats the outstanding requests at the next opportunity.
    pub(super) fn retry(&mut self) {
        if let Some(running) = &mut self.running {
            running.asked = None;
        }
    }

    pub(super) fn want(&mut self, number: u64) {
        self.wanted = self.wanted.max(number);
    }
}

impl Controller {
    /// Starts or continues a round if one is needed.
    pub(super) fn advance_registry_sync(&mut self, now: Moment) {
        if !self.store_checked {
            self.registry_sync.want(1);
        }
        if self.registry_sync.running.is_none()
            && self.registry_sync.wanted > self.registry_sync.done
        {
            let number = self.registry_sync.next();
            self.registry_sync.running = Some(Running {
                number,
                started: now,
                asked: None,
                answers: BTreeMap::new(),
            });
        }
        let again = self.options.claims.ask_again;
        let Some(running) = &mut self.registry_sync.running else {
            return;
        };
        if running.asked.is_none_or(|at| now >= at + again) {
            running.asked = Some(now);
            let number = running.number;
            let missing: Vec<PeerId> = self
                .membership
                .others()
                .filter(|peer| !running.answers.contains_key(peer))
                .collect();
            for peer in missing {
                self.probe_link(peer, now);
                self.request_report(peer, self.registry_id, Rpc::Comparison(number));
            }
        }
        self.finish_registry_sync(now);
    }

    pub(super) fn registry_sync_report(
        &mut self,
        number: u64,
        from: PeerId,
        report: Option<Report>,
        now: Moment,
    ) {
        let Some(running) = self
            .registry_sync
            .running
            .as_mut()
            .filter(|running| running.number == number)
        else {
            return;
        };
        if let Some(report) = report {
            running.answers.insert(from, (report.vv, report.was_ready));
        }
        self.finish_registry_sync(now);
    }

    /// Completes the round once half of the members with registered stores are covered, or all
    /// members, which is how a fleet starts. It briefly waits for every live member, in case one
    /// registry was rolled back.
    pub(super) fn finish_registry_sync(&mut self, now: Moment) {
        let Some(running) = &self.registry_sync.running else {
            return;
        };
        let mine = self.own(&self.registry_id);
        let covered: BTreeMap<&PeerId, bool> = running
            .answers
            .iter()
            .filter(|(_, (vv, _))| mine.dominates(vv))
            .map(|(peer, (_, seasoned))| (peer, *seasoned))
            .collect();
        let counts = |peer: &PeerId| {
            let seasoned = |seasoned: &bool| *seasoned || active(Mutation::FleetUnseasonedCounts);
            if *peer == self.me {
                self.is_store_registered()
            } else {
                covered.get(peer).is_some_and(seasoned)
            }
        };
        let seasoned = self.membership.is_share(half, counts);
        let others = || {
            self.membership
                .voters()
                .copied()
                .filter(|peer| *peer != self.me)
        };
        let all = others().all(|peer| covered.contains_key(&peer));
        // The first round waits for all members, since any may know that this store was rolled
        // back.
        let first = !self.store_checked;
        let awaited = others().filter(|peer| first || self.is_reachable(peer));
        let live = awaited.into_iter().all(|peer| covered.contains_key(&peer));
        // Cap the wait for silent members even if `dead_after` is long.
        let patience = self.options.membership.dead_after;
        let patient = now
            < running.started
                + if first {
                    patience
                } else {
                    patience.min(DEAD_AFTER)
                };
        let enough = all || (seasoned && (live || !patient));
        if !enough && !active(Mutation::FleetComparesNothing) {
            return;
        }
        self.registry_sync.done = running.number;
        self.registry_sync.done_at = running.started;
        self.registry_sync.running = None;
        self.check_store();
        self.want_compared();
        self.advance_changes(now);
        self.advance_registry_sync(now);
    }

    /// Whether the registry has this store's record, and so has been synced before.
    pub(super) fn is_store_registered(&self) -> bool {
        self.registry
            .store(&self.me)
            .is_some_and(|record| record.store == self.store)
    }

    /// Detects a restored disk image: the registry then records a higher open count than the store.
    fn check_store(&mut self) {
        if std::mem::replace(&mut self.store_checked, true) {
            return;
        }
        let record = self.registry.store(&self.me).copied();
        let older = record
            .is_some_and(|record| record.store == self.store && record.opening >= self.opening);
        if older && !active(Mutation::FleetImageUnnoticed) {
            self.renew_store();
        } else {
            self.write_own_records();
        }
        self.want_all();
    }

    /// Takes a new store id, which makes every replica catch up as if empty.
    pub(super) fn renew_store(&mut self) {
        tracing::warn!("this store was rolled back; every database must catch up before it serves");
        let (high, low) = ((self.random)(), (self.random)());
        self.store = crate::StoreId((u128::from(high) << 64 | u128::from(low)).to_be_bytes());
        self.opening = 1;
        self.out.push(Output::SetStore(self.store));
        self.invalidate_readiness();
        self.write_own_records();
        self.want_all();
    }
}
