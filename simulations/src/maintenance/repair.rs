//! Replaces a node's copy with a peer's, as `Database::repair` does if it accepts the loss of writes.
//!
//! Ticket groups roll a reader back that way. With the `repair` directive, other standalone peers repair from a peer that has just
//! connected, whose copy is therefore often behind.

use crdt::snapshot::Purpose;
use crdt::{DatabaseId, SnapshotWrite};
use kvdb_proto::PeerId;
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::replication::machine::Output;
use kvdb_proto::replication::status::NetworkView as _;
use kvdb_proto::replication::sync::RepairFailure;

use super::Network;
use crate::node::Reservation;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

/// How often a node checks whether a new stream has a session, and for how long.
const RECHECK: Time = Time::ms(1);
const SESSION_TIMEOUT: Time = Time::ms(200);

impl World {
    /// Calls `failed` if the repair cannot start. Otherwise an [`Output::Repaired`] follows, for [`Self::end_repair`].
    pub(crate) fn start_repair(
        &mut self,
        id: NodeId,
        database: DatabaseId,
        from: PeerId,
        failed: impl FnOnce(&mut Self) + 'static,
    ) {
        let frozen = true;
        let work = Work::Freeze { database, frozen };
        self.submit_then(id, work, move |world, reply| {
            let now = world.now;
            let (Reply::Done(Ok(())), Some(process)) = (reply, world.process_mut(id)) else {
                return failed(world);
            };
            let now = process.uptime(now).duration();
            let purpose = Purpose::ReplaceAndLose;
            for output in process.machine.repair(database, from, purpose, now) {
                world.output(id, output);
            }
            world.arm(id);
        });
    }

    pub(crate) fn end_repair(
        &mut self,
        id: NodeId,
        database: DatabaseId,
        failure: Option<&RepairFailure>,
        then: impl FnOnce(&mut Self) + 'static,
    ) {
        if failure.is_some_and(|it| *it != RepairFailure::Busy) {
            let write = SnapshotWrite::Discard;
            self.submit_then(id, Work::Stage { database, write }, |_, _| ());
        }
        let frozen = false;
        let work = Work::Freeze { database, frozen };
        self.submit_then(id, work, move |world, _| then(world));
    }

    /// Starts and ends the repairs of the `repair` directive.
    pub(crate) fn repair_output(&mut self, id: NodeId, output: &Output<Reservation>) -> Option<()> {
        let percent = self.fleet.directives.repair_percent?;
        match output {
            Output::Link(peer, _) if self.random.below(100) < percent => {
                self.repair_soon(id, *peer, self.now + SESSION_TIMEOUT);
            }
            Output::Repaired(database, outcome) => {
                self.note(Some(id), "repair", || format!("ends: {outcome:?}"));
                self.end_repair(id, *database, outcome.as_ref().err(), move |world| {
                    world.set_repairing(id, false);
                });
            }
            _ => {}
        }
        Some(())
    }

    fn repair_soon(&mut self, id: NodeId, from: PeerId, deadline: Time) {
        self.spawn(id, RECHECK, move |world| {
            if world.healed || world.now > deadline {
                return;
            }
            let Some(database) = world.database_in_session(id, from) else {
                return world.repair_soon(id, from, deadline);
            };
            if world.set_repairing(id, true) == Some(false) {
                world.start_repair(id, database, from, move |world| {
                    world.set_repairing(id, false);
                });
            }
        });
    }

    fn database_in_session(&self, id: NodeId, peer: PeerId) -> Option<DatabaseId> {
        let peers = Network(self.process(id)?, self.now).peers();
        let status = peers.iter().find(|status| status.peer == peer)?;
        Some(status.databases.first()?.database)
    }

    /// Returns the previous value.
    fn set_repairing(&mut self, id: NodeId, is_repairing: bool) -> Option<bool> {
        let process = self.process_mut(id)?;
        Some(std::mem::replace(&mut process.is_repairing, is_repairing))
    }
}
