//! Drives [`CleanupMachine`].

use crdt::{RequestId, Store as _, View as _, WallTime};
use kvdb_proto::WriteError;
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::expiry::{CleanupAction, CleanupMachine, CleanupOptions, Scan, Scanned};

use super::Network;
use crate::observe::{NodeId, Observation};
use crate::script::SCRIPT_CLIENT;
use crate::time::Time;
use crate::world::World;

impl World {
    pub(super) fn start_cleanup(&mut self, id: NodeId) {
        let upkeep = &self.scenario.upkeep;
        if let Some(me) = self.peer_of(id).filter(|_| upkeep.interval_ms > 0) {
            let mut options = CleanupOptions::new(Time::ms(upkeep.grace_ms).duration());
            options.interval = Time::ms(upkeep.interval_ms).duration();
            options.retention = Time::ms(upkeep.retention_ms).duration();
            options.max_requests = upkeep.keep_requests;
            self.clean_up(id, CleanupMachine::new(me, options));
        }
    }

    fn clean_up(&mut self, id: NodeId, mut machine: CleanupMachine) {
        let Some(process) = self.process(id) else {
            return;
        };
        let open = || {
            let revision = |it: &_| Some((*it, process.engine.replica(it)?.meta().revision));
            self.databases.iter().filter_map(revision).collect()
        };
        let now = self.view().wall(id, self.now);
        match machine.next(open, &Network(process, self.now), now) {
            CleanupAction::Sleep(pause) => {
                let pause = Time::from_duration(pause);
                self.spawn(id, pause, move |world| world.clean_up(id, machine));
            }
            CleanupAction::Scan(scan) => {
                machine.scanned(self.scan(id, &scan).ok_or(WriteError::Closed));
                self.clean_up(id, machine);
            }
            CleanupAction::Delete(database, ops, durability) => {
                self.count("expired_deleted");
                self.observe(&Observation::Asked {
                    client: SCRIPT_CLIENT,
                    node: id,
                    database,
                    request: RequestId([0; 16]),
                    ops: &ops,
                    durability,
                });
                let work = Work::Write {
                    database,
                    ops,
                    request: None,
                    durability,
                };
                self.submit_then(id, work, move |world, reply| {
                    machine.deleted(match reply {
                        Reply::Written(result) => result.map(|written| written.ops.len()),
                        _ => Err(WriteError::Closed),
                    });
                    world.clean_up(id, machine);
                });
            }
            CleanupAction::Forget {
                database,
                before,
                keep,
                limit,
            } => {
                let work = Work::Forget {
                    database,
                    before,
                    keep,
                    limit,
                };
                self.submit_then(id, work, move |world, reply| {
                    machine.forgot(match reply {
                        Reply::Forgotten(result) => result,
                        _ => Err(WriteError::Closed),
                    });
                    world.clean_up(id, machine);
                });
            }
        }
    }

    fn scan(&mut self, id: NodeId, scan: &Scan) -> Option<Scanned> {
        let process = self.process(id)?;
        process.engine.replica(&scan.database)?;
        let view = process.engine.store().view(&scan.database).ok()?;
        let scanned = scan.run(&view, view.state().ok()?.meta.requests).ok()?;
        // Nothing ever expires for a read-only replica, which must not delete.
        let read_only = process.machine.access().is_read_only();
        self.observe(&Observation::Tidies {
            node: id,
            database: scan.database,
            ops: &scanned.due.ops,
            now: if read_only {
                WallTime(0)
            } else {
                self.view().wall(id, self.now)
            },
            mine: scan.responsible,
            keep: (scan.before, self.scenario.upkeep.keep_requests),
        });
        Some(scanned)
    }
}
