//! Submits writes to a node's engine, in the form and through the steps that a real node uses.

use std::collections::BTreeMap;

use crdt::internal::{Write, WriteOp};
use crdt::{DatabaseId, Durability, Key, LocalOp, RequestId, Row, Store as _, View as _};
use kvdb_proto::engine::internal::Task;
use kvdb_proto::engine::machine::Reply;
use kvdb_proto::engine::types::{WriteError, Written};
use kvdb_proto::internal::{
    may_miss, needs_time, postpone_lifetimes, prepare_at_edge, prepare_standalone,
};

use crate::maintenance::Callback;
use crate::node::Sender;
use crate::observe::{ClientId, NodeId, Observation};
use crate::world::World;

/// Writes without a numbered client each get a number from here on.
const CALLERS: usize = 1_000_000;

/// The ops of the requests that a released [`LocalOp`] cannot express. Observations show only that form.
pub(crate) type ExactOps = BTreeMap<RequestId, Vec<WriteOp>>;

/// A write as the checkers see it.
#[derive(Debug)]
pub struct Question {
    pub(crate) client: ClientId,
    pub(crate) database: DatabaseId,
    pub(crate) request: RequestId,
    pub(crate) ops: Vec<LocalOp>,
    pub(crate) durability: Durability,
}

impl World {
    /// `Database::batch` on a node that commits it without a quorum. `then` gets the result, unless the process ends first.
    pub(crate) fn write_locally(
        &mut self,
        id: NodeId,
        database: DatabaseId,
        mut write: Write,
        durability: Durability,
        then: impl FnOnce(&mut Self, Result<Written, WriteError>) + 'static,
    ) {
        if let Err(error) = self.prepare_write(id, &database, &mut write) {
            return then(self, Err(error));
        }
        let client = self.new_caller();
        let question = self.ask(client, id, database, &write, durability);
        let replied = move |world: &mut Self, reply: Reply| {
            if let Reply::Written(result) = reply {
                world.observe_answer(id, &question, &result);
                then(world, result);
            }
        };
        let sender = Sender::Compaction(Callback::new(replied));
        self.submit(id, Task::Write(database, write, durability), sender);
    }

    /// As [`Self::write_locally`], for a client that reports the results itself.
    pub(crate) fn submit_write(
        &mut self,
        client: ClientId,
        id: NodeId,
        database: DatabaseId,
        mut write: Write,
        durability: Durability,
        sender: Sender,
    ) {
        let prepared = self.prepare_write(id, &database, &mut write);
        self.ask(client, id, database, &write, durability);
        match prepared {
            Ok(()) => self.submit(id, Task::Write(database, write, durability), sender),
            Err(error) => self.replied(id, sender, Reply::Written(Err(error))),
        }
    }

    /// `Database::prepare`, except that it does not wait for an edge replica to learn the time.
    pub(crate) fn prepare_write(
        &self,
        id: NodeId,
        database: &DatabaseId,
        write: &mut Write,
    ) -> Result<(), WriteError> {
        if !self.is_edge(id) {
            prepare_standalone(write);
            return Ok(());
        }
        let node = self.nodes.get(id);
        let name = self.edge_database(id, database);
        let (node, name) = node.zip(name).ok_or(WriteError::Closed)?;
        let policy = node.process().ok_or(WriteError::Closed)?.machine.access();
        if policy.is_read_only() {
            return Err(WriteError::ReadOnly);
        }
        if needs_time(write) && node.clock.trusted(self.now).is_none() {
            postpone_lifetimes(write)?;
        }
        let author = |request: &RequestId| {
            let view = node.disk().contents().view(database).ok()?;
            let dot = view.request(request).ok()??.dot;
            let entry = *view.state().ok()?.vv.get(&dot.replica)?;
            (dot.seq <= entry.seq).then_some(entry.author.public_key)
        };
        prepare_at_edge(write, name, database, policy, |request| Ok(author(request)))?;
        let refusal =
            may_miss(write, policy, database).then(|| self.refuse_missed(id, *database, write));
        refusal.flatten().map_or(Ok(()), Err)
    }

    /// A key's row on a node's disk.
    pub(crate) fn row(&self, id: NodeId, database: &DatabaseId, key: &Key) -> Option<Row> {
        let view = self.nodes.get(id)?.disk().contents().view(database).ok()?;
        view.row(key).ok()
    }

    pub(crate) fn new_caller(&mut self) -> ClientId {
        self.fleet.callers += 1;
        CALLERS + self.fleet.callers
    }

    /// Shows the checkers a write that is about to reach the engine.
    pub(crate) fn ask(
        &mut self,
        client: ClientId,
        node: NodeId,
        database: DatabaseId,
        write: &Write,
        durability: Durability,
    ) -> Question {
        // Checkers tell writes apart by their ids, so a write without one is shown with one that no block has.
        let request = write.request.unwrap_or_else(|| {
            RequestId((u128::MAX << 64 | self.new_caller() as u128).to_be_bytes())
        });
        let now = self.view().wall(node, self.now);
        let ops: Vec<_> = write.ops.iter().map(|op| op.to_local(now)).collect();
        self.keep_exact_ops(request, &write.ops);
        self.observe(&Observation::Asked {
            client,
            node,
            database,
            request,
            ops: &ops,
            durability,
        });
        Question {
            client,
            database,
            request,
            ops,
            durability,
        }
    }

    pub(crate) fn keep_exact_ops(&mut self, request: RequestId, ops: &[WriteOp]) {
        if !ops.iter().all(WriteOp::fits_local) {
            self.fleet.exact_ops.insert(request, ops.to_vec());
        }
    }

    pub(crate) fn observe_answer(
        &mut self,
        node: NodeId,
        question: &Question,
        answer: &Result<Written, WriteError>,
    ) {
        self.observe(&Observation::Answered {
            client: question.client,
            node,
            database: question.database,
            request: question.request,
            ops: &question.ops,
            durability: question.durability,
            answer,
        });
    }

    /// Commits a write without the checks of a caller's, as a node's upkeep or a dishonest replica would.
    #[cfg(test)]
    pub(crate) fn write_unchecked(
        &mut self,
        id: NodeId,
        database: DatabaseId,
        write: Write,
        durability: Durability,
    ) {
        let client = self.new_caller();
        self.ask(client, id, database, &write, durability);
        self.submit(id, Task::Write(database, write, durability), Sender::Nobody);
    }
}
