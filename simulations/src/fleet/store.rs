//! Executes a controller's reads, writes and database operations on the node's engine.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::{
    Change, DatabaseId, Durability, Key, KeyRange, LocalOp, Order, Prefix, Projection, RequestId,
    Store as _, VersionVector, View as _, WriteRefusal,
};
use hoarder_proto::registry::registry_id;
use hoarder_proto::wire::{Code, Refusal};
use hoarder_proto::{Input, replay};
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::engine::types::WriteError;

use super::listing::{self, Version};
use super::{FleetEvent, FleetObservation};
use crate::node::Sender;
use crate::observe::{NodeId, Observation};
use crate::time::Time;
use crate::world::{Event, World};

/// Clients of members' engines have numbers from here on, one for each write.
const CALLERS: usize = 1_000_000;

/// Who of a member waits for its engine's answer.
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
    /// All of a closed database is on disk; the number of the freezing that asked for it.
    Synced(DatabaseId, u64),
    /// Closed, to be let go of, or to be deleted if without a number.
    Closed(DatabaseId, Option<u64>),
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

    pub(crate) fn member_commit(
        &mut self,
        id: NodeId,
        call: u64,
        database: DatabaseId,
        request: RequestId,
        payload: &Bytes,
    ) {
        let number = payload.as_ref().try_into().map_or(0, u64::from_be_bytes);
        let asked = self.fleet.asked.get(&number).map(|asked| asked.ops.clone());
        let open = self
            .nodes
            .get(id)
            .and_then(|node| node.process()?.engine.replica(&database))
            .is_some();
        let frozen = self
            .member(id)
            .is_some_and(|member| member.frozen.contains(&database));
        let Some(ops) = asked.filter(|_| open && !frozen) else {
            let incarnation = self.incarnation(id);
            let input = Input::Answered(call, Code::NotReady, Bytes::new());
            return self.after(
                Time(10),
                Event::Fleet(FleetEvent::Input(id, incarnation, Box::new(input))),
            );
        };
        let question = self.question(database, request, ops, Durability::Buffered);
        let work = self.member_write(id, &question);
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

    /// The siblings at and below `path`, each key's winner first. Fleet clients write no values that expire.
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
        siblings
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

    /// The engine has answered.
    pub(crate) fn member_replied(&mut self, id: NodeId, work: FleetWork, reply: Reply) {
        match (work, reply) {
            (
                FleetWork::Commit {
                    call,
                    number,
                    question,
                },
                Reply::Written(answer),
            ) => {
                self.said(id, &question, &answer);
                let input = match answer {
                    Ok(written) => {
                        if let Some(dot) = written.dot {
                            let durability = self.waited_for(id, &question.database, number);
                            self.fleet
                                .dots
                                .insert((id, dot, number), (question.database, durability));
                        }
                        // As the real driver does: what is confirmed is what `Durable` tells.
                        self.sync_soon(id);
                        // The answer says what it answers: one block may answer several questions.
                        let payload = Bytes::copy_from_slice(&number.to_be_bytes());
                        let node = self.nodes.get(id).and_then(|node| node.process());
                        let merged = node.and_then(|process| {
                            Some(process.engine.replica(&question.database)?.vv())
                        });
                        match written.dot {
                            Some(dot) if replay::is_replay(&written.ops) => self
                                .check_replay(id, call, dot, &question)
                                .unwrap_or(Input::Committed(call, dot, payload)),
                            Some(dot) => Input::Committed(call, dot, payload),
                            None => Input::Needless(call, merged.unwrap_or_default(), payload),
                        }
                    }
                    Err(WriteError::Refused(WriteRefusal::Arriving { .. })) => {
                        Input::Answered(call, Code::NotReady, Bytes::new())
                    }
                    Err(WriteError::Refused(refusal)) => {
                        Input::Answered(call, Code::Refused, Refusal::Write(refusal).encode())
                    }
                    Err(WriteError::Unknown { .. }) => {
                        Input::Answered(call, Code::Broken, Bytes::new())
                    }
                    Err(_) => Input::Answered(call, Code::NotReady, Bytes::new()),
                };
                self.fleet_event_input(id, input);
            }
            (FleetWork::Registry { token, question }, Reply::Written(answer)) => {
                self.said(id, &question, &answer);
                let dot = answer.ok().and_then(|written| written.dot);
                self.fleet_event_input(id, Input::RegistryWritten(token, dot));
            }
            (FleetWork::Opened(database), Reply::Done(Ok(()))) => {
                if let Some(member) = self.member_mut(id) {
                    member.frozen.remove(&database);
                }
                // Also when it was closed after that was asked for.
                if let Some(node) = self.nodes.get_mut(id) {
                    node.databases.insert(database);
                }
                self.mark_dirty(id, database);
            }
            (FleetWork::Synced(database, number), Reply::Done(Ok(()))) => {
                // What is on disk is told before nothing more is said of it.
                let view = self
                    .nodes
                    .get(id)
                    .and_then(|node| node.disk().contents().view(&database).ok());
                let vv = view
                    .and_then(|view| view.state().ok())
                    .map(|state| state.vv.iter().map(|it| (*it.0, it.1.seq)).collect());
                let own = self.peer_of(id).zip(vv);
                if let Some((own, vv)) = own {
                    self.fleet_input(id, Input::Durable(database, own, vv));
                    self.fleet_input(id, Input::Frozen(database, number));
                }
            }
            (FleetWork::Closed(database, freeze), Reply::Done(_)) => {
                if let Some(node) = self.nodes.get_mut(id) {
                    node.databases.remove(&database);
                }
                self.close_reads(id, database);
                match freeze {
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

    fn said(
        &mut self,
        id: NodeId,
        question: &Question,
        answer: &Result<kvdb_proto::engine::types::Written, WriteError>,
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

    /// Nothing more is merged or accepted: the database is closed, what there is is synced, and told.
    pub(crate) fn freeze_database(&mut self, id: NodeId, database: DatabaseId, number: u64) {
        if let Some(member) = self.member_mut(id) {
            member.frozen.insert(database);
        }
        self.submit(
            id,
            Work::Close(database),
            Sender::Fleet(FleetWork::Closed(database, Some(number))),
        );
    }

    pub(crate) fn destroy_database(&mut self, id: NodeId, database: DatabaseId) {
        if let Some(member) = self.member_mut(id) {
            member.durable.retain(|(of, _), _| *of != database);
            member.frozen.insert(database);
        }
        self.submit(
            id,
            Work::Close(database),
            Sender::Fleet(FleetWork::Closed(database, None)),
        );
    }

    /// The bytes go, for good from this moment on.
    fn delete_database(&mut self, id: NodeId, database: DatabaseId) {
        if let Some(node) = self.nodes.get_mut(id) {
            node.disk_mut().drop_database(database);
        }
        if let Some(member) = self.member_mut(id) {
            member.frozen.remove(&database);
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

/// What is in a node's store of the registry.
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
