//! A random model of one key in a fleet of three, against the real merge code. Every history must be linearizable.
//!
//! Clients take steps in a random order. A put checks a quorum, commits, and replicates or loses its holder. An agreed write is judged
//! at a quorum, and merged in later steps. Meanwhile values expire and are cleaned up, holders restart, and they catch up through blocks
//! or snapshots. `KVDB_TEST_FULL` raises the number of histories from 1,000 to 50,000.

mod outages;

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::internal::{
    Action, Lifetime, OrderVersion, Origin, QueuedWrite, Write, WriteOp, replaced_id, retried_id,
    settled_id,
};
use crdt::testing::FakeSigner;
use crdt::{
    Block, Condition, Dot, Durability, Effect, Env, Expiry, PendingLimits, Replica, RequestId,
    Step, Store as _, Token, View as _, WallTime,
};

use crate::snapshot::sync_as_engine;
use crate::world::{Node, Rng, database, key, sealed};

const KEY: &str = "/k";
const START: u64 = 1_000_000;
const HOUR: u64 = 3_600_000;

/// A value is the number of its request, with its expiry.
type State = Option<(u8, u64)>;

/// What a call did, as its client saw it.
#[derive(Debug, Clone, Copy)]
struct Call {
    start: u64,
    /// `u64::MAX` if the outcome is unknown.
    end: u64,
    /// The value that it found, and the time by which it judged expiry.
    found: Option<(Option<u8>, u64)>,
    leaves: Option<State>,
}

fn is_linearizable(calls: &[Call], state: State) -> bool {
    let first_end = calls.iter().map(|it| it.end).min().unwrap_or(u64::MAX);
    let goes_first = |(at, call): (usize, &Call)| {
        let visible = |time| {
            state
                .filter(|(_, expiry)| *expiry > time)
                .map(|(value, _)| value)
        };
        call.start <= first_end
            && call.found.is_none_or(|(it, time)| it == visible(time))
            && is_linearizable(
                &[&calls[..at], &calls[at + 1..]].concat(),
                call.leaves.unwrap_or(state),
            )
    };
    first_end == u64::MAX || calls.iter().enumerate().any(goes_first)
}

fn holder(number: u8) -> Node {
    let mut node = Node::new(number);
    node.replica.remove_all_duplicates(true);
    node
}

fn run(replica: &mut Replica, node: &Node, write: Write, nonce: u64) -> Step {
    let mut env = Env {
        now: node.now,
        signer: &FakeSigner([100; 32]),
        random: &mut || nonce,
    };
    let view = node.store.view(&database()).unwrap();
    let mut turn = replica.begin();
    let writes = vec![QueuedWrite {
        token: Token(0),
        write,
    }];
    replica
        .handle_writes(writes, &mut env, &view, &mut turn)
        .unwrap();
    replica.finish(turn)
}

fn resumed(node: &Node) -> Replica {
    let state = node.store.view(&database()).unwrap().state().unwrap();
    Replica::resume(database(), state, PendingLimits::default())
}

fn write(request: u8, op: WriteOp, origin: Origin) -> Write {
    batch(request, vec![op], origin)
}

fn batch(request: u8, ops: Vec<WriteOp>, origin: Origin) -> Write {
    Write {
        request: Some(RequestId([request; 16])),
        ops,
        origin,
        ..Write::default()
    }
}

fn put(value: u8, expiry: u64) -> WriteOp {
    let lifetime = Lifetime::from(Expiry::at_unix_ms(expiry));
    WriteOp::new(key(KEY), Action::Put(vec![value].into(), lifetime))
}

fn delete() -> WriteOp {
    WriteOp::new(key(KEY), Action::Delete)
}

fn if_match(op: WriteOp, version: Option<Dot>) -> WriteOp {
    let condition = Some(version.map_or(Condition::IfAbsent, Condition::IfMatch));
    WriteOp { condition, ..op }
}

/// The next step of a client. Each names a holder.
#[derive(Debug, Clone)]
enum Next {
    Begin,
    Commit(usize, WallTime),
    Replicate(usize),
    Read(usize, u64),
    WriteBack(usize),
    Judge(Option<Dot>),
    Merge(usize, Vec<Block>),
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Put,
    Read,
    Update,
}

#[derive(Debug)]
struct Client {
    kind: Kind,
    calls_left: u8,
    next: Next,
    request: u8,
    /// The position of its call in the history.
    call: usize,
    has_retried: bool,
}

struct Fleet {
    nodes: [Node; 3],
    random: Rng,
    now: u64,
    history: Vec<Call>,
    /// The holder that merged the last proposal, which the next decider catches up with.
    decider: usize,
    is_deciding: bool,
    retries: bool,
    order: OrderVersion,
}

impl Fleet {
    fn new(seed: u64) -> Self {
        Self {
            nodes: [1, 2, 3].map(holder),
            random: Rng(seed),
            now: START,
            history: Vec::new(),
            decider: 0,
            is_deciding: false,
            retries: false,
            order: OrderVersion::V2,
        }
    }

    fn advance(&mut self, ms: u64) {
        self.now += ms;
        for node in &mut self.nodes {
            node.now = WallTime(self.now);
        }
    }

    fn other(&mut self, at: usize) -> usize {
        (at + 1 + self.random.below(2)) % 3
    }

    /// Brings a holder up to date with another, one block at a time if it can.
    fn pull(&mut self, to: usize, from: usize) {
        let Ok([node, source]) = self.nodes.get_disjoint_mut([to, from]) else {
            return;
        };
        let mut blocks = source.blocks();
        blocks.retain(|block| !node.replica.covers(&block.dot()));
        for run in blocks.chunks(1 + 8 * self.random.below(2)) {
            node.deliver(run.to_vec(), 1);
        }
        if !node.vv().dominates(&source.vv()) {
            sync_as_engine(node, source, self.random.next());
        }
    }

    fn commit(&mut self, at: usize, write: Write) -> Vec<Effect> {
        let node = &mut self.nodes[at];
        let nonce = self.random.next();
        let unused = resumed(node);
        let mut replica = std::mem::replace(&mut node.replica, unused);
        let step = run(&mut replica, node, write, nonce);
        node.replica = replica;
        let mut committed = Step::commit_all(vec![step], &mut node.store, Durability::Buffered);
        committed.as_mut().unwrap().remove(0).effects
    }

    /// Seals a write as a decider does, without merging it.
    fn propose(&mut self, at: usize, request: u8, op: WriteOp) -> Vec<Effect> {
        self.propose_all(at, request, vec![op])
    }

    fn propose_all(&mut self, at: usize, request: u8, ops: Vec<WriteOp>) -> Vec<Effect> {
        self.propose_write(at, batch(request, ops, Origin::Local))
    }

    /// Agrees on records without ops.
    fn record(&mut self, at: usize, ids: &[RequestId]) {
        for id in ids {
            let write = Write {
                request: Some(*id),
                ..Write::default()
            };
            let blocks = sealed(&self.propose_write(at, write));
            self.nodes[at].deliver(blocks, 1);
        }
    }

    fn propose_write(&mut self, at: usize, mut write: Write) -> Vec<Effect> {
        let node = &self.nodes[at];
        let nonce = self.random.next();
        write.origin = Origin::Proposal(node.now);
        write.order = self.order;
        let step = run(&mut resumed(node), node, write, nonce);
        let mut scratch = node.store.clone();
        let mut committed = Step::commit_all(vec![step], &mut scratch, Durability::Buffered);
        committed.as_mut().unwrap().remove(0).effects
    }

    fn winner(&self, at: usize, time: u64) -> Option<(u8, Dot)> {
        let row = self.nodes[at].row(KEY);
        let winner = row.winner(WallTime(time))?;
        Some((winner.value.as_ref()?[0], winner.dot))
    }

    fn expiry(&mut self) -> u64 {
        match self.random.below(3) {
            0 => self.now + self.random.below(300) as u64,
            _ => u64::MAX,
        }
    }

    fn begin(&mut self, client: &mut Client, leaves: Option<State>) {
        client.call = self.history.len();
        client.request = u8::try_from(client.call).unwrap();
        self.history.push(Call {
            start: self.now,
            end: u64::MAX,
            found: None,
            leaves,
        });
    }

    /// A quorum check at any holder.
    fn check(&mut self) -> usize {
        let at = self.random.below(3);
        let other = self.other(at);
        self.pull(at, other);
        at
    }

    fn end(&mut self, client: &mut Client) -> Next {
        self.history[client.call].end = self.now;
        client.calls_left -= 1;
        if client.calls_left == 0 {
            Next::Done
        } else {
            Next::Begin
        }
    }

    fn step(&mut self, client: &mut Client) -> Next {
        match client.next.clone() {
            Next::Begin if client.kind == Kind::Put => {
                let value = (u8::try_from(self.history.len()).unwrap(), self.expiry());
                self.begin(client, Some(Some(value)));
                Next::Commit(self.check(), WallTime(self.now))
            }
            Next::Begin => {
                self.begin(client, None);
                Next::Read(self.check(), self.now)
            }
            Next::Commit(at, began) => {
                let (value, expiry) = self.history[client.call].leaves.flatten().unwrap();
                let write = write(client.request, put(value, expiry), Origin::Checked(began));
                self.commit(at, write);
                match self.random.below(4) {
                    0 if self.retries && !std::mem::replace(&mut client.has_retried, true) => {
                        Next::Commit(self.check(), WallTime(self.now))
                    }
                    1 if !self.retries => Next::Done,
                    _ => Next::Replicate(at),
                }
            }
            Next::Read(at, time) => {
                let found = self.winner(at, time);
                self.history[client.call].found = Some((found.map(|(value, _)| value), time));
                Next::WriteBack(at)
            }
            Next::Replicate(at) | Next::WriteBack(at) => {
                let other = self.other(at);
                self.pull(other, at);
                if client.kind != Kind::Update || matches!(client.next, Next::Replicate(_)) {
                    self.is_deciding &= client.kind != Kind::Update;
                    return self.end(client);
                }
                self.history[client.call].end = self.now;
                Next::Judge(self.winner(at, self.now).map(|(_, dot)| dot))
            }
            Next::Judge(_) if self.is_deciding => client.next.clone(),
            Next::Judge(version) => self.judge(client, version),
            Next::Merge(at, blocks) => {
                self.nodes[at].deliver(blocks, 1);
                Next::Replicate(at)
            }
            Next::Done => Next::Done,
        }
    }

    fn judge(&mut self, client: &mut Client, version: Option<Dot>) -> Next {
        self.begin(client, None);
        let at = self.check();
        self.pull(at, self.decider);
        self.decider = at;
        self.is_deciding = true;
        let value = client.request;
        let expiry = self.expiry();
        let (op, leaves) = match self.random.below(6) {
            0 => (delete(), None),
            1 => (if_match(delete(), version), None),
            2 => {
                let seen = Some(Vec::from_iter(version));
                let update = if_match(put(value, expiry), version);
                (WriteOp { seen, ..update }, Some((value, expiry)))
            }
            _ => (if_match(put(value, expiry), version), Some((value, expiry))),
        };
        let found = self.winner(at, self.now).map(|(value, _)| value);
        // A plain delete tells its client only whether it found a value.
        let is_observed = op.condition.is_some() || found.is_none();
        let effects = self.propose(at, client.request, op);
        let is_refused = |effect: &Effect| matches!(effect, Effect::Refused { .. });
        let call = &mut self.history[client.call];
        call.found = is_observed.then_some((found, self.now));
        call.leaves = (!effects.iter().any(is_refused)).then_some(leaves);
        Next::Merge(at, sealed(&effects))
    }

    /// What happens without a client.
    fn background(&mut self) {
        let at = self.random.below(3);
        let other = self.other(at);
        match self.random.below(12) {
            0..3 => self.pull(at, other),
            // A snapshot shows no history, which the rule for retries needs.
            3 if !self.retries => {
                let [node, source] = self.nodes.get_disjoint_mut([at, other]).unwrap();
                sync_as_engine(node, source, self.random.next());
            }
            4 => {
                self.nodes[at].reopen();
                self.nodes[at].replica.remove_all_duplicates(true);
            }
            5 if !self.is_deciding => self.clean_up(at, other),
            _ => {}
        }
    }

    /// Deletes what had expired before every call in progress began.
    fn clean_up(&mut self, at: usize, other: usize) {
        let reads = self.history.iter().filter(|it| it.leaves.is_none());
        let starts = reads.filter(|it| it.end == u64::MAX).map(|it| it.start);
        let before = WallTime(starts.fold(self.now, u64::min));
        self.pull(at, other);
        let row = self.nodes[at].row(KEY);
        let expired = row.siblings().iter().filter(|it| it.is_expired(before));
        let seen = Some(expired.map(|it| it.dot).collect());
        let ops = vec![WriteOp { seen, ..delete() }];
        let write = Write {
            ops,
            ..Write::default()
        };
        self.commit(at, write);
    }

    fn settle(&mut self) {
        for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 1), (0, 2), (1, 0)] {
            self.pull(to, from);
        }
    }

    /// Runs the clients, and reads the key once the holders agree and again once all TTLs have passed.
    fn run(mut self, kinds: &[(Kind, u8)]) -> Vec<Call> {
        let client = |&(kind, calls_left): &_| Client {
            kind,
            calls_left,
            next: Next::Begin,
            request: 0,
            call: 0,
            has_retried: false,
        };
        let mut clients: Vec<Client> = kinds.iter().map(client).collect();
        while !clients.is_empty() {
            let at = self.random.below(clients.len());
            for _ in 0..=self.random.below(2) * self.random.below(8) {
                self.advance(3);
                let client = &mut clients[at];
                // Writes stall just before they become visible.
                let stalls = matches!(client.next, Next::Commit(..) | Next::Merge(..));
                if !stalls || self.random.below(6) == 0 {
                    client.next = self.step(client);
                }
            }
            clients.retain(|it| !matches!(it.next, Next::Done));
            self.background();
        }
        self.settle();
        for wait in [3, 1_000] {
            self.advance(wait);
            let found: BTreeSet<_> = (0..3).map(|at| self.winner(at, self.now)).collect();
            assert_eq!(found.len(), 1, "the holders differ");
            self.history.push(Call {
                start: self.now,
                end: self.now,
                found: Some((self.winner(0, self.now).map(|(value, _)| value), self.now)),
                leaves: None,
            });
        }
        self.history
    }
}

fn histories() -> u64 {
    let is_full = std::env::var_os("KVDB_TEST_FULL").is_some();
    if is_full { 50_000 } else { 1_000 }
}

fn check(kinds: &[(Kind, u8)], retries: bool) {
    let history = |seed| {
        let fleet = Fleet::new(seed);
        (seed, Fleet { retries, ..fleet }.run(kinds))
    };
    let histories = (0..histories()).map(history);
    let wrong: Vec<_> = histories
        .filter(|(_, calls)| !is_linearizable(calls, None))
        .collect();
    let shortest = wrong.iter().min_by_key(|(_, calls)| calls.len());
    assert!(wrong.is_empty(), "{} fail: {shortest:?}", wrong.len());
}

#[test]
fn overlapping_puts_and_agreed_writes_are_linearizable() {
    let put = Kind::Put;
    let read = Kind::Read;
    let update = Kind::Update;
    check(
        &[(put, 2), (put, 1), (put, 1), (read, 3), (update, 3)],
        false,
    );
}

#[test]
fn a_put_that_fails_over_is_linearizable_beside_agreed_writes() {
    check(&[(Kind::Put, 2), (Kind::Read, 3), (Kind::Update, 3)], true);
}

/// Holder 0 commits `late` and is cut off. After `delay`, the others agree on `agreed`. Returns the values in the end, winner first.
fn after_absence(late: Origin, delay: u64, agreed: fn(Dot) -> WriteOp) -> Vec<Bytes> {
    let mut fleet = Fleet::new(1);
    let checked = Origin::Checked(WallTime(START));
    fleet.commit(1, write(1, put(1, u64::MAX), checked));
    fleet.settle();
    fleet.commit(0, write(2, put(2, u64::MAX), late));
    fleet.advance(delay);
    let version = fleet.winner(1, START).unwrap().1;
    let blocks = sealed(&fleet.propose(1, 3, agreed(version)));
    fleet.nodes[1].deliver(blocks, 1);
    fleet.settle();
    let siblings = fleet.nodes[2].row(KEY).into_siblings();
    siblings.into_iter().filter_map(|it| it.value).collect()
}

#[test]
fn only_a_quorum_put_of_the_last_hour_overwrites_an_update() {
    let update = |version| if_match(put(3, u64::MAX), Some(version));
    let checked = Origin::Checked(WallTime(START));
    assert_eq!(after_absence(checked, HOUR - 10, update), [&[2][..]]);
    assert_eq!(after_absence(checked, HOUR + 10, update), [&[3][..], &[2]]);
    for offline in [Origin::Edge, Origin::Attempt(WallTime(START))] {
        assert_eq!(after_absence(offline, 10, update), [&[3][..], &[2]]);
    }
}

/// Holder 0 commits a put that expires after 2 s, and is cut off. Returns what remains of a create that comes `delay` later.
fn after_expiring_put(delay: u64, order: OrderVersion, fast_clock: u64) -> Option<Bytes> {
    let mut fleet = Fleet {
        order,
        ..Fleet::new(1)
    };
    let checked = Origin::Checked(WallTime(START));
    fleet.commit(0, write(1, put(1, START + 2_000), checked));
    fleet.advance(delay);
    let mut device = Node::new(9);
    device.now = WallTime(fleet.now + fast_clock);
    device.put("/other", "x");
    fleet.nodes[1].pull(&device);
    let blocks = sealed(&fleet.propose(1, 2, if_match(put(2, u64::MAX), None)));
    fleet.nodes[1].deliver(blocks, 1);
    fleet.advance(15_000);
    fleet.settle();
    fleet.nodes[2].get(KEY)
}

#[test]
fn a_put_that_had_expired_comes_before_an_agreed_write() {
    let created = Some(Bytes::from(vec![2]));
    assert_eq!(after_expiring_put(2_010, OrderVersion::V2, 0), created);
    assert_eq!(after_expiring_put(1_990, OrderVersion::V2, 0), None);
}

#[test]
fn expiry_orders_no_block_of_an_earlier_release_or_with_a_raised_stamp() {
    assert_eq!(after_expiring_put(2_010, OrderVersion::V1, 0), None);
    assert_eq!(after_expiring_put(10, OrderVersion::V2, 30_000), None);
}

#[test]
fn an_agreed_batch_of_plain_puts_outranks_an_older_stranded_put() {
    let checked = Origin::Checked(WallTime(START));
    let values = after_absence(checked, 10, |_| put(3, u64::MAX));
    assert_eq!(values, [&[3][..], &[2]]);
}

#[test]
fn a_put_over_an_imported_value_from_the_future_keeps_its_place() {
    let mut fleet = Fleet::new(1);
    let mut imported = Node::new(9);
    imported.now = WallTime(START + 24 * HOUR);
    imported.put(KEY, "imported");
    fleet.nodes[0].pull(&imported);
    fleet.settle();
    let checked = Origin::Checked(WallTime(START));
    fleet.commit(0, write(1, put(1, u64::MAX), checked));
    for request in [2, 3] {
        fleet.advance(10);
        let version = fleet.winner(1, START).map(|(_, dot)| dot);
        let update = if_match(put(request, u64::MAX), version);
        let blocks = sealed(&fleet.propose(1, request, update));
        fleet.nodes[1].deliver(blocks, 1);
    }
    fleet.settle();
    assert_eq!(fleet.nodes[2].get(KEY).unwrap(), [1][..]);
}

#[test]
fn a_put_with_seen_changes_only_its_own_place_in_the_order() {
    let beside = |value, name| WriteOp {
        key: key(name),
        seen: Some(Vec::new()),
        ..put(value, u64::MAX)
    };
    let mut fleet = Fleet::new(1);
    let checked = Origin::Checked(WallTime(START));
    let mut first = write(1, put(1, u64::MAX), checked);
    first.ops.push(WriteOp {
        seen: None,
        ..beside(1, "/log")
    });
    fleet.commit(1, first);
    fleet.settle();
    let mut batch = write(2, put(2, u64::MAX), checked);
    batch.ops.push(beside(2, "/log"));
    fleet.commit(0, batch);
    fleet.advance(10);
    let version = fleet.winner(1, START).unwrap().1;
    for (request, name) in [(3, KEY), (4, "/log")] {
        let update = WriteOp {
            key: key(name),
            ..if_match(put(request, u64::MAX), Some(version))
        };
        let blocks = sealed(&fleet.propose(1, request, update));
        fleet.nodes[1].deliver(blocks, 1);
    }
    fleet.settle();
    let values = |name| {
        let siblings = fleet.nodes[2].row(name).into_siblings().into_iter();
        siblings.filter_map(|it| it.value).collect::<Vec<_>>()
    };
    assert_eq!(values(KEY), [&[2][..]]);
    assert_eq!(values("/log"), [&[4][..], &[2]]);
}

#[test]
fn an_offline_put_survives_the_delete_of_a_later_value() {
    let mut fleet = Fleet::new(1);
    fleet.commit(0, write(1, put(1, u64::MAX), Origin::Edge));
    fleet.advance(10);
    let checked = Origin::Checked(WallTime(fleet.now));
    fleet.commit(1, write(2, put(2, u64::MAX), checked));
    let blocks = sealed(&fleet.propose(1, 3, delete()));
    fleet.nodes[1].deliver(blocks, 1);
    fleet.settle();
    assert_eq!(fleet.nodes[2].get(KEY).unwrap(), [1][..]);
}

#[test]
fn a_put_survives_the_delete_of_a_value_from_the_future() {
    for ahead in [30_000, 24 * HOUR] {
        let mut fleet = Fleet::new(1);
        fleet.nodes[0].now = WallTime(START + ahead);
        let checked = Origin::Checked(fleet.nodes[0].now);
        fleet.commit(0, write(1, put(1, u64::MAX), checked));
        let blocks = sealed(&fleet.propose(0, 2, delete()));
        fleet.nodes[0].deliver(blocks, 1);
        fleet.settle();
        let checked = Origin::Checked(WallTime(START));
        fleet.commit(1, write(3, put(3, u64::MAX), checked));
        fleet.settle();
        assert_eq!(fleet.nodes[2].get(KEY).unwrap(), [3][..], "{ahead} ms");
    }
}

#[test]
fn an_update_leaves_an_offline_sibling_unless_it_would_return() {
    for (expiry, left) in [(u64::MAX, 2), (START + 100, 1)] {
        let mut fleet = Fleet::new(1);
        fleet.commit(0, write(1, put(1, u64::MAX), Origin::Edge));
        fleet.advance(10);
        let checked = Origin::Checked(WallTime(fleet.now));
        fleet.commit(1, write(2, put(2, u64::MAX), checked));
        fleet.settle();
        let version = fleet.winner(1, START).map(|(_, dot)| dot);
        let update = WriteOp {
            seen: Some(Vec::from_iter(version)),
            ..if_match(put(3, expiry), version)
        };
        let blocks = sealed(&fleet.propose(1, 3, update));
        fleet.nodes[1].deliver(blocks, 1);
        assert_eq!(fleet.nodes[1].row(KEY).siblings().len(), left);
    }
}

#[test]
fn deleting_one_chosen_sibling_leaves_the_other() {
    let mut fleet = Fleet::new(1);
    for (at, value) in [(0, 1), (1, 2)] {
        fleet.advance(10);
        let checked = Origin::Checked(WallTime(fleet.now));
        fleet.commit(at, write(value, put(value, u64::MAX), checked));
    }
    fleet.settle();
    let seen = Some(Vec::from_iter(fleet.winner(1, START).map(|(_, dot)| dot)));
    let blocks = sealed(&fleet.propose(1, 3, WriteOp { seen, ..delete() }));
    fleet.nodes[1].deliver(blocks, 1);
    fleet.settle();
    assert_eq!(fleet.nodes[2].get(KEY).unwrap(), [1][..]);
}

/// Holders 0 and 1 commit overlapping puts, of which the second wins. Holder 1 deletes that one without having the first.
fn with_deleted_winner() -> Fleet {
    let mut fleet = Fleet::new(1);
    for (at, value) in [(0, 1), (1, 2)] {
        fleet.advance(10);
        let checked = Origin::Checked(WallTime(fleet.now));
        fleet.commit(at, write(value, put(value, u64::MAX), checked));
    }
    let version = fleet.winner(1, START).map(|(_, dot)| dot);
    let blocks = sealed(&fleet.propose(1, 3, if_match(delete(), version)));
    fleet.nodes[1].deliver(blocks, 1);
    fleet
}

#[test]
fn a_put_that_lost_does_not_survive_the_delete_of_the_winner() {
    for (to, from) in [(0, 1), (1, 0)] {
        for by_snapshot in [false, true] {
            let mut fleet = with_deleted_winner();
            let [node, source] = fleet.nodes.get_disjoint_mut([to, from]).unwrap();
            node.reopen();
            node.replica.remove_all_duplicates(true);
            if by_snapshot {
                sync_as_engine(node, source, 1);
            } else {
                node.pull(source);
            }
            assert_eq!(node.get(KEY), None, "holder {to}, {by_snapshot}");
        }
    }
}

#[test]
fn a_retry_survives_although_its_first_attempt_lost_to_a_deleted_put() {
    let mut fleet = with_deleted_winner();
    fleet.pull(0, 1);
    fleet.advance(10);
    let checked = Origin::Checked(WallTime(fleet.now));
    fleet.commit(1, write(1, put(1, u64::MAX), checked));
    fleet.settle();
    assert_eq!(fleet.nodes[2].get(KEY).unwrap(), [1][..]);
}

#[test]
fn a_retry_survives_the_expiry_of_its_stranded_first_attempt() {
    let mut fleet = Fleet::new(1);
    for at in [0, 1] {
        let checked = Origin::Checked(WallTime(fleet.now));
        fleet.commit(at, write(1, put(1, fleet.now + 5_000), checked));
        fleet.advance(3_000);
    }
    fleet.settle();
    assert_eq!(fleet.nodes[2].get(KEY).unwrap(), [1][..]);
}

/// The records of a settlement of release 0.7.0.
fn settlement_of(request: u8) -> [RequestId; 2] {
    [settled_id(RequestId([request; 16])), retried_id(&key(KEY))]
}

/// Commits the plain puts, each given by its holder and its request. Holder 1 then gets those of holder 0, and settles request 1.
fn after_settlement(puts: &[(usize, u8)]) -> Fleet {
    let mut fleet = Fleet::new(1);
    for &(at, request) in puts {
        fleet.advance(10);
        let checked = Origin::Checked(WallTime(fleet.now));
        fleet.commit(at, write(request, put(request, u64::MAX), checked));
    }
    fleet.advance(10);
    fleet.pull(1, 0);
    fleet.record(1, &settlement_of(1));
    fleet
}

#[test]
fn a_settled_attempt_replaces_no_later_agreed_write() {
    let mut fleet = after_settlement(&[(0, 1), (0, 2), (2, 1)]);
    let version = fleet.winner(1, START).map(|(_, dot)| dot);
    let blocks = sealed(&fleet.propose(1, 3, if_match(put(3, u64::MAX), version)));
    fleet.nodes[1].deliver(blocks, 1);
    fleet.settle();
    assert_eq!(fleet.nodes[0].get(KEY).unwrap(), [3][..]);
}

#[test]
fn a_settled_attempt_yields_to_its_replacement_unless_it_has_superseded_that() {
    let unseen = [(0, 1), (0, 2), (2, 1)];
    let superseded = [(0, 1), (0, 2), (2, 2), (2, 1)];
    for (puts, value) in [(&unseen[..], 2), (&superseded, 1)] {
        let mut fleet = after_settlement(puts);
        fleet.record(1, &[replaced_id(RequestId([1; 16]))]);
        fleet.pull(1, 2);
        fleet.settle();
        assert_eq!(fleet.nodes[0].get(KEY).unwrap(), [value][..]);
    }
}

#[test]
fn a_late_attempt_is_not_removed_for_a_value_that_an_older_holder_would_remove() {
    for (order, left) in [(OrderVersion::V1, 1), (OrderVersion::V2, 2)] {
        let mut fleet = Fleet::new(1);
        fleet.order = order;
        for at in [0, 1] {
            fleet.advance(10);
            let checked = Origin::Checked(WallTime(fleet.now));
            fleet.commit(at, write(1, put(1, u64::MAX), checked));
        }
        fleet.pull(1, 0);
        fleet.nodes[1].reopen();
        fleet.nodes[1].replica.remove_all_duplicates(true);
        let version = fleet.winner(0, START).map(|(_, dot)| dot);
        let blocks = sealed(&fleet.propose(0, 2, if_match(put(2, u64::MAX), version)));
        fleet.nodes[1].deliver(blocks, 1);
        assert_eq!(fleet.nodes[1].get(KEY).unwrap(), [left][..], "{order:?}");
    }
}

#[test]
fn holders_with_and_without_the_log_judge_an_update_of_an_attempts_successor_alike() {
    for (order, value) in [(OrderVersion::V1, None), (OrderVersion::V2, Some(1))] {
        let mut fleet = Fleet::new(1);
        fleet.order = order;
        for (at, request) in [(0, 1), (0, 2), (2, 1)] {
            let checked = Origin::Checked(WallTime(fleet.now));
            fleet.commit(at, write(request, put(request, u64::MAX), checked));
            fleet.advance(10);
        }
        let version = fleet.winner(0, START).map(|(_, dot)| dot);
        let blocks = sealed(&fleet.propose(0, 3, if_match(put(3, u64::MAX), version)));
        fleet.nodes[0].deliver(blocks, 1);
        let late = fleet.nodes[2].blocks();
        let [source, _, node] = &mut fleet.nodes;
        sync_as_engine(node, source, 1);
        source.deliver(late, 1);
        fleet.settle();
        assert_eq!(
            fleet.winner(1, START).map(|(value, _)| value),
            value,
            "{order:?}"
        );
    }
}

#[test]
fn an_update_of_one_attempt_also_replaces_a_later_one() {
    let mut fleet = Fleet::new(1);
    let checked = Origin::Checked(WallTime(fleet.now));
    fleet.commit(0, write(1, put(1, u64::MAX), checked));
    let version = fleet.winner(0, START).map(|(_, dot)| dot);
    let blocks = sealed(&fleet.propose(0, 2, if_match(put(2, u64::MAX), version)));
    fleet.nodes[0].deliver(blocks, 1);
    fleet.advance(10);
    let checked = Origin::Checked(WallTime(fleet.now));
    fleet.commit(1, write(1, put(1, u64::MAX), checked));
    fleet.settle();
    assert_eq!(fleet.nodes[2].get(KEY).unwrap(), [2][..]);
}
