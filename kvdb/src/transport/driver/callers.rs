//! Tracks the callers that wait for a dial or a repair.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use kvdb_proto::replication::machine::Ticket;
use kvdb_proto::replication::sync::RepairFailure;
use tokio::sync::oneshot;

type Reply<E> = oneshot::Sender<Result<(), E>>;

/// A caller may have stopped waiting, so a failure to reply is ignored.
#[derive(Default)]
pub(super) struct WaitingCallers {
    dials: BTreeMap<Ticket, Reply<String>>,
    next_dial: u64,
    repairs: BTreeMap<DatabaseId, Reply<RepairFailure>>,
}

impl WaitingCallers {
    pub(super) fn next_dial(&mut self) -> Ticket {
        self.next_dial += 1;
        Ticket(self.next_dial)
    }

    pub(super) fn add_dial(&mut self, ticket: Ticket, reply: Reply<String>) {
        self.dials.insert(ticket, reply);
    }

    pub(super) fn finish_dial(&mut self, ticket: Ticket, outcome: Result<(), String>) {
        if let Some(caller) = self.dials.remove(&ticket) {
            let _ = caller.send(outcome);
        }
    }

    /// Refuses the caller and returns `false` if the database is already being repaired.
    pub(super) fn add_repair(&mut self, database: DatabaseId, reply: Reply<RepairFailure>) -> bool {
        if self.repairs.contains_key(&database) {
            let _ = reply.send(Err(RepairFailure::Busy));
            return false;
        }
        self.repairs.insert(database, reply);
        true
    }

    pub(super) fn finish_repair(
        &mut self,
        database: DatabaseId,
        outcome: Result<(), RepairFailure>,
    ) {
        if let Some(caller) = self.repairs.remove(&database) {
            let _ = caller.send(outcome);
        }
    }
}
