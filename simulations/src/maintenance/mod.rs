//! Drives a node's background jobs. Callbacks stand in for the tasks of the real node.

mod cleanup;
mod compaction;
pub(crate) mod purge;
mod repair;
pub(crate) mod trash;

use std::collections::BTreeMap;
use std::sync::Arc;

use kvdb_proto::PeerId;
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::replication::access::Policy;
use kvdb_proto::replication::machine::Epoch;
use kvdb_proto::replication::status::{NetworkView, PeerStatus};

use crate::node::{Process, Sender};
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::{Event, World};

/// The next step of a background job.
pub struct Callback<T>(Box<Step<T>>);

type Step<T> = dyn FnOnce(&mut World, T);

impl<T> Callback<T> {
    pub(crate) fn new(step: impl FnOnce(&mut World, T) + 'static) -> Self {
        Self(Box::new(step))
    }

    pub(crate) fn call(self, world: &mut World, argument: T) {
        (self.0)(world, argument);
    }
}

impl<T> std::fmt::Debug for Callback<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Callback")
    }
}

/// A process at the current time.
struct Network<'a>(&'a Process, Time);

impl NetworkView for Network<'_> {
    fn peers(&self) -> Vec<PeerStatus> {
        self.0.machine.peers(self.0.uptime(self.1).duration())
    }

    fn access(&self) -> Arc<Policy> {
        Arc::new(self.0.machine.access().clone())
    }

    fn streams(&self) -> BTreeMap<PeerId, Epoch> {
        self.0.machine.streams()
    }
}

impl World {
    pub(crate) fn start_maintenance(&mut self, id: NodeId) {
        self.schedule_compaction(id);
        self.start_cleanup(id);
        self.start_purger(id);
        self.start_group(id);
        self.start_story(id);
    }

    /// Runs a task after the delay, unless the process ends first. A pause delays it.
    pub(crate) fn spawn(
        &mut self,
        id: NodeId,
        delay: Time,
        task: impl FnOnce(&mut Self) + 'static,
    ) {
        self.tasks += 1;
        let number = self.tasks;
        if let Some(process) = self.process_mut(id) {
            let task = Callback(Box::new(|world, ()| task(world)));
            process.tasks.insert(number, task);
            self.after(delay, Event::Upkeep(id, number));
        }
    }

    pub(crate) fn run_task(&mut self, id: NodeId, number: u64) {
        if let Some(task) = self.process_mut(id).and_then(|it| it.tasks.remove(&number)) {
            task.call(self, ());
        }
    }

    pub(crate) fn submit_then(
        &mut self,
        id: NodeId,
        work: Work,
        then: impl FnOnce(&mut Self, Reply) + 'static,
    ) {
        self.submit(id, work, Sender::Compaction(Callback(Box::new(then))));
    }
}
