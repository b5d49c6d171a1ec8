//! Drives a node's replication machine with simulated events in place of libp2p and tasks.

use crdt::internal::needs_quorum_check;
use crdt::{Store as _, View as _};
use kvdb_proto::replication::backend::{PlainView, SnapshotView as _, read_view};
use kvdb_proto::replication::machine::{Input, Output, Ticket};
use kvdb_proto::replication::ranges::read_range;

use crate::engine::SessionDelivery;
use crate::net::Side;
use crate::node::{Reservation, Sender};
use crate::observe::{NodeId, Observation};
use crate::time::Time;
use crate::world::{Event, ReadJob, World};

use kvdb_proto::engine::machine::Work;
use kvdb_proto::{Multiaddr, PeerId};

impl World {
    pub(crate) fn input_to(&mut self, id: NodeId, incarnation: u64, input: Input<Reservation>) {
        if self.lives(id, incarnation) {
            self.input(id, input);
        }
    }

    /// Passes an input to the replication machine and executes the outputs.
    pub(crate) fn input(&mut self, id: NodeId, input: Input<Reservation>) {
        let now = self.now;
        let told = input.tells_durable();
        let Some(process) = self.process_mut(id) else {
            return;
        };
        let outputs = process
            .machine
            .handle(input, process.uptime(now).duration());
        for output in outputs {
            self.output(id, output);
        }
        self.arm(id);
        if let Some(database) = told {
            self.mark_dirty(id, database);
        }
    }

    /// Follows each call of the machine: performs its catch-up actions, and sets the timer for its next deadline.
    pub(crate) fn arm(&mut self, id: NodeId) {
        self.perform_catch_up(id);
        let now = self.now;
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let incarnation = node.incarnation;
        let Some(process) = node.process_mut() else {
            return;
        };
        let Some(wake) = process.machine.wake() else {
            return;
        };
        let wake = (process.started + Time::from_duration(wake)).max(now);
        if process.wake_at.is_none_or(|armed| wake < armed) {
            process.wake_at = Some(wake);
            self.at(wake, Event::Tick(id, incarnation));
        }
    }

    pub(crate) fn tick(&mut self, id: NodeId, incarnation: u64) {
        if !self.lives(id, incarnation) {
            return;
        }
        let now = self.now;
        let Some(process) = self.process_mut(id) else {
            return;
        };
        // Ignores a timer that an earlier one has replaced.
        if process.wake_at.is_some_and(|armed| armed <= now) {
            process.wake_at = None;
            self.input(id, Input::Tick);
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm per output")]
    pub(crate) fn output(&mut self, id: NodeId, output: Output<Reservation>) {
        self.group_output(id, &output);
        self.repair_output(id, &output);
        match output {
            Output::Dial {
                target,
                peer,
                address,
            } => {
                let stray = self.dial_stray(id, &address);
                let outcome = stray.map_or_else(|| self.dial(id, peer, &address), Ok);
                self.input(id, Input::Dialled(target, outcome));
            }
            Output::Redial(peer, addresses) => {
                let dialled = addresses
                    .first()
                    .map(|address| self.dial(id, Some(peer), address));
                if !matches!(dialled, Some(Ok(_))) {
                    self.count("dials_failed");
                }
            }
            // Simulated gossip has no backpressure; the machine drops the excess.
            Output::DialDone(..) | Output::Repaired(..) | Output::PauseGossip(..) => {}
            Output::Disconnect(peer) => {
                if let Some(other) = self.node_of(&peer) {
                    self.disconnect(id, other);
                }
            }
            Output::CloseConnection(connection) => self.close_connection(id, connection),
            Output::OpenStream(peer) => self.open_stream(id, peer),
            Output::Link(peer, epoch) => self.link(id, peer, epoch),
            Output::Unlink(peer) => self.unlink(id, peer),
            Output::Send(peer, frame) => {
                if let Some(process) = self.process_mut(id) {
                    let frame = process.machine.outgoing(&peer, frame);
                    self.send(id, peer, frame);
                }
            }
            Output::ReadLog {
                session,
                database,
                from,
                max_bytes,
                skip,
            } => {
                let job = ReadJob {
                    session,
                    database,
                    from,
                    max_bytes,
                    skip,
                };
                let delay = Time(20 + self.random.exponential(100));
                let incarnation = self.incarnation(id);
                self.after(delay, Event::Read(id, incarnation, Box::new(job)));
            }
            Output::OpenView { .. }
            | Output::ReadView { .. }
            | Output::CloseView(_)
            | Output::ReadRange { .. } => {
                self.snapshot_view(id, &output);
            }
            Output::Stage {
                database,
                id: snapshot,
                write,
            } => {
                self.submit(
                    id,
                    Work::Stage {
                        database,
                        write: write.clone(),
                    },
                    Sender::Stage(database, snapshot, write),
                );
            }
            Output::Deliver(mut load) => {
                self.lose_gossip(id, &mut load);
                let count = load.blocks.len();
                let needs_check = needs_quorum_check(&load.blocks);
                let session = load.session;
                let bytes = load.bytes;
                let room = load.room;
                let database = load.database;
                let work = Work::Blocks {
                    database,
                    blocks: load.blocks,
                    source: load.source,
                };
                let deliver = move |world: &mut Self, is_allowed| {
                    if is_allowed {
                        let sender = Sender::Session {
                            session,
                            bytes,
                            count,
                            room,
                            database,
                        };
                        return world.submit(id, work, sender);
                    }
                    let refusal = Err(kvdb_proto::WriteError::Read {
                        cause: "no read quorum".to_owned(),
                    });
                    let blocks = SessionDelivery {
                        session,
                        bytes,
                        count,
                        room,
                        database,
                    };
                    world.session_delivered(id, blocks, refusal);
                };
                if needs_check {
                    self.check_quorum(id, database, deliver);
                } else {
                    deliver(self, true);
                }
            }
            Output::DeliverGossip {
                database,
                from,
                author,
                source,
                block,
            } => {
                let work = Work::Blocks {
                    database,
                    blocks: vec![block],
                    source,
                };
                self.submit(id, work, Sender::Gossip(database, from, author));
            }
            Output::Subscribe(topic) => self.subscribe(id, &topic, true),
            Output::Unsubscribe(topic) => self.subscribe(id, &topic, false),
            Output::Publish(topic, data) => self.publish(id, &topic, &data),
            Output::Verdict(verdict) => self.verdict = Some(verdict),
            Output::Count(what) => {
                self.count(what);
                if what == "gossip_rejected" {
                    self.observe(&Observation::CutOff { node: id, what });
                }
            }
            Output::Disagreement(peer, database, dots) => {
                if let Some(with) = self.node_of(&peer) {
                    self.observe(&Observation::Disagreement {
                        node: id,
                        with,
                        database,
                        dots: &dots,
                    });
                }
            }
        }
    }

    /// Adds an address that the process dials now and after each disconnect.
    pub(crate) fn dial_also(&mut self, id: NodeId, address: Multiaddr) {
        let now = self.now;
        let Some(process) = self.process_mut(id) else {
            return;
        };
        let moment = process.uptime(now).duration();
        let (_, outputs) = process.machine.dial(address, Ticket(0), moment);
        for output in outputs {
            self.output(id, output);
        }
        self.arm(id);
    }

    /// Reads a snapshot view now, and delivers the result after a delay.
    fn snapshot_view(&mut self, id: NodeId, output: &Output<Reservation>) {
        let chunk_bytes = self.scenario.history.chunk_bytes;
        let Some(process) = self.process_mut(id) else {
            return;
        };
        let answer = match output {
            Output::OpenView {
                id: snapshot,
                database,
            } => {
                let view = PlainView(process.engine.store().copy(), *database);
                let opened = view.opened(*snapshot).ok();
                process.views.insert(*snapshot, view);
                self.count("snapshot_views_opened");
                Input::ViewOpened(*snapshot, opened)
            }
            Output::ReadView { id: snapshot, at } => {
                let chunk = process
                    .views
                    .get(snapshot)
                    .and_then(|PlainView(store, database)| {
                        let view = store.view(database).ok()?;
                        read_view(&view, &view.state().ok()?, at, chunk_bytes).ok()
                    });
                Input::ViewRead(*snapshot, at.clone(), chunk)
            }
            Output::ReadRange {
                reader,
                database,
                task,
            } => {
                let view = process.engine.store().view(database);
                let read = view.ok().and_then(|view| read_range(&view, task).ok());
                Input::RangeRead(*reader, *database, read)
            }
            Output::CloseView(snapshot) => return drop(process.views.remove(snapshot)),
            _ => return,
        };
        let delay = Time(50 + self.random.exponential(300));
        let incarnation = self.incarnation(id);
        self.after(delay, Event::Input(id, incarnation, Box::new(answer)));
    }

    pub(crate) fn node_of(&self, peer: &PeerId) -> Option<NodeId> {
        self.by_peer.get(peer).copied()
    }

    pub(crate) fn peer_of(&self, id: NodeId) -> Option<PeerId> {
        self.nodes.get(id).map(|node| node.peer)
    }

    /// Which end of a stream a node is.
    pub(crate) fn side_of(&self, stream: u64, id: NodeId) -> Option<Side> {
        let nodes = &self.net.streams.get(&stream)?.nodes;
        Some(if nodes.0 == id {
            Side::First
        } else {
            Side::Second
        })
    }
}
