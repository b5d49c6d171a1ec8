//! The model: replicas rebase under changing grants, while any node may take originals and reissues from any other. In the end each
//! value must exist once, unless a client has replaced it or a rebase has exported it.

#![cfg(test)]

#[path = "rebase/add_only.rs"]
mod add_only;
#[path = "rebase/eviction.rs"]
mod eviction;
#[path = "rebase/in_place.rs"]
mod in_place;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use crdt::ballots::Ballots;
use crdt::internal::LastPiece;
use crdt::internal::{Action, ListedOriginal, Manifest, Origin, QueuedWrite, Write, WriteOp};
use crdt::snapshot::{Purpose, SnapshotJoin, read_piece, snapshot_head};
use crdt::testing::{FakeSigner, MemoryStore};
use crdt::{
    Author, Block, Change, Cursor, DatabaseId, Dot, Draft, Durability, Effect, Env, Expiry, Input,
    KeyRange, OpOutcome, Order, PendingLimits, Prefix, Projection, Replica, RequestId, SnapshotId,
    SnapshotWrite, Source, Step, Store as _, Token, Touch, Turn, View, WallTime,
};
use kvdb_proto::internal::{
    HeldDeletes, ImagePlan, ManifestQuota, Rebase, Scope, Update, decode_excluded, encode_excluded,
    obstacles, prepare_image,
};
use kvdb_proto::{ExcludedWrite, PeerId};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

static DB: LazyLock<DatabaseId> = LazyLock::new(|| DatabaseId::of(&"shop".parse().unwrap(), 0));
const HOLDERS: u8 = 2;

fn site() -> BTreeSet<[u8; 32]> {
    (HOLDERS..5).map(|it| [it; 32]).collect()
}

/// A prefix that starts with `+` is add-only.
fn scope(prefixes: &str) -> Scope {
    let all = prefixes.split(' ');
    let parse = |prefix| Prefix::parse(prefix).unwrap();
    let writable = all.clone().filter(|it| !it.starts_with('+'));
    let add_only = all.filter_map(|it| it.strip_prefix('+'));
    Scope::new(b"shop", writable.map(parse).collect()).adding(add_only.map(parse).collect())
}

#[expect(clippy::unnecessary_wraps, reason = "every caller needs an option")]
fn request(number: u64) -> Option<RequestId> {
    Some(scope("/").request(RequestId(u128::from(number).to_be_bytes()), &[]))
}

fn put(value: &str) -> Action {
    Action::Put(value.to_owned().into(), Expiry::at_unix_ms(5_000).into())
}

fn touch(ms: u64) -> Action {
    Action::Touch(Expiry::at_unix_ms(ms).into())
}

struct Node {
    number: u8,
    store: MemoryStore,
    replica: Replica,
    random: StdRng,
    now: WallTime,
    held: HeldDeletes,
    rebases_in_place: bool,
    records: RefCell<BTreeMap<Vec<u8>, Bytes>>,
}

/// Two holders and three replicas.
fn nodes(seed: u64) -> [Node; 5] {
    [0, 1, 2, 3, 4].map(|number| {
        let mut store = MemoryStore::with_values_apart_above(8);
        store.create(*DB);
        let random = StdRng::seed_from_u64(seed * 5 + u64::from(number));
        Node {
            number,
            replica: Node::open(number, &store),
            store,
            random,
            now: WallTime(1_000),
            held: HeldDeletes::default(),
            rebases_in_place: seed % 3 == 2,
            records: RefCell::default(),
        }
    })
}

impl Node {
    fn open(number: u8, store: &MemoryStore) -> Replica {
        let state = store.view(&DB).unwrap().state().unwrap();
        let mut replica = Replica::resume(*DB, state, PendingLimits::default());
        replica.remove_all_duplicates(number < HOLDERS);
        replica.set_site(Some(site().into()));
        replica
    }

    fn view(&self) -> impl View {
        self.store.view(&DB).unwrap()
    }

    fn commit(&mut self, step: Step) -> Vec<Effect> {
        Step::commit_all(vec![step], &mut self.store, Durability::Sync)
            .unwrap()
            .remove(0)
            .effects
    }

    fn turn<T>(
        &mut self,
        run: impl FnOnce(
            &mut Replica,
            &mut Env<'_>,
            &<MemoryStore as crdt::Store>::View<'_>,
            &mut Turn,
        ) -> T,
    ) -> (T, Vec<Effect>) {
        let mut turn = self.replica.begin();
        let env = &mut Env {
            now: self.now,
            signer: &FakeSigner([self.number; 32]),
            random: &mut || self.random.random(),
        };
        let result = run(
            &mut self.replica,
            env,
            &self.store.view(&DB).unwrap(),
            &mut turn,
        );
        let step = self.replica.finish(turn);
        (result, self.commit(step))
    }

    fn handle(&mut self, input: Input) {
        self.turn(|replica, env, view, turn| replica.handle(input, env, view, turn).unwrap());
    }

    fn deliver(&mut self, blocks: Vec<Block>) {
        self.handle(Input::Blocks {
            blocks,
            source: Source(1),
        });
    }

    fn compact(&mut self) {
        self.handle(Input::Truncate {
            token: Token(0),
            through: u64::MAX,
            limit: usize::MAX,
        });
    }

    fn batch(&mut self, request: Option<RequestId>, ops: Vec<WriteOp>) -> OpOutcome {
        let writes = vec![QueuedWrite {
            token: Token(0),
            write: Write {
                request,
                ops,
                origin: Origin::Edge,
                ..Write::default()
            },
        }];
        let ((), effects) = self.turn(|replica, env, view, turn| {
            replica.handle_writes(writes, env, view, turn).unwrap();
        });
        let outcome = |effect| match effect {
            Effect::Written { mut outcome, .. } => outcome.ops.pop(),
            _ => None,
        };
        effects.into_iter().find_map(outcome).unwrap()
    }

    fn attempt(&mut self, request: Option<RequestId>, key: &str, action: Action) -> OpOutcome {
        self.batch(request, vec![WriteOp::new(key.parse().unwrap(), action)])
    }

    fn write(&mut self, key: &str, action: Action) {
        self.attempt(None, key, action);
    }

    fn blocks(&self) -> Vec<Block> {
        let view = self.view();
        view.log(0)
            .filter_map(|entry| view.block(&entry.unwrap().dot).unwrap())
            .map(|stored| Block::from_store(stored.bytes).unwrap())
            .collect()
    }

    /// Takes the next blocks; `false` if that needs a snapshot.
    fn fetch(&mut self, from: &Self, limit: usize) -> bool {
        let is_possible = self.replica.vv().dominates(from.replica.floors());
        let missing = from
            .blocks()
            .into_iter()
            .filter(|block| is_possible && !self.replica.covers(&block.dot()));
        self.deliver(missing.take(limit).collect());
        is_possible
    }

    fn pull(&mut self, from: &Self) {
        if !self.fetch(from, usize::MAX) {
            self.join(from, Purpose::Join, |_| {});
        }
    }

    fn join(&mut self, from: &Self, purpose: Purpose, mut meanwhile: impl FnMut(&mut Self)) {
        let view = from.view();
        let state = from.view().state().unwrap();
        let head = purpose.wrap(snapshot_head(SnapshotId { boot: 1, view: 1 }, &state).encode());
        let mut writes = vec![SnapshotWrite::Begin { head: head.clone() }];
        let mut at = Some(Cursor::START);
        while let Some(cursor) = at {
            let piece = read_piece(&view, &state, &cursor, 1_024).unwrap();
            let next = piece.next.as_ref().map_or(Bytes::new(), Cursor::encode);
            writes.push(SnapshotWrite::Chunk {
                index: writes.len() as u64 - 1,
                next,
                bytes: piece.bytes,
            });
            at = piece.next;
        }
        let mut step = self.replica.stage(writes, Vec::new());
        let mut join = SnapshotJoin::new(*DB, head, self.replica.meta().revision).unwrap();
        loop {
            self.commit(step);
            meanwhile(self);
            let before = self.replica.vv();
            let piece = join
                .piece(&self.view(), &before, self.replica.meta().revision)
                .unwrap();
            let Some(joined) = piece.joined else {
                step = self.replica.stage(piece.writes, piece.requests);
                continue;
            };
            let env = &mut Env {
                now: self.now,
                signer: &FakeSigner([self.number; 32]),
                random: &mut || self.random.random(),
            };
            let view = self.store.view(&DB).unwrap();
            let steps = self
                .replica
                .switch_steps(
                    LastPiece {
                        join,
                        joined,
                        writes: piece.writes,
                    },
                    false,
                    env,
                    &view,
                )
                .unwrap();
            Step::commit_all(steps.into(), &mut self.store, Durability::Sync).unwrap();
            // A crash may follow at once.
            if purpose.replaces() || self.random.random() {
                self.replica = Self::open(self.number, &self.store);
            }
            return;
        }
    }

    /// Returns the excluded writes.
    fn rebase(&mut self, holder: &Self, prefixes: &str) -> Vec<ExcludedWrite> {
        if self.rebases_in_place {
            return self.rebase_and_refill(holder, prefixes);
        }
        let plan = ImagePlan {
            database: *DB,
            scope: scope(prefixes),
            site: site(),
            me: [self.number; 32],
            fleet: holder.replica.vv(),
        };
        let image = std::mem::take(&mut self.records);
        let mut excluded = Vec::new();
        let mut is_saved = false;
        self.join(holder, Purpose::ReplaceAndLose, |node| {
            if !std::mem::replace(&mut is_saved, true) {
                let revision = prepare_image(&image, *DB, &node.view(), u64::MAX).unwrap();
                let mut update = Update::new(&image, *DB);
                plan.complete(&mut update, &node.view(), revision).unwrap();
                update.flush().unwrap();
            }
        });
        for pass in 0.. {
            assert!(pass < 1_000, "the rebase does not end");
            let bytes = self.random.random_range(0..16_000);
            let (mut blocks, _) = self.turn(|_, env, view, _| {
                Rebase::new(&image, &DB, view)
                    .unwrap()
                    .next_blocks(bytes, env)
                    .unwrap()
            });
            if blocks.is_empty() {
                break;
            }
            assert!(blocks.iter().all(|it| plan.scope.permits(it)));
            // A crash loses the rest.
            blocks.truncate(self.random.random_range(1..=3 * blocks.len()));
            self.deliver(blocks);
        }
        let report =
            &mut |write| decode_excluded(encode_excluded(&write)).map(|it| excluded.push(it));
        Rebase::new(&image, &DB, &self.view())
            .unwrap()
            .excluded(report)
            .unwrap();
        assert!(!excluded.iter().any(|it| plan.scope.covers(&it.key)));
        let discarded = Rebase::new(&image, &DB, &self.view()).unwrap().discarded();
        self.held.add(discarded.unwrap());
        self.held = HeldDeletes::read(self.held.records().map(Ok)).unwrap();
        excluded
    }

    /// Returns the excluded deletes.
    fn release_deletes(&mut self, prefixes: &str) -> Vec<ExcludedWrite> {
        let mut held = std::mem::take(&mut self.held);
        let scope = scope(prefixes);
        let ((blocks, excluded), _) =
            self.turn(|_, env, view, _| held.search(*DB, Some(&scope), view, env).unwrap());
        assert!(blocks.iter().all(|it| scope.permits(it)));
        self.held = held;
        self.deliver(blocks);
        excluded
    }

    /// The values of the keys that start with a text, sorted.
    fn entries(&self, start: &str) -> Vec<(String, Touch)> {
        let view = self.view();
        let mut all = Vec::new();
        let rows = view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows);
        for (key, row) in rows
            .map(Result::unwrap)
            .filter(|(key, _)| key.as_str().starts_with(start))
        {
            for sibling in row.siblings() {
                let value = sibling
                    .value
                    .clone()
                    .or_else(|| view.value(&key, &sibling.dot).unwrap());
                let value = String::from_utf8(value.unwrap().into());
                all.push((
                    value.unwrap(),
                    Touch {
                        generation: row.generation(&sibling.dot),
                        expiry: sibling.expiry,
                    },
                ));
            }
        }
        all.sort_by_key(|(value, _)| value.clone());
        all
    }

    fn values(&self) -> Vec<String> {
        self.entries("/")
            .into_iter()
            .map(|(value, _)| value)
            .collect()
    }
}

/// What the clients have done. Each value starts with its key.
#[derive(Default)]
struct Model {
    alive: BTreeSet<String>,
    touches: BTreeMap<String, Touch>,
}

impl Model {
    fn write(&mut self, node: &mut Node, step: u64, random: &mut StdRng) {
        let mut ops = Vec::new();
        let mut touched = Vec::new();
        for keys in [["/in/all/a", "/out/a"], ["/in/all/b", "/in/some/a"]] {
            let key = *keys.choose(random).unwrap();
            let value = format!("{key} {step}");
            let kind = random.random_range(0..6);
            let mut op = WriteOp::new(key.parse().unwrap(), put(&value));
            match kind {
                0 => op.action = touch(random.random_range(4_000..9_000)),
                1 | 2 => op.seen = Some(Vec::new()),
                3 => op.action = Action::Delete,
                _ => {}
            }
            for (seen, _) in node.entries(key).iter().filter(|_| kind > 2) {
                self.alive.remove(seen);
            }
            self.alive.extend(op.action.value().map(|_| value));
            touched.extend((kind == 0).then_some(key));
            ops.push(op);
        }
        node.batch(request(step).filter(|_| random.random()), ops);
        for key in touched {
            self.touched(node, key);
        }
    }

    fn touched(&mut self, node: &Node, key: &str) {
        for (value, touch) in node.entries(key) {
            if self.touches.get(&value).is_none_or(|it| touch.beats(*it)) {
                self.touches.insert(value, touch);
            }
        }
    }
}

fn converge(nodes: &mut [Node]) {
    for round in 0.. {
        assert!(round < 10, "the corrections do not end");
        let (first, others) = nodes.split_first_mut().unwrap();
        if others
            .iter()
            .all(|node| node.replica.vv() == first.replica.vv())
        {
            return assert!(
                others
                    .iter()
                    .all(|node| node.entries("/") == first.entries("/")
                        && node.replica.meta().digest == first.replica.meta().digest)
            );
        }
        for other in others {
            other.pull(first);
            first.pull(other);
        }
    }
}

/// As under a prefix grant: a replica that cannot send blocks rebases.
fn deliver_or_rebase(nodes: &mut [Node; 5]) {
    let [a, b, tills @ ..] = nodes;
    a.pull(b);
    for till in tills {
        if !a.fetch(till, usize::MAX) {
            till.rebase(a, "/in /out");
        }
    }
}

fn check_history(seed: u64) {
    let random = &mut StdRng::seed_from_u64(!seed);
    let mut nodes = nodes(seed);
    let mut model = Model::default();
    let mut exported = BTreeSet::new();
    let mut retried = Vec::new();
    // In these histories, only a rebase takes a snapshot, and only replicas compact.
    let mut reported = BTreeSet::new();
    let keeps_history = seed % 4 == 3;
    let mut shown = [(); 5].map(|()| BTreeSet::new());
    for step in 0..random.random_range(10..90) {
        let chosen = [(); 3].map(|()| random.random_range(0..5));
        let Ok([node, other, third]) = nodes.get_disjoint_mut(chosen) else {
            continue;
        };
        let before = node.values();
        let is_holder = node.number < HOLDERS;
        node.now = WallTime(1_000 + 2 * step);
        // Every other history has many requests that fail over.
        match random.random_range(0..16 + seed % 2 * 8) {
            0..4 => model.write(node, step, random),
            4..9 if !is_holder && other.number < HOLDERS => {
                let grant = ["/in", "/in/all", "/in/all /out"].choose(random).unwrap();
                for write in node.rebase(other, grant) {
                    reported.insert(write.key.as_str().to_owned());
                    exported.extend(write.value);
                }
            }
            9 if !keeps_history => node.join(other, Purpose::Join, |it| _ = it.fetch(third, 2)),
            10 if random.random() && !(keeps_history && is_holder) => node.compact(),
            10 => node.replica = Node::open(node.number, &node.store),
            11 | 16.. if !is_holder && other.number >= HOLDERS => {
                let keys: BTreeSet<_> = (0..2)
                    .map(|_| ["/in/all", "/in/some", "/out"].choose(random).unwrap())
                    .map(|prefix| format!("{prefix}/retried/{step}"))
                    .collect();
                let op = |key: &String| WriteOp::new(key.parse().unwrap(), put(key));
                other.now = WallTime(node.now.0 + 1);
                node.batch(request(step), keys.iter().map(op).collect());
                other.batch(request(step), keys.iter().map(op).collect());
                retried.extend(keys);
            }
            12 | 13 => _ = node.fetch(other, random.random_range(1..4)),
            _ if keeps_history => _ = node.fetch(other, usize::MAX),
            _ => {
                node.pull(other);
                node.release_deletes("/");
            }
        }
        let mut values = node.values();
        values.retain(|value| is_holder && !retried.contains(value));
        assert!(
            values.is_sorted_by(|a, b| a < b),
            "seed {seed}: a duplicate in {values:?}"
        );
        for value in values.into_iter().filter(|it| !before.contains(it)) {
            assert!(
                shown[chosen[0]].insert(value),
                "seed {seed}: a value has returned"
            );
        }
    }
    if keeps_history {
        deliver_or_rebase(&mut nodes);
    }
    converge(&mut nodes);
    for node in &mut nodes {
        node.release_deletes("/");
    }
    converge(&mut nodes);
    for value in nodes[0].values().iter().filter(|it| !retried.contains(it)) {
        assert!(
            model.alive.contains(value) || reported.iter().any(|key| value.starts_with(key)),
            "seed {seed}: {value} was replaced, and no export says so"
        );
    }
    for (value, touch) in nodes[0]
        .entries("/in/all")
        .iter()
        .filter(|(value, _)| !retried.contains(value))
    {
        assert!(
            model.alive.contains(value),
            "seed {seed}: {value} was replaced"
        );
        assert!(
            model.touches.get(value).is_none_or(|it| it == touch),
            "seed {seed}: {value} has lost a touch"
        );
    }
    let values = nodes[0].values();
    for value in model.alive.iter().chain(&retried) {
        let count = values.iter().filter(|it| *it == value).count();
        let is_excused = match count {
            0 => exported.contains(value.as_bytes()),
            // Finding the second attempt of a request needs a log with both. A replica without one cannot tell whether another
            // rebase left an attempt out as surplus or as excluded, and keeps the value.
            _ => retried.contains(value) && (!keeps_history || reported.contains(value)),
        };
        assert!(
            count == 1 || is_excused,
            "seed {seed}: {value} exists {count} times"
        );
    }
}

#[test]
fn each_value_counts_once_wherever_its_original_and_its_reissues_arrive() {
    (0..std::env::var("SEEDS").map_or(500, |count| count.parse().unwrap())).for_each(check_history);
}

#[test]
fn deletes_hold_when_one_holder_takes_the_originals_and_another_the_reissues() {
    for is_compacted in [false, true] {
        let [mut a, mut b, mut till, ..] = nodes(0);
        for key in ["/in/a", "/in/b", "/in/kept"] {
            till.write(key, put(key));
        }
        a.pull(&till);
        till.rebase(&b, "/in");
        b.pull(&till);
        a.write("/in/a", Action::Delete);
        b.write("/in/b", Action::Delete);
        if is_compacted {
            b.compact();
        }
        a.pull(&b);
        assert_eq!(a.values(), ["/in/kept"]);
    }
}

#[test]
fn holder_removes_an_original_that_the_rebase_has_left_out() {
    for request in [None, request(1)] {
        let [mut a, b, mut till, ..] = nodes(0);
        till.attempt(request, "/in/a", put("deleted"));
        till.write("/out/a", put("excluded"));
        a.pull(&till);
        till.write("/in/a", Action::Delete);
        till.rebase(&b, "/in");
        a.pull(&till);
        assert_eq!(a.values(), ["excluded"]);
    }
}

#[test]
fn retry_after_a_rebase_changes_nothing() {
    for is_compacted in [false, true] {
        let [mut holder, _, mut till, mut other, _] = nodes(0);
        let attempts = [(1, put("old")), (2, Action::Delete), (3, put("new"))];
        for (number, action) in attempts.clone() {
            till.attempt(request(number), "/in/a", action);
        }
        other.pull(&till);
        if is_compacted {
            till.compact();
        }
        till.rebase(&holder, "/in");
        holder.pull(&till);
        other.rebase(&holder, "/in");
        for (number, action) in attempts {
            assert_eq!(
                other.attempt(request(number), "/in/a", action),
                OpOutcome::Repeated
            );
        }
        assert_eq!(other.values(), ["new"]);
    }
}

#[test]
fn request_that_failed_over_counts_once_after_both_replicas_have_rebased() {
    for first in 0..2 {
        let [mut holder, _, mut tills @ .., _] = nodes(0);
        tills[1].now.0 += 1;
        for till in &mut tills {
            till.attempt(request(1), "/in/a", put("kept"));
            till.attempt(request(2), "/in/b", put("deleted"));
        }
        tills[1].write("/in/b", Action::Delete);
        for at in [first, 1 - first] {
            tills[at].rebase(&holder, "/in");
            holder.pull(&tills[at]);
        }
        assert_eq!(holder.values(), ["kept"]);
    }
}

#[test]
fn reissued_update_inherits_a_touch_unless_a_put_came_between() {
    let [mut holder, _, mut till, ..] = nodes(0);
    for (key, between) in [("/in/a", Action::Update("x".into())), ("/in/b", put("x"))] {
        holder.write(key, put("first"));
        till.pull(&holder);
        till.write(key, between);
        till.write(key, Action::Update(key.into()));
    }
    till.rebase(&holder, "/in");
    holder.write("/in/a", touch(9_000));
    holder.write("/in/b", touch(9_000));
    holder.pull(&till);
    let expiries: Vec<_> = holder
        .entries("/")
        .iter()
        .map(|(_, touch)| touch.expiry)
        .collect();
    assert_eq!(expiries, [9_000, 5_000].map(Expiry::at_unix_ms));
}

#[test]
fn excluded_or_compacted_block_is_an_obstacle_once_the_rest_is_sent() {
    let [mut holder, _, mut till, ..] = nodes(0);
    let count = |till: &Node, holder: &Node| {
        obstacles(
            &till.view(),
            &till.replica.vv(),
            &holder.replica.vv(),
            &scope("/in"),
        )
        .unwrap()
        .len()
    };
    holder.write("/out/price", put("3"));
    till.pull(&holder);
    till.write("/in/1", put("a"));
    till.write("/out/price", Action::Delete);
    assert_eq!(count(&till, &holder), 0);
    holder.fetch(&till, 1);
    assert_eq!(count(&till, &holder), 1);
    let excluded = till.rebase(&holder, "/in");
    assert!(
        excluded
            .iter()
            .map(|write| (write.key.as_str(), &write.value))
            .eq([("/out/price", &None)])
    );
    till.write("/in/2", put("b"));
    assert_eq!(count(&till, &holder), 0);
    till.compact();
    assert_eq!(count(&till, &holder), 1);
}

#[test]
fn block_may_record_only_its_own_sites_requests() {
    let [.., mut till] = nodes(0);
    let id = RequestId([5; 16]);
    let own = scope("/in");
    let other = Scope::new(b"other", BTreeSet::new());
    let permitted = [id, other.request(id, &[]), own.request(id, &[])].map(|request| {
        till.attempt(Some(request), "/in/a", put(""));
        own.permits(till.blocks().last().unwrap())
    });
    assert_eq!(permitted, [false, false, true]);
}

fn manifest_of(originals: &[ListedOriginal]) -> Block {
    let draft = Draft {
        database: *DB,
        author: Author {
            public_key: [9; 32],
            nonce: 1,
        },
        seq: 1,
        stamp: Manifest::STAMP,
        parents: Vec::new(),
        ops: vec![Manifest::op(&scope("/in").prefixes, originals)],
        answers: Vec::new(),
    };
    Block::seal(draft, &FakeSigner([9; 32])).unwrap()
}

#[test]
fn manifest_affects_neither_other_keys_nor_later_writes() {
    let [mut holder, ..] = nodes(0);
    holder.write("/out/a", put("outside"));
    let replica = holder.blocks()[0].dot().replica;
    let originals: Vec<_> = (1..9)
        .map(|seq| ListedOriginal {
            dot: Dot { replica, seq },
            is_carried: false,
        })
        .collect();
    let forged = manifest_of(&originals);
    assert_eq!(
        ["/in", "/in/a", "/i"].map(|prefix| scope(prefix).permits(&forged)),
        [true, false, false]
    );
    holder.deliver(vec![forged]);
    holder.write("/in/a", put("later"));
    assert_eq!(holder.values(), ["later", "outside"]);
}

#[test]
fn manifest_ends_a_term_and_outlives_the_next() {
    let [mut holder, _, mut till, mut other, _] = nodes(0);
    let promise = |node: &mut Node| {
        let ((term, block), _) =
            node.turn(|_, env, view, _| Ballots::read(*DB, view).unwrap().promise(0, env).unwrap());
        node.deliver(vec![block]);
        term
    };
    let delete = crdt::LocalOp::new("/in/a".parse().unwrap(), Change::Tombstone);
    let writes = [crdt::LocalWrite {
        token: Token(0),
        request: None,
        ops: vec![delete],
    }];
    let propose = |node: &mut Node, term| {
        node.turn(|_, env, view, _| {
            Ballots::read(*DB, view)
                .unwrap()
                .propose(&term, &writes, env, view)
                .unwrap()
        })
        .0
    };
    let term = promise(&mut holder);
    till.write("/in/a", put("deleted"));
    till.write("/in/b", put("kept"));
    other.pull(&till);
    till.rebase(&holder, "/in");
    holder.pull(&till);
    assert!(propose(&mut holder, term).is_none());
    let term = promise(&mut holder);
    let proposal = propose(&mut holder, term).unwrap();
    holder.deliver(proposal.blocks);
    let (_, chosen) = Ballots::read(*DB, &holder.view())
        .unwrap()
        .unfinished()
        .unwrap();
    holder.deliver(chosen);
    assert_eq!(
        Ballots::read(*DB, &holder.view()).unwrap().unsettled(),
        None
    );
    holder.replica = Node::open(0, &holder.store);
    holder.pull(&other);
    assert_eq!(holder.values(), ["kept"]);
}

#[test]
fn value_that_an_earlier_rebase_left_out_under_another_grant_is_reissued() {
    let [mut holder, _, mut a, mut b, _] = nodes(0);
    b.write("/in/a/1", put("a"));
    b.write("/in/b/1", put("b"));
    a.pull(&b);
    assert_eq!(a.rebase(&holder, "/in/a").len(), 1);
    holder.pull(&a);
    assert_eq!(b.rebase(&holder, "/in"), []);
    holder.pull(&b);
    assert_eq!(holder.values(), ["a", "b"]);
}

#[test]
fn restored_fleet_gets_the_delete_of_a_members_value_and_no_export_of_a_returned_one() {
    let [mut lost, mut restored, mut tills @ ..] = nodes(0);
    lost.write("/out/a", put("returned"));
    lost.write("/in/a", put("deleted"));
    for till in &mut tills {
        till.pull(&lost);
    }
    tills[2].write("/in/a", Action::Delete);
    for (till, (grant, excluded)) in tills.iter_mut().zip([("/out", 1), ("/in", 0), ("/in", 0)]) {
        assert_eq!(till.rebase(&restored, grant).len(), excluded);
        restored.pull(till);
    }
    assert_eq!(restored.values(), ["returned"]);
}

#[test]
fn late_attempt_inherits_what_happened_to_the_reissued_one() {
    for (syncs, rebases) in [(false, false), (false, true), (true, false), (true, true)] {
        let [mut holder, _, mut a, mut b, _] = nodes(0);
        b.now = WallTime(1_001);
        holder.now = WallTime(1_002);
        let changes = [
            ("/in/a", Action::Delete),
            ("/in/b", put("new")),
            ("/in/c", touch(9_000)),
        ];
        for (number, (key, _)) in (0..).zip(&changes) {
            a.attempt(request(number), key, put(key));
            b.attempt(request(number), key, put(key));
        }
        a.rebase(&holder, "/in");
        holder.pull(&a);
        for (key, action) in changes {
            holder.write(key, action);
        }
        if syncs {
            b.pull(&holder);
        }
        if rebases {
            b.rebase(&holder, "/in");
        }
        holder.pull(&b);
        assert_eq!(holder.values(), ["/in/c", "new"]);
        assert_eq!(
            holder.entries("/in/c")[0].1.expiry,
            Expiry::at_unix_ms(9_000)
        );
    }
}

#[test]
fn excluded_request_applies_when_it_is_retried_under_a_wider_grant() {
    let [mut holder, _, mut till, ..] = nodes(0);
    till.attempt(request(1), "/out/a", put("v"));
    till.compact();
    till.rebase(&holder, "/in");
    till.attempt(request(1), "/out/a", put("v"));
    holder.pull(&till);
    assert_eq!(holder.values(), ["v"]);
}

#[test]
fn quota_limits_only_the_manifests_of_one_replica() {
    let [holder, _, mut till, ..] = nodes(0);
    till.write("/in/a", put("v"));
    till.rebase(&holder, "/in");
    let blocks = till.blocks();
    let mut quota = ManifestQuota::default();
    let [greedy, other] = [1, 2].map(|number| PeerId::from_bytes(&[0, 1, number]).unwrap());
    for (now, admitted) in [(Duration::ZERO, 256), (Duration::from_secs(3_600), 6)] {
        let taken = (0..300).filter(|_| quota.admit(greedy, &blocks[0], now));
        assert_eq!(taken.count(), admitted);
    }
    assert!(quota.admit(greedy, blocks.last().unwrap(), Duration::ZERO));
    assert!(quota.admit(other, &blocks[0], Duration::ZERO));
}

#[test]
fn quota_admits_a_long_rebase_whose_live_and_dead_originals_alternate() {
    let [holder, _, mut till, ..] = nodes(0);
    till.write("/in/a", put("v"));
    till.rebase(&holder, "/in");
    let reissue = till.blocks().pop().unwrap();
    let originals = (1 << 40..).map(|seq| ListedOriginal {
        dot: Dot {
            seq,
            ..reissue.dot()
        },
        is_carried: seq % 2 == 0,
    });
    let manifest = manifest_of(&originals.take(Manifest::MAX_ORIGINALS).collect::<Vec<_>>());
    let mut quota = ManifestQuota::default();
    let peer = PeerId::from_bytes(&[0, 1, 1]).unwrap();
    for _ in 0..300 {
        assert!(quota.admit(peer, &manifest, Duration::ZERO));
        assert!((0..Manifest::MAX_ORIGINALS / 2).all(|_| quota.admit(
            peer,
            &reissue,
            Duration::ZERO
        )));
    }
}

/// The values that remain when each holder hears first from another till, with and without rebases.
fn outcomes(write: impl Fn(&mut [Node; 2])) -> BTreeSet<Vec<String>> {
    let outcome = |case: u8| {
        let mut all = nodes(case.into());
        let [a, b, tills @ .., _] = &mut all;
        tills[1].now.0 += 1;
        write(tills);
        for (at, holder) in [&mut *a, &mut *b].into_iter().enumerate() {
            if case >> at & 1 == 1 {
                tills[at].rebase(holder, "/in");
            }
            holder.pull(&tills[at]);
        }
        a.pull(&tills[1]);
        b.pull(&tills[0]);
        converge(&mut all);
        all[0].values()
    };
    (0..4).map(outcome).collect()
}

#[test]
fn one_id_on_two_keys_names_two_requests() {
    for values in outcomes(|[a, b]| {
        a.attempt(request(1), "/in/x", put("x"));
        b.attempt(request(1), "/in/y", put("y"));
    }) {
        assert_eq!(values, ["x", "y"]);
    }
}

#[test]
fn different_remains_of_one_batch_are_one_request() {
    for values in outcomes(|tills| {
        let keys = ["/in/a", "/in/b", "/in/kept"];
        for (till, deleted) in tills.iter_mut().zip(keys) {
            till.batch(
                request(1),
                keys.map(|key| WriteOp::new(key.parse().unwrap(), put(key)))
                    .into(),
            );
            till.write(deleted, Action::Delete);
        }
    }) {
        assert_eq!(values, ["/in/kept"]);
    }
}

#[test]
fn batch_counts_once_if_the_grant_excludes_part_of_it() {
    for (deleter, deleted) in [(0, 1), (1, 1), (0, 2), (1, 2)] {
        let keys = ["/in/a", "/in/b", "/out/a"];
        for mut values in outcomes(|tills| {
            for till in &mut *tills {
                let ops = keys.map(|key| WriteOp::new(key.parse().unwrap(), put(key)));
                till.batch(request(1), ops.into());
            }
            for key in &keys[..deleted] {
                tills[deleter].write(key, Action::Delete);
            }
        }) {
            values.pop_if(|it| it == "/out/a");
            assert_eq!(values, keys[deleted..2], "deleted at {deleter}");
        }
    }
}

#[test]
fn excluded_delete_applies_or_is_exported_when_its_value_arrives() {
    for case in 0..8 {
        let [rebases_twice, is_reissued, is_granted] = [1, 2, 4].map(|it| case & it > 0);
        let [mut holder, _, mut till, mut other, _] = nodes(case);
        till.write("/out/a", put("deleted"));
        till.write("/out/b", put("exported"));
        other.pull(&till);
        till.write("/out/a", Action::Delete);
        till.compact();
        if rebases_twice {
            till.rebase(&holder, "/in /out");
        }
        assert_eq!(till.rebase(&holder, "/in").len(), 1);
        let grant = if is_granted { "/out" } else { "/in" };
        assert_eq!(till.release_deletes(grant), []);
        other.write("/out/c", put("later"));
        if is_reissued {
            other.rebase(&holder, "/out");
        }
        holder.pull(&other);
        till.pull(&holder);
        let excluded = [(); 2].map(|()| till.release_deletes(grant).len());
        assert_eq!(excluded, [usize::from(!is_granted), 0]);
        holder.pull(&till);
        assert_eq!(
            holder.values(),
            ["deleted", "exported", "later"][is_granted.into()..]
        );
    }
}

#[test]
fn surplus_copy_of_a_request_stays_if_a_restore_has_lost_the_other() {
    let [mut lost, mut restored, mut till, mut carrier, mut retrier] = nodes(0);
    till.attempt(request(1), "/out/a", put("v"));
    carrier.pull(&till);
    retrier.now.0 += 1;
    retrier.attempt(request(1), "/out/a", put("v"));
    lost.pull(&retrier);
    till.pull(&lost);
    assert_eq!(till.rebase(&lost, "/in"), []);
    assert_eq!(till.rebase(&restored, "/in").len(), 1);
    restored.pull(&carrier);
    till.pull(&restored);
    till.release_deletes("/");
    assert_eq!(till.values(), ["v"]);
}

#[test]
fn export_of_a_held_delete_keeps_the_keys_other_value() {
    let [mut holder, _, mut till, mut carrier, _] = nodes(0);
    till.write("/out/a", put("deleted"));
    carrier.pull(&till);
    till.write("/out/a", Action::Delete);
    till.rebase(&holder, "/in");
    holder.write("/out/a", put("concurrent"));
    holder.pull(&carrier);
    till.pull(&holder);
    let values = till.release_deletes("/in").into_iter().map(|it| it.value);
    assert!(values.eq([Some("concurrent".into())]));
}

#[test]
fn held_delete_of_another_nodes_value_is_exported() {
    let [mut lost, mut restored, mut till, ..] = nodes(0);
    lost.write("/out/a", put("deleted"));
    till.pull(&lost);
    till.write("/out/a", Action::Delete);
    assert_eq!(till.rebase(&restored, "/in"), []);
    restored.pull(&lost);
    till.pull(&restored);
    let values = till.release_deletes("/in").into_iter().map(|it| it.value);
    assert!(values.eq([None]));
}

#[test]
fn attempts_count_once_if_a_third_replica_reissues_both() {
    let [mut holder, _, mut carrier, mut tills @ ..] = nodes(0);
    tills[1].now.0 += 1;
    for till in &mut tills {
        till.attempt(request(1), "/in/a", put("v"));
        carrier.pull(till);
    }
    carrier.rebase(&holder, "/in");
    holder.pull(&carrier);
    assert_eq!(holder.values(), ["v"]);
}

#[test]
fn attempts_count_once_if_both_are_reissued_without_history() {
    for values in outcomes(|tills| {
        for till in tills {
            till.attempt(request(1), "/in/a", put("retried"));
            till.attempt(request(till.number.into()), "/in/b", put("equal"));
            till.compact();
            till.rebase(&nodes(0)[0], "/in");
        }
    }) {
        assert_eq!(values, ["equal", "equal", "retried"]);
    }
}

#[test]
fn record_that_was_reissued_without_its_value_hides_no_attempt() {
    let [mut lost, mut restored, mut other, mut tills @ ..] = nodes(0);
    tills[1].now.0 += 1;
    for till in &mut tills {
        till.attempt(request(1), "/out/a", put("v"));
    }
    lost.pull(&tills[1]);
    other.rebase(&lost, "/in");
    other.rebase(&restored, "/in");
    for till in [&other, &tills[0], &tills[1]] {
        restored.pull(till);
    }
    assert_eq!(restored.values(), ["v"]);
}

#[test]
fn seen_dot_still_names_its_value_after_a_rebase() {
    for (seed, at_holder) in [(0, false), (0, true), (2, false)] {
        let [mut holder, _, mut till, ..] = nodes(seed);
        let ops = [("/in/a", Action::Delete), ("/in/b", put("new"))].map(|(key, action)| {
            till.write(key, put("old"));
            WriteOp {
                seen: Some(vec![till.blocks().pop().unwrap().dot()]),
                ..WriteOp::new(key.parse().unwrap(), action)
            }
        });
        holder.write("/in/a", put("unseen"));
        till.rebase(&holder, "/in");
        holder.pull(&till);
        let node = if at_holder { &mut holder } else { &mut till };
        node.batch(None, ops.into());
        assert_eq!(node.values(), ["new", "unseen"]);
    }
}
