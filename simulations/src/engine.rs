//! Drives a node's engine: its inbox, the duration of turns and syncs, and its replies.

use kvdb_proto::engine::internal::Task;
use kvdb_proto::engine::machine::{Engine, Entries, Reply, TurnEnv, TurnOutcome, Work};
use kvdb_proto::engine::queue::inbox_cost;
use kvdb_proto::engine::types::{SnapshotOutcome, WriteError};
use kvdb_proto::limits::{INBOX_WAIT, MAX_INBOX_BYTES};
use kvdb_proto::replication::backend::{PlainLog, read};
use kvdb_proto::replication::lanes;
use kvdb_proto::replication::machine::Input;

use crdt::{Durability, Store as _};

use crate::clock::SavedTime;
use crate::disk::{Batch, SimDisk};
use crate::node::{RunningSync, Sender, WaitingWork};
use crate::observe::{End, NodeId, Observation};
use crate::time::Time;
use crate::world::{Event, ReadJob, World};
use crate::writes::Question;

/// The duration of a buffered commit in microseconds: the minimum, and the mean of the rest.
const COMMIT: (u64, u64) = (20, 40);
/// The mean duration of an fsync in microseconds.
const SYNC: u64 = 1_500;

/// The blocks that a session hands to the engine.
#[derive(Debug)]
pub(crate) struct SessionDelivery {
    pub(crate) session: kvdb_proto::replication::sync::SessionId,
    pub(crate) bytes: u64,
    pub(crate) count: usize,
    pub(crate) room: Vec<crate::node::Reservation>,
    pub(crate) database: crdt::DatabaseId,
}

/// Whether a turn with this task waits for an fsync.
pub(crate) fn syncs(task: &Task) -> bool {
    matches!(
        task,
        Task::Write(_, _, Durability::Sync)
            | Task::Work(
                Work::Sync
                    | Work::Write {
                        durability: Durability::Sync,
                        ..
                    }
            )
    )
}

fn snapshot_mark(outcome: &SnapshotOutcome) -> &'static str {
    match outcome {
        SnapshotOutcome::Joined => "snapshots_joined",
        SnapshotOutcome::Invalid { .. } => "snapshots_invalid",
        SnapshotOutcome::Lacking { .. } => "snapshots_lacking",
        SnapshotOutcome::Failed => "snapshots_failed",
    }
}

impl World {
    pub(crate) fn boot(&mut self, id: NodeId) {
        let mut random = self.random.split();
        let fleet = self.fleet.is_enabled().then(|| self.databases_at_start(id));
        let Some(configuration) = self.configuration(id) else {
            return;
        };
        let Some(node) = self
            .nodes
            .get_mut(id)
            .filter(|node| !node.gone && node.process().is_none())
        else {
            return;
        };
        if let Some(databases) = fleet {
            node.databases = databases.into_iter().collect();
        } else {
            node.disk_mut().trashes.get_or_insert_default();
        }
        node.start(self.now, configuration, &mut random);
        let databases = node.databases.clone();
        let is_holder = self.fleet.is_enabled() && !self.is_edge(id);
        if let Some(process) = self.process_mut(id) {
            process.engine.remove_all_duplicates(is_holder);
        }
        self.observe(&Observation::Booted { node: id });
        self.count("boots");
        for database in databases {
            self.submit(id, Work::Open(database), Sender::Nobody);
        }
        self.begin_member(id);
        self.start_maintenance(id);
        self.start_site(id);
        self.start_counters(id);
        self.arm(id);
    }

    /// Restarts the node, unless that has happened since this incarnation.
    pub(crate) fn restart(&mut self, id: NodeId, incarnation: u64) {
        if self.incarnation(id) == incarnation {
            self.end_process(id, End::Process);
            self.boot(id);
        }
    }

    /// Hands work to the engine; waits in the lobby when the inbox is full.
    pub(crate) fn submit(&mut self, id: NodeId, work: impl Into<Task>, sender: Sender) {
        let work = work.into();
        #[cfg(test)]
        let Some((work, sender)) = self.intercept_work(id, work, sender) else {
            return;
        };
        let deadline = self.now + Time::from_duration(INBOX_WAIT);
        let Some(process) = self.process_mut(id) else {
            return;
        };
        let bytes = work.bytes();
        let cost = inbox_cost(bytes);
        if !process.lobby.is_empty() || process.inbox_used + cost > MAX_INBOX_BYTES {
            process.lobby.push_back(WaitingWork {
                deadline,
                work,
                bytes,
                sender,
            });
            let incarnation = self.incarnation(id);
            self.count("inbox_full");
            self.at(deadline, Event::Lobby(id, incarnation));
            return;
        }
        process.inbox_used += cost;
        process.queue.push_task(work, bytes, (cost, sender));
        self.begin_turn(id);
    }

    /// Starts a turn if the engine is idle and something waits.
    fn begin_turn(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let incarnation = node.incarnation;
        let factor = node.sync_factor;
        let Some(process) = node.process_mut() else {
            return;
        };
        if process.busy || (process.queue.is_empty() && !process.engine.joining()) {
            return;
        }
        process.busy = true;
        let (tasks, senders) = process.queue.take_for(&mut process.engine);
        let mut takes = COMMIT.0 + self.random.exponential(COMMIT.1);
        if tasks.iter().any(syncs) {
            takes += self.random.exponential(SYNC) * factor;
        }
        process.turn = tasks;
        let senders = senders.into_iter().collect();
        self.after(
            Time(takes),
            Event::Turn(id, incarnation, Vec::new(), senders),
        );
    }

    pub(crate) fn end_turn(&mut self, id: NodeId, incarnation: u64, senders: Vec<(usize, Sender)>) {
        if self.lives(id, incarnation)
            && let Some(process) = self.process_mut(id)
        {
            let tasks = std::mem::take(&mut process.turn);
            self.turn(id, tasks, senders);
        }
    }

    pub(crate) fn turn(&mut self, id: NodeId, mut tasks: Vec<Task>, senders: Vec<(usize, Sender)>) {
        let screened = self.screen(id, &mut tasks).unwrap_or_default();
        let now = self.now;
        let incarnation = self.incarnation(id);
        let is_holder = self.fleet.is_enabled() && !self.is_edge(id);
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let wall = node.clock.read(now);
        let signer = node.author;
        let after = node.end_after_turn;
        let within = node.end_in_commit;
        node.disk_mut().faults.end_in_commit = within.is_some();
        let Some(process) = node.process_mut() else {
            return;
        };
        let before = process.engine.store().history().len();
        let said = process.engine.store().said_synced();
        let mut random = process.random.clone();
        let mut draw = || random.next();
        let mut env = TurnEnv {
            now: wall,
            signer: &signer,
            random: &mut draw,
        };
        if !is_holder {
            process.engine.follow_edge_rules(process.machine.access());
        }
        let outcome = screened.turn(&mut process.engine, tasks, &mut env);
        process.random = random;
        process.busy = false;
        let disk = process.engine.store();
        let ended = within.is_some() && !disk.faults.end_in_commit;
        let has_committed = disk.history().len() > before;
        self.observe_commits(id, before, said);
        if let Some(how) = within.filter(|_| ended).or(after.filter(|_| has_committed)) {
            self.count("ended_at_commit");
            self.crash(id, how);
            return;
        }
        if let Some(node) = self.nodes.get_mut(id) {
            node.disk_mut().faults.end_in_commit = false;
        }
        let Some(process) = self.process_mut(id) else {
            return;
        };
        process.events.turn(&process.engine, &outcome);
        process.notify_watchers(&outcome);
        for (_, joined) in &outcome.snapshots {
            *self.counters.entry(snapshot_mark(joined)).or_default() += 1;
        }
        self.observe_joins(id, &outcome);
        let owes = outcome.owes_sync;
        for ((cost, sender), reply) in senders.into_iter().zip(outcome.replies) {
            if let Some(process) = self.process_mut(id) {
                process.inbox_used = process.inbox_used.saturating_sub(cost);
            }
            self.replied(id, sender, reply);
        }
        if owes {
            self.sync_soon(id);
        }
        self.after_engine(id);
        self.lobby(id, incarnation);
        self.begin_turn(id);
    }

    /// Shows the checkers the batches after the first `before`, and the syncs since `said`.
    fn observe_commits(&mut self, id: NodeId, before: usize, said: usize) {
        let Some(disk) = self.process(id).map(|it| it.engine.store()) else {
            return;
        };
        let committed: Vec<Batch> = disk.history().get(before..).unwrap_or_default().to_vec();
        let synced = disk.synced() == disk.history().len();
        let durability = if synced {
            Durability::Sync
        } else {
            Durability::Buffered
        };
        for writes in &committed {
            for set in writes.iter() {
                self.mark(set.meta.revision);
                self.mark(u64::try_from(set.meta.digest.0 >> 64).unwrap_or(0));
            }
            self.observe(&Observation::Committed {
                node: id,
                writes,
                durability,
            });
        }
        for set in committed
            .iter()
            .flat_map(|writes| writes.iter())
            .filter(|set| crate::checkers::switches(set))
        {
            if set.switches_in_place() {
                self.count("switched_in_place");
            }
            self.observe(&Observation::Switched {
                node: id,
                database: set.database,
            });
        }
        self.say_synced(id, said);
    }

    /// Runs an edge replica's call between two turns, and publishes its outcome.
    pub(crate) fn turn_at_once(
        &mut self,
        id: NodeId,
        call: impl FnOnce(&mut Engine<SimDisk>, &mut TurnEnv<'_>) -> Option<TurnOutcome>,
    ) -> Option<()> {
        let node = self.nodes.get_mut(id)?;
        let now = node.clock.read(self.now);
        let signer = node.author;
        let process = node.process_mut()?;
        process.engine.follow_edge_rules(process.machine.access());
        let disk = process.engine.store();
        let before = disk.history().len();
        let said = disk.said_synced();
        let signer = &signer;
        let random = &mut || process.random.next();
        let outcome = call(
            &mut process.engine,
            &mut TurnEnv {
                now,
                signer,
                random,
            },
        )?;
        process.events.turn(&process.engine, &outcome);
        process.notify_watchers(&outcome);
        self.observe_commits(id, before, said);
        self.after_engine(id);
        self.begin_turn(id);
        Some(())
    }

    /// Schedules the delivery of engine events, and a restart if the store is poisoned.
    fn after_engine(&mut self, id: NodeId) {
        let incarnation = self.incarnation(id);
        let Some(process) = self.process_mut(id) else {
            return;
        };
        let news = !process.events.is_empty() && !std::mem::replace(&mut process.events_due, true);
        let poisoned =
            process.engine.poison().is_some() && !std::mem::replace(&mut process.poisoned, true);
        if news {
            let delay = Time(10 + self.random.exponential(50));
            self.after(delay, Event::News(id, incarnation));
        }
        if poisoned {
            self.count("poisoned");
            let delay = Time::ms(self.random.between(500, 20_000));
            self.after(delay, Event::Restart(id, incarnation));
        }
    }

    pub(crate) fn replied(&mut self, id: NodeId, sender: Sender, reply: Reply) {
        match (sender, reply) {
            (Sender::Client(client, attempt), Reply::Written(answer)) => {
                self.answered(client, attempt, id, &answer);
            }
            (Sender::Crowd(client, database, request, ops), Reply::Written(answer)) => {
                let question = Question {
                    client,
                    database,
                    request,
                    ops,
                    durability: crdt::Durability::Buffered,
                };
                self.observe_answer(id, &question, &answer);
            }
            (
                Sender::Session {
                    session,
                    bytes,
                    count,
                    room,
                    database,
                },
                Reply::Delivered(answer),
            ) => {
                let blocks = SessionDelivery {
                    session,
                    bytes,
                    count,
                    room,
                    database,
                };
                self.session_delivered(id, blocks, answer);
            }
            (Sender::Gossip(database, from, author), Reply::Delivered(answer)) => {
                let delivery = answer.ok();
                if let Some(delivery) = &delivery {
                    self.observe(&Observation::Delivered {
                        node: id,
                        database,
                        delivery,
                    });
                }
                self.input(
                    id,
                    Input::GossipDelivered {
                        database,
                        from,
                        author,
                        delivery,
                    },
                );
            }
            (Sender::Stage(database, snapshot, write), Reply::Done(answer)) => {
                self.input(
                    id,
                    Input::Staged(database, snapshot, answer.is_ok().then_some(write)),
                );
            }
            (Sender::Compaction(then), reply) => then.call(self, reply),
            (
                Sender::Fleet(crate::fleet::FleetWork::Opened(_)) | Sender::Nobody,
                Reply::Done(Err(_)),
            ) => {
                let incarnation = self.incarnation(id);
                self.count("opens_failed");
                self.after(Time::ms(1_000), Event::Restart(id, incarnation));
            }
            (Sender::Fleet(work), reply) => self.member_replied(id, work, reply),
            _ => {}
        }
    }

    pub(crate) fn session_delivered(
        &mut self,
        id: NodeId,
        blocks: SessionDelivery,
        answer: Result<kvdb_proto::engine::types::Delivery, WriteError>,
    ) {
        let SessionDelivery {
            session,
            bytes,
            count,
            room,
            database,
        } = blocks;
        if let Ok(delivery) = &answer {
            self.observe(&Observation::Delivered {
                node: id,
                database,
                delivery,
            });
        }
        let stream = room.first().map(|room| room.stream);
        drop(room);
        self.input(
            id,
            Input::Delivered(session, bytes, lanes::outcome(answer, count)),
        );
        if let Some(stream) = stream {
            self.read_on_of(stream, id);
        }
    }

    /// Admits waiting work to the inbox, and rejects work that has timed out.
    pub(crate) fn lobby(&mut self, id: NodeId, incarnation: u64) {
        if !self.lives(id, incarnation) {
            return;
        }
        loop {
            let now = self.now;
            let Some(process) = self.process_mut(id) else {
                return;
            };
            let Some(WaitingWork {
                deadline, bytes, ..
            }) = process.lobby.front()
            else {
                break;
            };
            let late = *deadline <= now;
            let cost = inbox_cost(*bytes);
            if !late && process.inbox_used + cost > MAX_INBOX_BYTES {
                break;
            }
            let Some(WaitingWork {
                work,
                bytes,
                sender,
                ..
            }) = process.lobby.pop_front()
            else {
                break;
            };
            if late {
                let full = WriteError::QueueFull {
                    limit: MAX_INBOX_BYTES,
                    waited: INBOX_WAIT,
                };
                let reply = match &work {
                    Task::Write(..) | Task::Work(Work::Write { .. }) => Reply::Written(Err(full)),
                    Task::Work(Work::Blocks { .. }) => Reply::Delivered(Err(full)),
                    Task::Work(_) | Task::Mirror(_) => Reply::Done(Err(full)),
                };
                self.replied(id, sender, reply);
            } else {
                process.inbox_used += cost;
                process.queue.push_task(work, bytes, (cost, sender));
            }
        }
        self.begin_turn(id);
    }

    /// Schedules a background fsync of all commits so far.
    pub(crate) fn sync_soon(&mut self, id: NodeId) {
        let Some(process) = self.process_mut(id) else {
            return;
        };
        if !std::mem::replace(&mut process.sync_due, true) && process.sync_began.is_none() {
            self.owe_sync(id);
        }
    }

    fn owe_sync(&mut self, id: NodeId) {
        let now = self.now;
        let incarnation = self.incarnation(id);
        let Some(process) = self.process(id) else {
            return;
        };
        let wait = process.sync_schedule.wait(process.uptime(now).duration());
        self.after(Time::from_duration(wait), Event::BeginSync(id, incarnation));
    }

    pub(crate) fn begin_sync(&mut self, id: NodeId, incarnation: u64) {
        if !self.lives(id, incarnation) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let factor = node.sync_factor;
        let Some(process) = node.process_mut() else {
            return;
        };
        process.sync_due = false;
        let entries = process.engine.unsynced();
        if entries.is_empty() {
            return;
        }
        process.sync_began = Some(RunningSync {
            began: now,
            commits: process.engine.commits(),
        });
        let mark = process.engine.store().begin_sync();
        let takes = Time(COMMIT.0 + self.random.exponential(SYNC) * factor);
        self.after(takes, Event::EndSync(id, incarnation, entries, mark));
    }

    pub(crate) fn end_sync(
        &mut self,
        id: NodeId,
        incarnation: u64,
        entries: &Entries,
        mark: usize,
    ) {
        if !self.lives(id, incarnation) {
            return;
        }
        let now = self.now;
        let Some(process) = self.process_mut(id) else {
            return;
        };
        let owes = process.sync_due;
        let said = process.engine.store().said_synced();
        let synced = match process.engine.store_mut().end_sync(mark) {
            Ok(()) => Some(process.engine.synced(entries.clone())),
            Err(error) => {
                process.engine.set_poison(error.to_string());
                None
            }
        };
        if let Some(RunningSync { began, commits }) = process.sync_began.take() {
            let beside = process.engine.has_only_background_commits(commits);
            process.sync_schedule.synced(
                began.since(process.started).duration(),
                now.since(began).duration(),
                beside,
            );
        }
        if let Some(synced) = synced {
            process.events.synced(&synced);
            self.say_synced(id, said);
        }
        if owes {
            self.owe_sync(id);
        }
        self.after_engine(id);
    }

    /// Reports to the checkers that the disk has acknowledged more batches as synced.
    fn say_synced(&mut self, id: NodeId, before: usize) {
        let Some(disk) = self.nodes.get(id).map(crate::node::Node::disk) else {
            return;
        };
        let batches = disk.said_synced();
        let lied = disk.said_synced() > disk.synced();
        if batches > before {
            self.observe(&Observation::Synced {
                node: id,
                batches,
                lied,
            });
        }
    }

    pub(crate) fn news(&mut self, id: NodeId, incarnation: u64) {
        if !self.lives(id, incarnation) {
            return;
        }
        let Some(process) = self.process_mut(id) else {
            return;
        };
        process.events_due = false;
        for news in process.events.take() {
            self.input(id, Input::News(news));
        }
    }

    pub(crate) fn read_log(&mut self, id: NodeId, incarnation: u64, job: &ReadJob) {
        if !self.lives(id, incarnation) {
            return;
        }
        let Some(process) = self.process(id) else {
            return;
        };
        let logs = PlainLog(process.engine.store());
        let chunk = read(&logs, &job.database, &job.from, job.max_bytes, &job.skip).ok();
        if chunk.is_none() {
            self.count("log_reads_failed");
        }
        let delay = Time(10 + self.random.exponential(30));
        self.after(delay, Event::HaveRead(id, incarnation, job.session, chunk));
    }

    /// Ends the process and restarts it later, unless the node is gone.
    pub(crate) fn crash(&mut self, id: NodeId, how: End) {
        self.end_process(id, how);
        if how != End::Gone {
            let delay = Time::ms(self.random.between(50, 15_000));
            self.after(delay, Event::Boot(id));
        }
    }

    /// Ends the process, and discards what `how` loses of its disk.
    pub(crate) fn end_process(&mut self, id: NodeId, how: End) {
        let kept = self.random.between(0, 1_000);
        let image = self.random.next();
        let was_up = self
            .nodes
            .get(id)
            .is_some_and(|node| node.process().is_some());
        if !was_up && matches!(how, End::Process | End::Power) {
            return;
        }
        self.cut_connections(id, how != End::Power);
        self.audit_disk_fault(id, how);
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        node.stop();
        node.clock.time = kvdb_proto::clock::internal::NodeTime::default();
        node.clock.saved = match how {
            End::Process | End::Gone => node.clock.saved,
            End::Power | End::Restored => node.clock.saved.map(|it| SavedTime {
                is_same_boot: false,
                ..it
            }),
            End::Disk => None,
        };
        node.gone |= how == End::Gone;
        let disk = node.disk_mut();
        let batches = disk.history().len();
        disk.faults.end_in_commit = false;
        disk.faults.failing_reads.set(0);
        let lost = match how {
            End::Process | End::Gone => 0,
            End::Power => disk.lose_power(kept),
            End::Restored if disk.state().is_some() => disk.restore_opening(image),
            End::Restored => {
                disk.cut(usize::try_from(image % (disk.synced() as u64 + 1)).unwrap_or(0))
            }
            End::Disk => {
                disk.wipe();
                batches
            }
        };
        self.apply_disk_fault_to_group(id, how);
        self.note(Some(id), "ended", || {
            format!("{how:?}, {lost} batches lost")
        });
        self.observe(&Observation::Ended {
            node: id,
            how,
            lost,
        });
    }

    /// Whether the node's disk has the database, open or closed.
    pub(crate) fn has(&self, id: NodeId, database: &crdt::DatabaseId) -> bool {
        self.nodes
            .get(id)
            .is_some_and(|node| node.disk().contents().view(database).is_ok())
    }
}
