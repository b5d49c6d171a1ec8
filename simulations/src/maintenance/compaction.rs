//! Schedules compaction. The plan is production code; the schedule is not, and ignores history pressure.

use crdt::{DatabaseId, Store as _, View as _};
use kvdb_proto::engine::growth::Retention;
use kvdb_proto::engine::history::{HistoryOptions, RetentionInputs, plan_with_replicas};
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::limits::COMPACT_PIECE_BLOCKS;

use crate::observe::{NodeId, Observation};
use crate::time::Time;
use crate::world::{Event, World};

impl World {
    pub(super) fn schedule_compaction(&mut self, id: NodeId) {
        let interval = self.scenario.history.interval_ms;
        if interval > 0 {
            let pause = self.random.between(interval * 750, interval * 1_250);
            self.after(Time(pause), Event::History(id, self.incarnation(id)));
        }
    }

    pub(crate) fn check_history(&mut self, id: NodeId, incarnation: u64) {
        if let Some(node) = self.nodes.get(id).filter(|_| self.lives(id, incarnation)) {
            for database in node.databases.clone() {
                self.compact(id, database, self.scenario.history.max_bytes);
            }
            self.schedule_compaction(id);
        }
    }

    /// Syncs first, because peers retain this node's buffered writes until it reports them as durable.
    pub(crate) fn compact(&mut self, id: NodeId, database: DatabaseId, max_bytes: u64) {
        self.submit_then(id, Work::Sync, move |world, reply| {
            if let Reply::Done(Ok(())) = reply
                && let Some(through) = world.droppable(id, database, max_bytes)
            {
                world.truncate(id, database, through);
            }
        });
    }

    fn truncate(&mut self, id: NodeId, database: DatabaseId, through: u64) {
        let work = Work::Truncate {
            database,
            through,
            limit: COMPACT_PIECE_BLOCKS,
        };
        self.submit_then(id, work, move |world, reply| {
            if let Reply::Truncated(Ok(done)) = reply
                && done.blocks > 0
            {
                world.count("history_dropped");
                if done.log_floor < through {
                    world.truncate(id, database, through);
                }
            }
        });
    }

    /// The last revision that may be dropped, if any may.
    fn droppable(&mut self, id: NodeId, database: DatabaseId, max_bytes: u64) -> Option<u64> {
        let now = self.now;
        let history = &self.scenario.history;
        let min_age = Time::ms(history.min_age_ms).duration();
        let holders = history.holders;
        let limit = self.history_limit(id);
        let process = self.nodes.get_mut(id)?.process_mut()?;
        let uptime = process.uptime(now).duration();
        let meta = *process.engine.replica(&database)?.meta();
        let marks = process.ages.entry(database).or_default();
        marks.note(uptime, meta.revision, min_age);
        let aged = marks.older_than(uptime, min_age);
        let [peers, replicas] = process.machine.copies_and_replicas(&database);
        let pinned = process.machine.pinned(&database);
        let options = HistoryOptions {
            holders,
            ..HistoryOptions::default()
        };
        let remaining = limit.and_then(|limit| process.machine.remaining_peers(limit, &database));
        let usual = Retention::new(&options, peers.len(), 0).holders;
        let known = RetentionInputs {
            peers: remaining.as_ref().unwrap_or(&peers),
            holders: if remaining.is_some() { 0 } else { usual },
            aged,
            history_bytes: meta.history_bytes,
            max_bytes,
            pinned,
        };
        let view = process.engine.store().contents().view(&database).ok()?;
        let plan = plan_with_replicas(view.log(0), &known, &replicas).ok()?;
        if (peers.is_empty() || remaining.is_some()) && plan.blocks > 0 {
            self.count(if known.peers.len() < peers.len() {
                "absent_history_dropped"
            } else {
                "compacted_alone"
            });
            self.observe(&Observation::CompactsAlone { node: id, database });
        }
        (plan.blocks > 0).then_some(plan.through)
    }
}
