//! Performs the actions of catching up by rows.

use crdt::internal::mirror::respond;
use crdt::{DatabaseId, Store as _, View as _, WallTime};
use hoarder_proto::registry::registry_id;
use kvdb_proto::engine::internal::{MirrorTask, Task};
use kvdb_proto::engine::machine::Reply;
use kvdb_proto::replication::backend::PlainView;
use kvdb_proto::replication::internal::catch_up::{
    self, Action, AnyFrame, CatchUpFrame, CatchUpOptions, Event, RESPONSE_FRAME_BYTES, SpreadFrame,
};
use kvdb_proto::replication::machine::Epoch;

use crate::ids::CopyId;
use crate::maintenance::Callback;
use crate::node::Sender;
use crate::observe::{NodeId, Observation};
use crate::time::Time;
use crate::world::World;

/// The parameters of a node's state machines.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Configuration {
    /// `None` for a release that transfers whole snapshots.
    pub(crate) catch_up: Option<CatchUpOptions>,
    /// The engine builds new rows for any difference, instead of applying a small one in place.
    pub(crate) always_builds_rows: bool,
    pub(crate) join_rows: usize,
}

impl World {
    /// Scales the limits with the scenario's chunks, so that small databases take every path. The seed decides which nodes build
    /// new rows for any difference and, if chunks are small, which run a release that transfers whole snapshots.
    pub(crate) fn configuration(&self, id: NodeId) -> Option<Configuration> {
        let chunk_bytes = self.scenario.history.chunk_bytes;
        let peer = self.nodes.get(id)?.peer.to_bytes();
        let [engine_draw, release_draw] = peer.last_chunk().copied()?;
        let is_earlier = (self.fleet.directives.gossipsub && id.is_multiple_of(2))
            || self.old_level_at_start(id) == Some(crate::fleet::upgrades::RELEASE_0_5)
            || (release_draw % 6 == 0 && chunk_bytes < RESPONSE_FRAME_BYTES);
        let shipped = CatchUpOptions::default();
        let scaled = CatchUpOptions {
            new_holder_bytes: shipped.new_holder_bytes.min(chunk_bytes * 8),
            verify: |bytes| crdt::Block::verify(bytes, &mut crdt::testing::FakeVerifier),
        };
        Some(Configuration {
            catch_up: (!is_earlier).then_some(scaled),
            always_builds_rows: engine_draw % 4 == 0,
            join_rows: self.scenario.history.join_rows,
        })
    }

    /// Tells the checkers that a node has joined a database, the first time only.
    pub(crate) fn observe_join(&mut self, node: NodeId, database: DatabaseId) {
        // Only members open the registry, and a new one may do so before the world lists it.
        let is_member = self.view().members.contains(&node) || database == registry_id();
        if is_member || !self.joined.insert(CopyId { node, database }) {
            return;
        }
        let all: Vec<NodeId> = (0..self.nodes.len()).collect();
        self.observe_newcomer(node, database, &all, None);
    }

    /// Tells the checkers that a node must get its first copy as rows from those of `senders` that run the current release.
    pub(crate) fn observe_newcomer(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        senders: &[NodeId],
        complete_at: Option<WallTime>,
    ) {
        let mut senders = senders.to_vec();
        senders.retain(|id| self.is_current_release(*id));
        self.observe(&Observation::Joined {
            node,
            database,
            public_key: self.view().public_key(node),
            senders: &senders,
            complete_at,
        });
    }

    pub(crate) fn is_current_release(&self, id: NodeId) -> bool {
        self.configuration(id)
            .is_some_and(|it| it.catch_up.is_some())
    }

    pub(crate) fn catch_up_event(&mut self, id: NodeId, event: Event, epoch: Option<Epoch>) {
        let now = self.now;
        let Some(process) = self.process_mut(id) else {
            return;
        };
        let now = process.uptime(now).duration();
        for output in process.machine.handle_catch_up(event, epoch, now) {
            self.output(id, output);
        }
        self.arm(id);
    }

    pub(crate) fn perform_catch_up(&mut self, id: NodeId) -> Option<()> {
        for action in self.process_mut(id)?.machine.take_catch_up_actions() {
            self.perform_action(id, action);
        }
        Some(())
    }

    fn perform_action(&mut self, id: NodeId, action: Action) -> Option<()> {
        let frame_bytes = RESPONSE_FRAME_BYTES.min(self.scenario.history.chunk_bytes);
        let process = self.process_mut(id)?;
        let event = match action {
            Action::Send(peer, database, frame) => {
                self.audit_catch_up(id, &peer, &frame);
                match &frame {
                    CatchUpFrame::Piece(..) => self.count("block_pieces"),
                    CatchUpFrame::Spread(SpreadFrame::Pull) => self.count("blocks_pulled"),
                    CatchUpFrame::Spread(SpreadFrame::Feed(_)) => self.count("feeds_chosen"),
                    _ => {}
                }
                self.send(id, peer, AnyFrame::CatchUp(database, frame));
                return Some(());
            }
            Action::Respond {
                ticket,
                view,
                request,
                budget,
            } => {
                let frames = process
                    .views
                    .get(&view)
                    .and_then(|PlainView(store, database)| {
                        let view = store.view(database).ok()?;
                        respond(&view, &view.state().ok()?, &request, budget, frame_bytes).ok()
                    });
                Event::Responded(ticket, frames)
            }
            Action::Survey(database, ticket, goal, splits) => {
                let view = process.engine.store().view(&database).ok();
                let survey = view.and_then(|view| catch_up::survey(&view, goal, &splits).ok());
                Event::Surveyed(database, ticket, survey)
            }
            Action::Stage(database, step) => {
                let (task, taken) = MirrorTask::new(database, step);
                let replied = move |world: &mut Self, reply| {
                    let taken = taken.get().filter(|_| matches!(reply, Reply::Done(Ok(()))));
                    if taken.is_some_and(|it| !it.wanted.is_empty()) {
                        world.count("values_fetched_by_name");
                    }
                    world.track_staged_values(id, database);
                    world.catch_up_event(id, Event::Staged(database, taken.cloned()), None);
                };
                self.submit(
                    id,
                    Task::Mirror(task),
                    Sender::Compaction(Callback::new(replied)),
                );
                return Some(());
            }
        };
        let delay = Time(50 + self.random.exponential(300));
        self.spawn(id, delay, move |world| {
            world.catch_up_event(id, event, None);
        });
        Some(())
    }
}
