//! Detects calls that should fail without waiting, because too many of the holders that they need are impaired.

use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::Impact;

use super::view::View;
use crate::Durability;
use crate::claims::Readiness;
use crate::limits::BEST_EFFORT_CHECK;
use crate::wire::Operation;
use crate::wire::ops::decode_write;

pub(crate) struct Obstacles<'a>(pub(crate) View<'a>);

impl Obstacles<'_> {
    fn impact(&self, peer: &PeerId, database: &DatabaseId) -> Option<Impact> {
        self.0.cx.impairments.of(peer, database).map(|it| it.impact)
    }

    /// The holders that may still respond.
    fn holders(&self, database: &DatabaseId) -> impl Iterator<Item = &PeerId> + Clone {
        let cx = self.0.cx;
        let voters = cx.configuration(database).current.peers.iter();
        voters.filter(move |peer| cx.membership.is_member(peer) && !cx.is_gone(peer, cx.last))
    }

    fn required(&self, database: &DatabaseId, asked: Option<Durability>) -> usize {
        match self.0.durability(database, asked) {
            Durability::Require(holders) => holders.into(),
            _ => 1,
        }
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
        let holders = if *attempt {
            1
        } else {
            self.required(database, *durability)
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

    /// If too few holders can serve a call, the mildest impact among the holders that cannot.
    pub(crate) fn blocking(&self, database: &DatabaseId, operation: &Operation) -> Option<Impact> {
        let impacts = self
            .holders(database)
            .map(|peer| self.impact(peer, database));
        if impacts.clone().all(|it| it < Some(Impact::Full)) {
            return None;
        }
        let (needed, limit) = self.needs(database, operation);
        shortage(impacts, needed, limit).or_else(|| self.blocking_write_back(database, operation))
    }

    /// Whether too few holders respond for any write.
    pub(crate) fn lacks_write_quorum(&self, database: &DatabaseId) -> bool {
        self.holders(database).count() < self.required(database, None)
    }

    /// The impact that keeps a delete from reaching the write quorum.
    pub(crate) fn blocking_deletes(&self, database: &DatabaseId) -> Option<Impact> {
        let impacts = self
            .holders(database)
            .map(|peer| self.impact(peer, database));
        shortage(impacts, self.required(database, None), Impact::Behind)
    }

    /// The impact that blocks a confirmed read, which waits until this node's copy is on a write quorum. A holder that can store nothing
    /// more counts only if it already has all of that copy.
    fn blocking_write_back(&self, database: &DatabaseId, operation: &Operation) -> Option<Impact> {
        let View { cx, databases } = self.0;
        if !matches!(
            operation,
            Operation::Read {
                confirmed: true,
                ..
            }
        ) || databases.readiness(database) != Readiness::Ready
        {
            return None;
        }
        let own = cx.own(database);
        let impacts = self.holders(database).map(|peer| {
            self.impact(peer, database)
                .filter(|_| !cx.barrier.covers(database, peer, &own))
        });
        shortage(impacts, self.required(database, None), Impact::Behind)
    }

    /// Whether a failed read needs more up-to-date holders than the impairments leave.
    fn lacks_current_copies(&self, database: &DatabaseId, operation: &Operation) -> bool {
        let needed = match operation {
            Operation::Read {
                confirmed: true, ..
            } => self.required(database, None),
            Operation::Read { stale: false, .. } => 1,
            _ => return false,
        };
        let impacts = self
            .holders(database)
            .map(|peer| self.impact(peer, database));
        shortage(impacts, needed, Impact::Behind).is_some()
    }

    /// Whether a member can serve in place of a corrupt copy: it is reachable and reports no problem.
    pub(crate) fn is_sound(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.0.cx.is_reachable(peer) && self.impact(peer, database).is_none()
    }

    /// Whether this node leaves all calls to other holders, because its copy is corrupt and one of theirs is sound.
    pub(crate) fn avoids_own_copy(&self, database: &DatabaseId) -> bool {
        let cx = self.0.cx;
        cx.impairments.is_corrupt(&cx.me, database)
            && self
                .0
                .each_ready_holder(database)
                .any(|peer| self.is_sound(&peer, database))
    }

    /// Whether this node's copy is corrupt or cannot catch up, and another holder can serve in its place. A full disk accepts
    /// replicated values only now and then, which shows in how long the quorum check has `waited`.
    pub(crate) fn is_relieved(&self, database: &DatabaseId, waited: Duration) -> bool {
        if self.avoids_own_copy(database) {
            return true;
        }
        let cx = self.0.cx;
        let limit = match self.impact(&cx.me, database) {
            Some(Impact::Full) if waited >= BEST_EFFORT_CHECK => Impact::Full,
            _ => Impact::Behind,
        };
        let keeps_up = |peer| self.impact(peer, database) < Some(limit);
        !keeps_up(&cx.me)
            && cx.registry.claims(database).keys().any(|peer| {
                cx.registry.holders(database).serves(peer)
                    && cx.is_reachable(peer)
                    && keeps_up(peer)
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
        let holders = cx.registry.holders(database);
        let copies = holders.configuration.current.peers.iter();
        let (lost, left): (Vec<&PeerId>, Vec<_>) = copies.partition(|peer| {
            (cx.is_gone(peer, cx.last) && !holders.has_not_started(peer))
                || self.impact(peer, database) == Some(Impact::Unreadable)
        });
        let needed = if needs_quorum {
            cx.read_quorum(database)
        } else {
            1
        };
        (cx.local.store_checked && !lost.is_empty() && left.len() < needed)
            || self.blocking(database, operation).is_some()
            || self.lacks_current_copies(database, operation)
    }
}

/// If fewer than `needed` holders have an impact below `limit`, the mildest impact among the rest.
fn shortage(
    impacts: impl Iterator<Item = Option<Impact>> + Clone,
    needed: usize,
    limit: Impact,
) -> Option<Impact> {
    let able = impacts.clone().filter(|it| *it < Some(limit)).count();
    impacts
        .flatten()
        .filter(|impact| *impact >= limit && able < needed)
        .min()
}
