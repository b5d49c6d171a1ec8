//! Calls that waiting cannot help: those that need more holders than the members' impairments leave.

use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::Impact;

use super::view::View;
use crate::Durability;
use crate::limits::BEST_EFFORT_CHECK;
use crate::registry::ClaimState;
use crate::wire::Operation;
use crate::wire::ops::decode_write;

pub(crate) struct Obstacles<'a>(pub(crate) View<'a>);

impl Obstacles<'_> {
    fn impact(&self, peer: &PeerId, database: &DatabaseId) -> Option<Impact> {
        self.0.cx.impairments.of(peer, database).map(|it| it.impact)
    }

    /// The number of holders that a call needs, and the least impact that rules a holder out.
    fn needs(&self, database: &DatabaseId, operation: &Operation) -> (usize, Impact) {
        let Operation::Write {
            durability,
            attempt,
            payload,
            ..
        } = operation
        else {
            return (1, Impact::Unreadable);
        };
        let holders = match self.0.durability(database, *durability) {
            Durability::Require(holders) if !attempt => holders.into(),
            _ => 1,
        };
        let ops = decode_write(payload.clone());
        let impact = if !ops.is_ok_and(|ops| ops.iter().all(|op| op.action.value().is_none())) {
            Impact::Full
        } else if holders > 1 {
            Impact::Behind
        } else {
            Impact::NoSpace
        };
        (holders, impact)
    }

    /// If too few holders are able to serve a call, the least impact among the others.
    pub(crate) fn blocking(&self, database: &DatabaseId, operation: &Operation) -> Option<Impact> {
        let cx = self.0.cx;
        let claims = cx.registry.claims(database).iter();
        let holders = claims.filter(|(peer, claim)| {
            claim.ever_ready && cx.membership.is_member(peer) && !cx.is_gone(peer, cx.last)
        });
        let impacts = holders.map(|(peer, _)| self.impact(peer, database));
        if impacts.clone().all(|it| it < Some(Impact::Full)) {
            return None;
        }
        let (needed, limit) = self.needs(database, operation);
        let able = impacts.clone().filter(|it| *it < Some(limit)).count();
        impacts
            .flatten()
            .filter(|it| *it >= limit && able < needed)
            .min()
    }

    /// Whether this node's copy cannot catch up, and another holder can serve in its place. A full disk accepts replicated
    /// values only now and then, which shows in how long the quorum check has `waited`.
    pub(crate) fn is_relieved(&self, database: &DatabaseId, waited: Duration) -> bool {
        let cx = self.0.cx;
        let limit = match self.impact(&cx.me, database) {
            Some(Impact::Full) if waited >= BEST_EFFORT_CHECK => Impact::Full,
            _ => Impact::Behind,
        };
        let keeps_up = |peer| self.impact(peer, database) < Some(limit);
        !keeps_up(&cx.me)
            && cx.registry.claims(database).iter().any(|(peer, claim)| {
                claim.state == ClaimState::Ready && cx.is_reachable(peer) && keeps_up(peer)
            })
    }

    /// Whether a call fails until an operator acts or a dead member returns.
    pub(crate) fn is_futile(&self, database: &DatabaseId, operation: &Operation) -> bool {
        let cx = self.0.cx;
        let needs_quorum = match *operation {
            Operation::Read {
                stale, confirmed, ..
            } => !stale || confirmed,
            Operation::Write {
                durability,
                attempt,
                ..
            } => {
                let quorum = self.0.databases.write_quorum(database);
                !attempt
                    && matches!(self.0.durability(database, durability), Durability::Require(it) if it >= quorum)
            }
        };
        let claims = cx.registry.claims(database).iter();
        let copies = claims
            .filter(|(_, claim)| claim.ever_ready)
            .map(|(peer, _)| peer);
        let (lost, left): (Vec<&PeerId>, Vec<_>) = copies.partition(|peer| {
            cx.is_gone(peer, cx.last) || self.impact(peer, database) == Some(Impact::Unreadable)
        });
        let needed = if needs_quorum {
            cx.read_quorum(database)
        } else {
            1
        };
        (cx.local.store_checked && !lost.is_empty() && left.len() < needed)
            || self.blocking(database, operation).is_some()
    }
}
