//! The model of catching up, over real engines and any store.
//!
//! Three nodes write and exchange blocks at random. The receiver then runs passes that break off, with either sender, while all
//! three keep writing. Once a pass completes, a join must give the fold of both sets of blocks, and a rebase or a repair the
//! sender's view. No byte of a value may cross the link twice, unless the receiver has removed that value itself.
//!
//! The tests of `kvdb`'s store include this file too, so it reaches `kvdb-proto` through its parent module's alias `proto`.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::internal::mirror::{Entry, Goal, respond};
use crdt::internal::{Action, Lifetime, Write, WriteOp};
use crdt::snapshot::{Purpose, snapshot_head};
use crdt::testing::world::{Rng, key};
use crdt::testing::{MemoryStore, Reference};
use crdt::{
    Block, DatabaseId, Dot, Durability, Ed25519Signer, Key, KeyRange, Order, Projection, RequestId,
    SnapshotId, Source, Store, View as _, WallTime,
};

use super::proto::engine::internal::{MirrorStep, MirrorTask, Received, Screened, Taken, Task};
use super::proto::engine::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work};
use super::proto::engine::types::SnapshotOutcome;
use super::proto::replication::internal::catch_up::{AnyFrame, CatchUpFrame, Pass, survey};

pub(super) struct Node<S> {
    pub(super) engine: Engine<S>,
    database: DatabaseId,
    signer: Ed25519Signer,
    random: Rng,
    now: u64,
    /// The blocks that the node has merged, in merge order.
    blocks: Vec<Block>,
}

impl Node<MemoryStore> {
    pub(super) fn in_memory(database: DatabaseId, number: u8) -> Self {
        let mut store = MemoryStore::with_values_apart_above(512);
        store.create(database);
        Self::new(store, database, number)
    }
}

impl<S: Store> Node<S> {
    fn new(store: S, database: DatabaseId, number: u8) -> Self {
        let mut node = Self {
            engine: Engine::new(store),
            database,
            signer: Ed25519Signer::from_seed([number; 32]),
            random: Rng(number.into()),
            now: 1_000,
            blocks: Vec::new(),
        };
        node.turn(vec![Work::Open(database).into()]);
        node
    }

    fn with_env<T>(&mut self, call: impl FnOnce(&mut Engine<S>, &mut TurnEnv<'_>) -> T) -> T {
        self.now += 1;
        let env = &mut TurnEnv {
            now: WallTime(self.now),
            signer: &self.signer,
            random: &mut || self.random.next(),
        };
        call(&mut self.engine, env)
    }

    fn turn(&mut self, tasks: Vec<Task>) -> TurnOutcome {
        let outcome = self.with_env(|engine, env| Screened::default().turn(engine, tasks, env));
        let sealed = outcome.advanced.iter().flat_map(|it| &it.sealed);
        self.blocks.extend(sealed.cloned());
        outcome
    }

    pub(super) fn write(&mut self, ops: Vec<(Key, Action)>, request: Option<RequestId>) {
        let op = |(key, action)| WriteOp {
            key,
            action,
            condition: None,
            if_expiry: None,
            seen: None,
        };
        let write = Write {
            ops: ops.into_iter().map(op).collect(),
            request,
            ..Write::default()
        };
        self.turn(vec![Task::Write(
            self.database,
            write,
            Durability::Buffered,
        )]);
    }

    fn write_any(&mut self, random: &mut Rng, keys: usize) {
        let action = match random.below(8) {
            0 | 1 => Action::Delete,
            2 => Action::Touch(Lifetime::For(1_000_000 + random.below(1_000) as u64)),
            _ => {
                let len = [0, 5, 40, 512, 513, 3_000][random.below(6)];
                let byte = random.next().to_le_bytes()[0];
                Action::Put(vec![byte; len].into(), Lifetime::Forever)
            }
        };
        let at = key(&format!("/k{}", random.below(keys)));
        let id = u128::from(random.next()).to_be_bytes();
        let request = (random.below(3) == 0).then_some(RequestId(id));
        self.write(vec![(at, action)], request);
    }

    /// Merges the first blocks of another node.
    pub(super) fn pull<T>(&mut self, from: &Node<T>, count: usize) {
        let replica = self.engine.replica(&self.database).unwrap();
        let new = from.blocks.iter().take(count);
        let blocks: Vec<_> = new
            .filter(|block| !replica.covers(&block.dot()))
            .cloned()
            .collect();
        self.blocks.extend(blocks.clone());
        let database = self.database;
        let source = Source(1);
        let work = Work::Blocks {
            database,
            blocks,
            source,
        };
        self.turn(vec![work.into()]);
    }

    pub(super) fn step(&mut self, step: MirrorStep) -> Taken {
        let (task, taken) = MirrorTask::new(self.database, step);
        let outcome = self.turn(vec![Task::Mirror(task)]);
        assert!(
            matches!(outcome.replies[..], [Reply::Done(Ok(()))]),
            "{outcome:?}"
        );
        taken.get().unwrap().clone()
    }

    pub(super) fn start(&mut self, goal: Goal) {
        self.step(MirrorStep::Start {
            goal,
            witness: None,
            sender: bytes::Bytes::new(),
            keys: 0,
            is_fresh: false,
        });
    }

    fn assert_is(&self, reference: &Reference) {
        let view = self.engine.store().view(&self.database).unwrap();
        let mut rows = BTreeMap::new();
        for found in view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows) {
            let (key, row) = found.unwrap();
            let mut siblings = row.into_siblings();
            for sibling in siblings.iter_mut().filter(|it| it.value.is_none()) {
                sibling.value = view.value(&key, &sibling.dot).unwrap();
            }
            rows.insert(key, siblings);
        }
        let state = view.state().unwrap();
        assert_eq!(rows, reference.rows);
        assert_eq!(
            (state.merged(), &state.heads),
            (reference.vv.clone(), &reference.heads)
        );
        assert_eq!(
            (state.meta.digest, state.meta.keys),
            (reference.digest, rows.len() as u64)
        );
        assert_eq!(state.meta.requests, view.requests(None).count() as u64);
        assert_eq!(view.staged().unwrap(), None);
        let everything = Bytes::new()..Bytes::from_static(&[u8::MAX]);
        assert_eq!(view.mirror_records(everything).count(), 0);
    }
}

/// A value, or a piece of one, that has crossed a [`Link`].
pub(super) struct CrossedValue {
    key: Key,
    dot: Dot,
    len: usize,
}

/// A pass over a view, with every frame encoded and decoded.
pub(super) struct Link {
    view: MemoryStore,
    pass: Pass,
    pub(super) bytes: usize,
    pub(super) values: Vec<CrossedValue>,
}

impl Link {
    pub(super) fn to(sender: &Node<MemoryStore>) -> Self {
        Self {
            view: sender.engine.store().clone(),
            pass: Pass::default(),
            bytes: 0,
            values: Vec::new(),
        }
    }

    fn carry(&mut self, database: DatabaseId, frame: CatchUpFrame) {
        let frame = AnyFrame::CatchUp(database, frame);
        let bytes = frame.encode();
        self.bytes += bytes.len();
        assert_eq!(AnyFrame::decode(bytes), Ok(frame));
    }

    /// One survey and one exchange. Returns whether the pass is complete.
    pub(super) fn advance<S: Store>(
        &mut self,
        node: &mut Node<S>,
        goal: Goal,
        budget: usize,
    ) -> bool {
        let database = node.database;
        if let Some(splits) = self.pass.next_survey() {
            let view = node.engine.store().view(&database).unwrap();
            let (parts, rest) = survey(&view, goal, &splits).unwrap();
            self.pass.surveyed(parts, rest);
        }
        if let Some(request) = self.pass.next_request(budget) {
            let view = self.view.view(&database).unwrap();
            let frames = respond(&view, &view.state().unwrap(), &request, budget, budget).unwrap();
            let id = SnapshotId { boot: 1, view: 1 };
            self.carry(database, CatchUpFrame::Ask(1, id, budget, request));
            for frame in frames {
                self.carry(database, CatchUpFrame::Data(1, frame.clone(), false));
                let received = self.pass.receive(frame).unwrap();
                for part in &received {
                    self.note(part);
                }
                let taken = node.step(MirrorStep::Take(received));
                assert_eq!(taken.invalid, None);
                self.pass.want(taken.wanted);
            }
        }
        self.pass.is_done()
    }

    fn note(&mut self, received: &Received) {
        match received {
            Received::Piece(it, piece) => {
                self.values.push(CrossedValue {
                    key: it.key.clone(),
                    dot: it.dot,
                    len: piece.len(),
                });
            }
            Received::Listed(.., entries) => {
                for entry in entries {
                    if let Entry::Sibling(key, it, _) = entry
                        && let Some(value) = it.value.as_ref().filter(|it| !it.is_empty())
                    {
                        self.values.push(CrossedValue {
                            key: key.clone(),
                            dot: it.dot,
                            len: value.len(),
                        });
                    }
                }
            }
        }
    }

    /// Applies the mirror, and calls `meanwhile` between the engine's turns.
    pub(super) fn finish<S: Store>(
        &self,
        node: &mut Node<S>,
        in_place_bytes: u64,
        mut meanwhile: impl FnMut(&mut Node<S>),
    ) -> SnapshotOutcome {
        let database = node.database;
        let id = SnapshotId { boot: 1, view: 1 };
        let head = snapshot_head(id, &self.view.view(&database).unwrap().state().unwrap());
        node.step(MirrorStep::Finish(head, in_place_bytes));
        loop {
            meanwhile(node);
            let mut outcome = if node.engine.is_built(&database) {
                node.with_env(|engine, env| engine.switch_to_built(database, env))
            } else {
                node.turn(Vec::new())
            };
            if let Some((_, outcome)) = outcome.snapshots.pop() {
                return outcome;
            }
        }
    }
}

/// Runs one seed with this empty store at the receiver, and returns the store.
pub(super) fn check<S: Store>(store: S, database: DatabaseId, seed: u64) -> S {
    let random = &mut Rng(seed);
    let keys = [3, 30, 150][random.below(3)];
    let goals = [
        Goal::Join,
        Goal::Join,
        Goal::Rebase,
        Goal::Repair(Purpose::ReplaceAndLose),
    ];
    let goal = goals[random.below(4)];
    let mut senders = [1, 2].map(|it| Node::in_memory(database, it));
    let mut node = Node::new(store, database, 3);
    node.engine.set_join_rows(1 + random.below(40));
    let act = |node: &mut Node<S>, senders: &mut [Node<MemoryStore>; 2], random: &mut Rng| {
        let [a, b] = senders;
        match random.below(24) {
            0 => a.pull(b, usize::MAX),
            1 => b.pull(a, usize::MAX),
            2 => a.pull(node, random.below(node.blocks.len() + 1)),
            3 => node.pull(b, random.below(b.blocks.len() + 1)),
            4..9 => node.write_any(random, keys),
            9..16 => a.write_any(random, keys),
            _ => b.write_any(random, keys),
        }
    };
    for _ in 0..random.below(3 * keys) {
        act(&mut node, &mut senders, random);
    }
    let mut crossed = BTreeMap::<_, usize>::new();
    let (link, theirs) = loop {
        let sender = &senders[random.below(2)];
        let mut link = Link::to(sender);
        let theirs = sender.blocks.clone();
        node.start(goal);
        let mut is_complete = false;
        for _ in 0..[2, 10, 10_000][random.below(3)] {
            act(&mut node, &mut senders, random);
            let merged = node.engine.replica(&database).unwrap().vv();
            is_complete = link.advance(&mut node, goal, 200 << random.below(6));
            for CrossedValue { key, dot, len } in link.values.drain(..) {
                let view = link.view.view(&database).unwrap();
                let row = view.row(&key).unwrap();
                let whole = row.siblings().iter().find(|it| it.dot == dot).unwrap().len as usize;
                let is_in = |node: &Node<MemoryStore>| {
                    let row = node
                        .engine
                        .store()
                        .view(&database)
                        .unwrap()
                        .row(&key)
                        .unwrap();
                    row.dots().any(|it| it == dot)
                };
                // A pass with a sender that lacks the value drops it.
                if !merged.covers(&dot) && senders.iter().all(is_in) {
                    let sum = crossed.entry((key, dot)).or_default();
                    *sum += len;
                    assert!(
                        *sum <= whole,
                        "seed {seed}: the value {dot} has crossed twice"
                    );
                }
            }
            if is_complete {
                break;
            }
        }
        if is_complete {
            break (link, theirs);
        }
        if random.below(2) == 0 {
            node.step(MirrorStep::Stop);
            act(&mut node, &mut senders, random);
        }
    };
    let in_place_bytes = [0, u64::MAX][random.below(2)];
    let outcome = link.finish(&mut node, in_place_bytes, |node| {
        node.write_any(random, keys);
    });
    assert_eq!(outcome, SnapshotOutcome::Joined, "seed {seed}");
    let ours = node.blocks.iter().filter(|_| goal == Goal::Join);
    node.assert_is(&Reference::fold(ours.chain(&theirs)));
    let view = node.engine.store().view(&database).unwrap();
    let sent = link.view.view(&database).unwrap();
    for found in sent.requests(None) {
        let (request, record) = found.unwrap();
        assert_eq!(view.request(&request).unwrap(), Some(record), "seed {seed}");
    }
    drop(view);
    node.engine.into_store()
}
