//! Executes a member's reads, writes and database operations on the node's engine.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::ballots::Ballots;
use crdt::internal::{Origin, checked_attempt};
use crdt::{
    Change, DatabaseId, Dot, Durability, Key, KeyRange, LocalOp, Order, Prefix, Projection,
    RequestId, Store as _, VersionVector, View as _, WallTime,
};
use hoarder_proto::agreement::Task;
use hoarder_proto::internal::commit_origin;
use hoarder_proto::member::{self, Commit};
use hoarder_proto::registry::registry_id;
use hoarder_proto::wire::Code;
use hoarder_proto::{Input, replay};
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::engine::types::{WriteError, Written};

use super::listing::{self, Version};
use super::{FleetObservation, Handle};
use crate::node::Sender;
use crate::observe::{NodeId, Observation};
use crate::world::World;

/// Clients of members' engines have numbers from here on, one for each write.
const CALLERS: usize = 1_000_000;

/// The purpose of work that a member submitted to its engine.
#[derive(Debug)]
#[expect(missing_docs, reason = "the names say it")]
pub enum FleetWork {
    Commit {
        call: u64,
        number: u64,
        question: Question,
    },
    Registry {
        token: u64,
        question: Question,
    },
    Opened(DatabaseId),
    /// A closed database is synced. The number is unused.
    Synced(DatabaseId, u64),
    /// A database is closed. It is synced next, or deleted if there is no number.
    Closed(DatabaseId, Option<u64>),
}

/// A group commit in progress.
#[derive(Debug)]
pub(super) struct Group {
    /// Keeps the database open.
    _handle: Handle,
    writes: usize,
    responses: Vec<Input>,
}

/// A write as the checkers see it.
#[derive(Debug)]
pub struct Question {
    client: usize,
    database: DatabaseId,
    request: RequestId,
    ops: Vec<LocalOp>,
    durability: Durability,
}

impl World {
    /// A write in the name of a member.
    pub(super) fn member_write(&mut self, id: NodeId, question: &Question) -> Work {
        let Question {
            client,
            database,
            request,
            ops,
            durability,
        } = question;
        let (client, database, request, durability) = (*client, *database, *request, *durability);
        self.observe(&Observation::Asked {
            client,
            node: id,
            database,
            request,
            ops,
            durability,
        });
        Work::Write {
            database,
            ops: ops.clone(),
            request: Some(request),
            durability,
        }
    }

    pub(super) fn question(
        &mut self,
        database: DatabaseId,
        request: RequestId,
        ops: Vec<LocalOp>,
        durability: Durability,
    ) -> Question {
        self.fleet.callers += 1;
        Question {
            client: CALLERS + self.fleet.callers,
            database,
            request,
            ops,
            durability,
        }
    }

    pub(crate) fn write_registry(
        &mut self,
        id: NodeId,
        token: u64,
        changes: Vec<(Key, Option<Bytes>)>,
    ) {
        let ops = changes.into_iter().map(|(key, value)| {
            let change = value.map_or(Change::Tombstone, |value| Change::Put {
                value,
                expiry: None,
            });
            LocalOp::new(key, change)
        });
        let ops = ops.collect();
        let request = RequestId(self.random.id());
        let question = self.question(registry_id(), request, ops, Durability::Sync);
        let work = self.member_write(id, &question);
        self.submit(
            id,
            work,
            Sender::Fleet(FleetWork::Registry { token, question }),
        );
    }

    /// Submits a group of writes for one engine turn.
    pub(super) fn member_commit(
        &mut self,
        id: NodeId,
        handle: Handle,
        group: Vec<Commit>,
        began: Option<WallTime>,
    ) {
        let database = *handle;
        let member = self.member(id);
        let marker = match member.map(|it| commit_origin(&it.machine, &database, began)) {
            Some(Origin::Checked(began)) => Some(checked_attempt(began)),
            _ => began.map(LocalOp::attempt),
        };
        let Some(process) = self.nodes.get_mut(id).and_then(|node| node.process_mut()) else {
            return;
        };
        let was_busy = std::mem::replace(&mut process.busy, true);
        if let Some(member) = &mut process.member {
            let group = Group {
                _handle: handle,
                writes: group.len(),
                responses: Vec::new(),
            };
            member.groups.insert(database, group);
        }
        if let Some(began) = began {
            self.observe_fleet(&FleetObservation::Attempts {
                node: id,
                database,
                began,
            });
        }
        if group.len() > 1 {
            self.count("fleet_groups");
        }
        for (call, request, payload) in group {
            let number = payload.as_ref().try_into().map_or(0, u64::from_be_bytes);
            let Some(asked) = self.fleet.asked.get(&number) else {
                let response = Input::Answered(call, Code::NotReady, Bytes::new());
                self.write_ended(id, database, response);
                continue;
            };
            let question =
                self.question(database, request, asked.ops.clone(), Durability::Buffered);
            let mut work = self.member_write(id, &question);
            if let Work::Write { ops, .. } = &mut work {
                ops.extend(marker.clone());
            }
            self.submit(
                id,
                work,
                Sender::Fleet(FleetWork::Commit {
                    call,
                    number,
                    question,
                }),
            );
        }
        if let Some(process) = self.nodes.get_mut(id).and_then(|node| node.process_mut()) {
            process.busy = was_busy;
        }
        self.lobby(id, self.incarnation(id));
    }

    /// Performs a step of agreement.
    pub(super) fn member_agree(&mut self, id: NodeId, handle: Handle, task: Task) {
        let (database, mut random) = (*handle, self.random.split());
        let mut numbers = BTreeMap::new();
        let mut plan = self.nodes.get(id).and_then(|node| {
            let engine = &node.process()?.engine;
            engine.replica(&database)?;
            let mut env = crdt::Env {
                now: node.clock.read(self.now),
                signer: &node.author,
                random: &mut || random.next(),
            };
            let decode = |call, payload: &Bytes| {
                let number = payload.as_ref().try_into().map_or(0, u64::from_be_bytes);
                numbers.insert(call, number);
                Ok(self
                    .fleet
                    .asked
                    .get(&number)
                    .map(|it| it.ops.clone())
                    .unwrap_or_default())
            };
            task.run(&engine.store().view(&database).ok()?, &mut env, decode)
                .ok()
        });
        let mut delivery = None;
        if let Some(plan) = &mut plan {
            for (call, result) in std::mem::take(&mut plan.results) {
                let number = numbers.get(&call).copied().unwrap_or(0);
                let question = self.question(
                    database,
                    super::request(number),
                    Vec::new(),
                    Durability::Buffered,
                );
                plan.responses.push(match result {
                    Ok(written) => self.written(id, (call, number), &question, &written),
                    Err(error) => member::failed_commit(call, &error),
                });
            }
            let (blocks, source) = (plan.blocks.clone(), plan.source);
            delivery = (!blocks.is_empty()).then_some(Work::Blocks {
                database,
                blocks,
                source,
            });
        }
        let finish = move |world: &mut Self| {
            let merged = world.stored(id, &handle).unwrap_or_default();
            drop(handle);
            if !hoarder_proto::internal::defers_sync(&task) {
                world.sync_soon(id);
            }
            world.member_event(id, member::Event::Agreed(task.finish(plan, &merged)));
        };
        match delivery {
            Some(work) => self.submit_then(id, work, |world, _| finish(world)),
            None => finish(self),
        }
    }

    fn write_ended(&mut self, id: NodeId, database: DatabaseId, response: Input) -> Option<()> {
        let groups = &mut self.member_mut(id)?.groups;
        let group = groups.get_mut(&database)?;
        group.responses.push(response);
        if group.responses.len() == group.writes {
            let responses = groups.remove(&database)?.responses;
            self.sync_soon(id);
            self.member_event(id, member::Event::Committed(database, responses));
        }
        Some(())
    }

    /// The version vector of a database on a node's disk.
    pub(super) fn stored(&self, id: NodeId, database: &DatabaseId) -> Option<VersionVector> {
        let view = self.nodes.get(id)?.disk().contents().view(database).ok()?;
        let state = view.state().ok()?;
        Some(state.vv.iter().map(|it| (*it.0, it.1.seq)).collect())
    }

    /// The last block of the unfinished proposal on a node's disk.
    pub(super) fn unfinished(&self, id: NodeId, database: &DatabaseId) -> Option<Dot> {
        let view = self.nodes.get(id)?.disk().contents().view(database).ok()?;
        let (_, blocks) = Ballots::read(*database, &view).ok()?.unfinished()?;
        blocks.last().map(crdt::Block::dot)
    }

    /// Reads a key for a call.
    pub(crate) fn member_read(
        &mut self,
        id: NodeId,
        call: u64,
        database: DatabaseId,
        payload: &Bytes,
    ) {
        let said = |code, payload| Input::Answered(call, code, payload);
        let open = self
            .nodes
            .get(id)
            .and_then(|node| node.process()?.engine.replica(&database))
            .is_some();
        let key = std::str::from_utf8(payload)
            .ok()
            .and_then(|text| Key::parse(text).ok());
        let Some(key) = key.filter(|_| open) else {
            return self.fleet_input(id, said(Code::NotReady, Bytes::new()));
        };
        if self.member(id).is_some_and(|it| !it.is_time_disputed) {
            self.check_time(id);
        }
        let Some(versions) = self.versions(id, &database, &key) else {
            return self.fleet_input(id, said(Code::NotReady, Bytes::new()));
        };
        let (value, since) = (
            versions.first().map(|version| &version.value),
            self.caught_up(id, &database),
        );
        self.observe_fleet(&FleetObservation::Read {
            node: id,
            database,
            key: &key,
            value,
            since,
        });
        self.fleet_input(
            id,
            said(
                if versions.is_empty() {
                    Code::Absent
                } else {
                    Code::Done
                },
                listing::encode(&versions),
            ),
        );
    }

    /// The unexpired siblings at and below `path`, each key's winner first.
    pub(super) fn versions(
        &self,
        id: NodeId,
        database: &DatabaseId,
        path: &Key,
    ) -> Option<Vec<Version>> {
        let view = self.nodes.get(id)?.disk().contents().view(database).ok()?;
        let mut rows = BTreeMap::from([(path.clone(), view.row(path).ok()?)]);
        for row in view.scan(
            KeyRange::of(&Prefix::parse(path.as_str()).ok()?),
            Order::Ascending,
            Projection::Rows,
        ) {
            rows.extend([row.ok()?]);
        }
        let siblings = rows
            .iter()
            .flat_map(|(key, row)| row.siblings().iter().map(move |put| (key, put)));
        let now = self.view().wall(id, self.now);
        siblings
            .filter(|(_, put)| !put.is_expired(now))
            .map(|(key, put)| {
                Some(Version {
                    key: key.clone(),
                    dot: put.dot,
                    value: put.value.clone()?,
                    hides_siblings: false,
                })
            })
            .collect()
    }

    /// Handles the engine's reply to a member's work.
    pub(crate) fn member_replied(&mut self, id: NodeId, work: FleetWork, reply: Reply) {
        match (work, reply) {
            (
                FleetWork::Commit {
                    call,
                    number,
                    question,
                },
                Reply::Written(result),
            ) => {
                self.observe_answer(id, &question, &result);
                let response = match result {
                    Ok(written) => self.written(id, (call, number), &question, &written),
                    Err(error) => member::failed_commit(call, &error),
                };
                self.write_ended(id, question.database, response);
            }
            (FleetWork::Registry { token, question }, Reply::Written(result)) => {
                self.observe_answer(id, &question, &result);
                let dot = result.ok().and_then(|written| written.dot);
                self.fleet_input(id, Input::RegistryWritten(token, dot));
            }
            (FleetWork::Opened(database), Reply::Done(Ok(()))) => {
                self.member_event(id, member::Event::Opened(database, Handle::new(database)));
            }
            (FleetWork::Synced(database, _), Reply::Done(synced)) => {
                let vv = synced.ok().and_then(|()| self.stored(id, &database));
                self.member_event(id, member::Event::Closed(database, vv));
            }
            (FleetWork::Closed(database, keep), Reply::Done(_)) => {
                if let Some(node) = self.nodes.get_mut(id) {
                    node.databases.remove(&database);
                }
                self.close_reads(id, database);
                match keep {
                    None => self.delete_database(id, database),
                    Some(number) => self.submit(
                        id,
                        Work::Sync,
                        Sender::Fleet(FleetWork::Synced(database, number)),
                    ),
                }
            }
            _ => {}
        }
    }

    /// The response to a write that the engine accepted.
    fn written(
        &mut self,
        id: NodeId,
        (call, number): (u64, u64),
        question: &Question,
        written: &Written,
    ) -> Input {
        // One block may contain several writes, so the payload names this one.
        let payload = Bytes::copy_from_slice(&number.to_be_bytes());
        let database = question.database;
        let Some(dot) = written.dot else {
            return Input::Needless(
                call,
                self.stored(id, &database).unwrap_or_default(),
                payload,
            );
        };
        let durability = self.waited_for(id, &database, number);
        self.fleet
            .dots
            .insert((id, dot, number), (database, durability));
        let is_upgraded = self
            .controller(id)
            .is_some_and(hoarder_proto::Controller::is_upgraded_to_format_2);
        (replay::is_replay(&written.ops) && !is_upgraded)
            .then(|| self.check_replay(id, call, dot, question))
            .flatten()
            .unwrap_or(Input::Committed(call, dot, payload))
    }

    fn check_replay(
        &mut self,
        id: NodeId,
        call: u64,
        dot: crdt::Dot,
        question: &Question,
    ) -> Option<Input> {
        let objection = replay::exclusive_keys(&question.ops)
            .iter()
            .find_map(|key| {
                let siblings: Vec<_> = self
                    .versions(id, &question.database, key)?
                    .iter()
                    .map(|version| version.dot)
                    .collect();
                replay::contested(call, dot, &siblings)
            })?;
        self.count("replays_contested");
        Some(objection)
    }

    fn observe_answer(
        &mut self,
        id: NodeId,
        question: &Question,
        answer: &Result<Written, WriteError>,
    ) {
        let Question {
            client,
            database,
            request,
            ops,
            durability,
        } = question;
        let (client, database, request, durability) = (*client, *database, *request, *durability);
        self.observe(&Observation::Answered {
            client,
            node: id,
            database,
            request,
            ops,
            durability,
            answer,
        });
    }

    pub(crate) fn open_database(&mut self, id: NodeId, database: DatabaseId) {
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        node.databases.insert(database);
        node.disk_mut().create(database);
        self.submit(
            id,
            Work::Open(database),
            Sender::Fleet(FleetWork::Opened(database)),
        );
    }

    /// Closes a database and then syncs it.
    pub(super) fn close_database(&mut self, id: NodeId, database: DatabaseId) {
        self.count("databases_closed");
        let closed = FleetWork::Closed(database, Some(0));
        self.submit(id, Work::Close(database), Sender::Fleet(closed));
    }

    pub(crate) fn destroy_database(&mut self, id: NodeId, database: DatabaseId) {
        self.submit(
            id,
            Work::Close(database),
            Sender::Fleet(FleetWork::Closed(database, None)),
        );
    }

    /// The deletion is durable at once.
    fn delete_database(&mut self, id: NodeId, database: DatabaseId) {
        if let Some(node) = self.nodes.get_mut(id) {
            node.disk_mut().drop_database(database);
        }

        self.count("databases_deleted");
        self.observe_fleet(&FleetObservation::Released { node: id, database });
        self.fleet_input(id, Input::Destroyed(database));
    }
}

/// The registry as a node reads it: its revision, what is merged, and its entries.
pub(super) type Registered = (u64, VersionVector, BTreeMap<Key, Bytes>);

pub(super) fn registry_revision(world: &World, id: NodeId) -> Option<u64> {
    Some(
        world
            .nodes
            .get(id)?
            .disk()
            .contents()
            .view(&registry_id())
            .ok()?
            .state()
            .ok()?
            .meta
            .revision,
    )
}

/// The registry on a node's disk.
pub(super) fn entries(world: &World, id: NodeId) -> Option<Registered> {
    let view = world
        .nodes
        .get(id)?
        .disk()
        .contents()
        .view(&registry_id())
        .ok()?;
    let state = view.state().ok()?;
    let (revision, merged) = (
        state.meta.revision,
        state
            .vv
            .iter()
            .map(|(replica, entry)| (*replica, entry.seq))
            .collect(),
    );
    let rows = view.scan(
        KeyRange::of(&Prefix::root()),
        Order::Ascending,
        Projection::Rows,
    );
    let entry = |(key, row): (Key, crdt::Row)| Some((key, row.siblings().first()?.value.clone()?));
    Some((
        revision,
        merged,
        rows.filter_map(|row| entry(row.ok()?)).collect(),
    ))
}
