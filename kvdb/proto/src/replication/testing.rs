//! A toy engine for tests: replicas on a store in memory.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "test support")]

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::snapshot::{JoinError, SnapshotJoin};
use crdt::testing::MemoryStore;
use crdt::{
    Block, Change, DatabaseId, DatabaseName, Dot, Durability, Ed25519Signer, Effect, Env, Input,
    Key, LocalOp, LocalWrite, PendingLimits, Replica, SnapshotWrite, Source, Staged, Step, Store,
    Token, View, WallTime,
};

use super::backend::{LogSource, PlainLog};
use crate::engine::types::{Delivery, EngineEvent, LogChunk, Progress, SnapshotOutcome};

pub fn database(name: &str) -> DatabaseId {
    DatabaseId::of(&DatabaseName::parse(name).unwrap(), 0)
}

pub struct ToyEngine {
    pub store: MemoryStore,
    replicas: BTreeMap<DatabaseId, Replica>,
    signer: Ed25519Signer,
    random: u64,
    limits: PendingLimits,
    joins: BTreeMap<DatabaseId, SnapshotJoin>,
    /// Never reports blocks as durable.
    pub lazy: bool,
    /// Fails snapshot joins with a read error.
    pub joins_fail: bool,
    /// A database into which nothing can be merged, as if a required row were corrupt.
    pub damaged: Option<DatabaseId>,
}

impl ToyEngine {
    pub fn new(seed: u8) -> Self {
        Self {
            store: MemoryStore::default(),
            replicas: BTreeMap::new(),
            signer: Ed25519Signer::from_seed([seed; 32]),
            random: u64::from(seed) << 32,
            limits: PendingLimits::default(),
            joins: BTreeMap::new(),
            lazy: false,
            joins_fail: false,
            damaged: None,
        }
    }

    pub fn with_limits(mut self, limits: PendingLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Opens a database from its stored state.
    pub fn open(&mut self, id: DatabaseId) -> EngineEvent {
        self.store.create(id);
        let state = self.store.view(&id).unwrap().state().unwrap();
        let vv: Vec<_> = state
            .vv
            .iter()
            .map(|(replica, entry)| (*replica, entry.seq))
            .collect();
        let replica = Replica::resume(id, state, self.limits);
        let floors = replica.floors().iter().collect();
        let staged = self.store.view(&id).unwrap().staged().unwrap();
        let progress = Progress {
            durable: vv.clone(),
            vv,
            floors,
            staged,
            ..progress(&replica)
        };
        self.replicas.insert(id, replica);
        EngineEvent::Opened(id, progress)
    }

    /// Stages a part of a snapshot.
    pub fn stage(&mut self, id: DatabaseId, write: SnapshotWrite) {
        self.joins.remove(&id);
        let step = self
            .replicas
            .get_mut(&id)
            .unwrap()
            .stage(vec![write], Vec::new());
        Step::commit_all(vec![step], &mut self.store, Durability::Buffered).unwrap();
    }

    /// Runs one step of joining a fully staged snapshot; `None` if there is none.
    pub fn join_piece(&mut self, id: DatabaseId) -> Option<Vec<EngineEvent>> {
        let staged = self
            .store
            .view(&id)
            .unwrap()
            .staged()
            .unwrap()
            .filter(Staged::is_complete)?;
        if self.joins_fail {
            self.stage(id, SnapshotWrite::Discard);
            return Some(vec![EngineEvent::Snapshot(id, SnapshotOutcome::Failed)]);
        }
        let replica = self.replicas.get_mut(&id)?;
        let vv = replica.vv();
        let revision = replica.meta().revision;
        let mut join = self
            .joins
            .remove(&id)
            .unwrap_or_else(|| SnapshotJoin::new(id, staged.head, revision).unwrap());
        let piece = match join.piece(&self.store.view(&id).unwrap(), &vv, revision) {
            Ok(piece) => piece,
            Err(JoinError::Stale) => return Some(Vec::new()),
            Err(JoinError::Lacking(dot)) => {
                self.stage(id, SnapshotWrite::Discard);
                return Some(vec![EngineEvent::Snapshot(
                    id,
                    SnapshotOutcome::Lacking { dot },
                )]);
            }
            Err(error) => {
                self.stage(id, SnapshotWrite::Discard);
                return Some(vec![EngineEvent::Snapshot(
                    id,
                    SnapshotOutcome::Invalid {
                        cause: error.to_string(),
                    },
                )]);
            }
        };
        let Some(joined) = piece.joined else {
            let step = replica.stage(piece.writes, piece.requests);
            Step::commit_all(vec![step], &mut self.store, Durability::Buffered).unwrap();
            self.joins.insert(id, join);
            return Some(Vec::new());
        };
        let replaces = joined.replaces;
        let step = replica.switch(joined, piece.writes);
        if replaces {
            Step::commit_all(vec![step], &mut self.store, Durability::Sync).unwrap();
            let news = [
                EngineEvent::Snapshot(id, SnapshotOutcome::Joined),
                EngineEvent::Closed(id),
            ];
            return Some(news.into_iter().chain([self.open(id)]).collect());
        }
        let mut news = self.commit(id, step).1.into_iter().collect::<Vec<_>>();
        let replica = self.replicas.get_mut(&id)?;
        let mut turn = replica.begin();
        replica
            .release(&self.store.view(&id).unwrap(), &mut turn)
            .unwrap();
        let step = replica.finish(turn);
        news.extend(self.commit(id, step).1);
        news.push(EngineEvent::Snapshot(id, SnapshotOutcome::Joined));
        Some(news)
    }

    pub fn replica(&self, id: &DatabaseId) -> &Replica {
        &self.replicas[id]
    }

    pub fn put(&mut self, id: DatabaseId, key: &str, value: &[u8]) -> (Block, EngineEvent) {
        let change = Change::Put {
            value: Bytes::copy_from_slice(value),
            expiry: None,
        };
        self.write(id, LocalOp::new(Key::parse(key).unwrap(), change))
    }

    pub fn write(&mut self, id: DatabaseId, op: LocalOp) -> (Block, EngineEvent) {
        let ops = vec![op];
        let (effects, news) = self.turn(
            id,
            Input::Write(vec![LocalWrite {
                token: Token(0),
                request: None,
                ops,
            }]),
        );
        let sealed = effects.into_iter().find_map(|effect| match effect {
            Effect::Sealed { block, .. } => Some(block),
            _ => None,
        });
        let block = sealed.unwrap();
        let EngineEvent::Advanced(id, progress) = news.unwrap() else {
            panic!()
        };
        (
            block.clone(),
            EngineEvent::Advanced(
                id,
                Progress {
                    sealed: vec![block],
                    ..progress
                },
            ),
        )
    }

    pub fn delete(&mut self, id: DatabaseId, key: &str) -> Option<EngineEvent> {
        let ops = vec![LocalOp::new(Key::parse(key).unwrap(), Change::Tombstone)];
        self.turn(
            id,
            Input::Write(vec![LocalWrite {
                token: Token(0),
                request: None,
                ops,
            }]),
        )
        .1
    }

    pub fn deliver(
        &mut self,
        id: DatabaseId,
        blocks: Vec<Block>,
        source: Source,
    ) -> (Delivery, Option<EngineEvent>) {
        let (effects, news) = self.turn(id, Input::Blocks { blocks, source });
        let mut delivery = Delivery::default();
        for effect in effects {
            match effect {
                Effect::Merged { .. } => delivery.merged += 1,
                Effect::Duplicate { .. } => delivery.duplicates += 1,
                Effect::Held { .. } => delivery.held += 1,
                Effect::Dropped { .. } => delivery.dropped += 1,
                Effect::Disagreement { dot, .. } => delivery.disagreements.push(dot),
                _ => {}
            }
        }
        (delivery, news)
    }

    /// Drops all history up to a revision.
    pub fn truncate(&mut self, id: DatabaseId, through: u64) -> Option<EngineEvent> {
        self.turn(
            id,
            Input::Truncate {
                token: Token(0),
                through,
                limit: usize::MAX,
            },
        )
        .1
    }

    fn turn(&mut self, id: DatabaseId, input: Input) -> (Vec<Effect>, Option<EngineEvent>) {
        let replica = self.replicas.get_mut(&id).unwrap();
        let mut random = || {
            self.random += 1;
            self.random
        };
        let mut env = Env {
            now: WallTime(1),
            signer: &self.signer,
            random: &mut random,
        };
        let mut turn = replica.begin();
        replica
            .handle(input, &mut env, &self.store.view(&id).unwrap(), &mut turn)
            .unwrap();
        let step = replica.finish(turn);
        self.commit(id, step)
    }

    fn commit(&mut self, id: DatabaseId, step: Step) -> (Vec<Effect>, Option<EngineEvent>) {
        let committed = Step::commit_all(vec![step], &mut self.store, Durability::Sync)
            .unwrap()
            .pop()
            .unwrap();
        let vv = committed.vv;
        let floors = committed.floors;
        let news = (!vv.is_empty() || !floors.is_empty()).then(|| {
            let durable = if self.lazy { Vec::new() } else { vv.clone() };
            EngineEvent::Advanced(
                id,
                Progress {
                    vv,
                    durable,
                    floors,
                    ..progress(&self.replicas[&id])
                },
            )
        });
        (committed.effects, news)
    }

    pub fn read_log(
        &self,
        id: &DatabaseId,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> LogChunk {
        PlainLog(&self.store)
            .read_log(id, from, max_bytes, skip)
            .unwrap()
    }

    pub fn revision_of(&self, id: &DatabaseId, dot: &Dot) -> Option<u64> {
        PlainLog(&self.store).revision_of(id, dot).unwrap()
    }
}

fn progress(replica: &Replica) -> Progress {
    Progress {
        revision: replica.meta().revision,
        digest: replica.meta().digest,
        heads_hash: replica.heads().hash(),
        ..Progress::default()
    }
}
