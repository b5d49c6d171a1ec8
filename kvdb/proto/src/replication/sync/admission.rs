//! Admission control for new writers, each of which permanently grows the version vector, and for blocks with missing
//! dependencies. Excess blocks are not treated as invalid: they are dropped, as by a full pending pool, and sync resends
//! them.

use std::collections::{BTreeMap, BTreeSet};

use libp2p_identity::PeerId;

use super::{DatabaseId, Dot, Locals, Moment, ReplicaId, SessionId, SyncMachine};
use crate::limits::replication::{
    MAX_WRITERS_LET_IN, NEW_WRITERS, NEW_WRITERS_PER_PEER, NEW_WRITERS_PER_PEER_PER_SECOND,
    NEW_WRITERS_PER_SECOND, UNREADY_BYTES, UNREADY_BYTES_PER_PEER,
    UNREADY_BYTES_PER_PEER_PER_SECOND, UNREADY_BYTES_PER_SECOND,
};
use crate::replication::budget::{Budget, Rate};
use crate::replication::{Wakeup, pop_due};

/// A writer whose first block in a database is not yet merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NewWriter {
    database: DatabaseId,
    replica: ReplicaId,
}

/// Rate limits for new writers and for blocks with missing dependencies.
#[derive(Debug)]
pub(super) struct Admission {
    writers: Budget,
    unready: Budget,
    /// Configured peers, which are exempt.
    trusted: BTreeSet<PeerId>,
    /// The admitted writers, with their arrival numbers.
    admitted: BTreeMap<NewWriter, u64>,
    order: BTreeMap<u64, NewWriter>,
    next: u64,
    /// When to release withheld credit.
    withheld: BTreeSet<Wakeup<SessionId>>,
}

impl Default for Admission {
    fn default() -> Self {
        let rate = |burst, per_second| Rate { burst, per_second };
        Self {
            writers: Budget::new(
                rate(NEW_WRITERS_PER_PEER, NEW_WRITERS_PER_PEER_PER_SECOND),
                rate(NEW_WRITERS, NEW_WRITERS_PER_SECOND),
            ),
            unready: Budget::new(
                rate(UNREADY_BYTES_PER_PEER, UNREADY_BYTES_PER_PEER_PER_SECOND),
                rate(UNREADY_BYTES, UNREADY_BYTES_PER_SECOND),
            ),
            trusted: BTreeSet::new(),
            admitted: BTreeMap::new(),
            order: BTreeMap::new(),
            next: 0,
            withheld: BTreeSet::new(),
        }
    }
}

impl Admission {
    /// Admits a block if its writer is known, or is new and within the peer's budget. An unknown
    /// writer's later blocks are refused, since they would only wait for the first.
    pub(super) fn lets_in(
        &mut self,
        locals: &Locals,
        from: PeerId,
        database: DatabaseId,
        dot: &Dot,
        now: Moment,
    ) -> bool {
        let Some(local) = locals.get(&database) else {
            return true;
        };
        let writer = NewWriter {
            database,
            replica: dot.replica,
        };
        if local.vv().get(&dot.replica) > 0 {
            if let Some(number) = self.admitted.remove(&writer) {
                self.order.remove(&number);
            }
            return true;
        }
        if self.admitted.contains_key(&writer) {
            return true;
        }
        if dot.seq > 1 || !(self.trusted.contains(&from) || self.writers.allows(from, 1, now)) {
            return false;
        }
        self.next += 1;
        self.admitted.insert(writer, self.next);
        self.order.insert(self.next, writer);
        if self.order.len() > MAX_WRITERS_LET_IN
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.admitted.remove(&oldest);
        }
        true
    }

    pub(super) fn ended(&mut self, id: SessionId, withheld: Option<Moment>) {
        if let Some(at) = withheld {
            self.withheld.remove(&Wakeup { at, id });
        }
    }

    pub(super) fn wake(&self) -> Option<Moment> {
        self.withheld.first().map(|it| it.at)
    }
}

impl SyncMachine {
    /// Exempts a configured peer from the new-writer limits, which that peer enforces itself.
    pub fn trust(&mut self, peer: PeerId) {
        self.admission.trusted.insert(peer);
    }

    /// Whether a block that came by gossip may go to the engine now.
    pub fn lets_in(&mut self, from: PeerId, database: DatabaseId, dot: &Dot, now: Moment) -> bool {
        self.admission
            .lets_in(&self.locals, from, database, dot, now)
    }

    /// Charges for unmergeable bytes, and withholds credit if the peer is over budget.
    pub(super) fn count_unready(&mut self, id: SessionId, bytes: u64) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        if self.admission.trusted.contains(&session.peer) {
            return;
        }
        let wait = self.admission.unready.charge(session.peer, bytes, self.now);
        if !wait.is_zero() {
            self.delay_credit(id, wait);
        }
    }

    /// Withholds credit for `wait`, unless it is already withheld.
    pub(super) fn delay_credit(&mut self, id: SessionId, wait: Moment) {
        let Some(session) = self
            .sessions
            .get_mut(&id)
            .filter(|session| session.receiver.withheld_until.is_none())
        else {
            return;
        };
        let at = self.now + wait;
        session.receiver.withheld_until = Some(at);
        self.admission.withheld.insert(Wakeup { at, id });
    }

    /// Releases withheld credit that is due.
    pub(super) fn release_credit_tick(&mut self) {
        while let Some(Wakeup { id, .. }) = pop_due(&mut self.admission.withheld, self.now) {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.receiver.withheld_until = None;
                self.give_credit(id);
            }
        }
    }
}
