//! The problems that members report, such as a full disk. They serve only to refuse, redirect and explain calls, so no guarantee depends on
//! them.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::{Impact, Impairment};

use super::Context;
use crate::Moment;
use crate::registry::EXPIRY_LEVEL;
use crate::wire::impairments::encode;

/// How often a member repeats its report while it has a problem.
const REPEAT: Duration = Duration::from_secs(1);
/// A report expires after this time, in case the message that withdraws it is lost.
const LIFETIME: Duration = Duration::from_secs(4);

/// A member's problems, and when their report was sent or received.
#[derive(Debug)]
struct ImpairmentReport {
    at: Moment,
    problems: Vec<Impairment>,
}

/// Each member's latest report, this one's included.
#[derive(Debug, Default)]
pub(crate) struct Impairments(BTreeMap<PeerId, ImpairmentReport>);

impl Impairments {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn record(&mut self, peer: PeerId, report: Vec<Impairment>, now: Moment) {
        if report.is_empty() {
            self.0.remove(&peer);
        } else {
            self.0.insert(
                peer,
                ImpairmentReport {
                    at: now,
                    problems: report,
                },
            );
        }
    }

    pub(crate) fn expire(&mut self, now: Moment) {
        self.0.retain(|_, it| now < it.at + LIFETIME);
    }

    /// The worst problem that affects a member's copy of a database. The first one wins a tie.
    pub(crate) fn of(&self, peer: &PeerId, database: &DatabaseId) -> Option<&Impairment> {
        let applies = |impairment: &&Impairment| {
            impairment
                .databases
                .as_ref()
                .is_none_or(|all| all.contains(database))
        };
        self.0
            .get(peer)?
            .problems
            .iter()
            .filter(applies)
            .rev()
            .max_by_key(|it| it.impact)
    }

    /// The databases whose copies a member reports as corrupt.
    pub(crate) fn corrupt_copies(&self, peer: &PeerId) -> impl Iterator<Item = &DatabaseId> {
        let problems = self.0.get(peer).into_iter().flat_map(|it| &it.problems);
        problems.filter_map(Impairment::corrupt_copies).flatten()
    }

    pub(crate) fn is_corrupt(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.corrupt_copies(peer).any(|it| it == database)
    }

    /// Whether a member's store refuses the registry's writes, which the disk reserve does not limit.
    pub(crate) fn refuses_registry(cx: &Context, peer: &PeerId) -> bool {
        let worst = cx.impairments.of(peer, &cx.registry_id);
        worst.is_some_and(|it| it.impact >= Impact::NoSpace)
    }

    /// Records this member's problems, and sends them if they have changed or are due.
    pub(crate) fn announce(cx: &mut Context, mut report: Vec<Impairment>, now: Moment) {
        report.retain(|impairment| {
            impairment
                .databases
                .as_ref()
                .is_none_or(|all| !all.is_empty())
        });
        let is_due = match cx.impairments.0.get(&cx.me) {
            Some(sent) => sent.problems != report || now >= sent.at + REPEAT,
            None => !report.is_empty(),
        };
        if !is_due {
            return;
        }
        cx.impairments.record(cx.me, report, now);
        for peer in cx.membership.live().clone() {
            Self::send(cx, peer);
        }
    }

    /// Sends `peer` this member's problems, if they block writes. Called before each report on the registry, so that a starting member
    /// knows which calls to refuse before it serves.
    pub(crate) fn inform(cx: &mut Context, peer: PeerId) {
        let mut own = cx
            .impairments
            .0
            .get(&cx.me)
            .into_iter()
            .flat_map(|it| &it.problems);
        if own.any(|it| it.impact >= Impact::Full) {
            Self::send(cx, peer);
        }
    }

    fn send(cx: &mut Context, peer: PeerId) {
        if peer != cx.me && cx.registry.protocol(&peer) >= Some(EXPIRY_LEVEL) {
            let body = encode(cx.impairments.0.get(&cx.me).map_or(&[], |it| &it.problems));
            cx.send_body(peer, cx.registry_id, body);
        }
    }
}
