//! An exhaustive model of retried requests on one key, against the real merge code.
//!
//! A [`History`] has holders that commit requests without seeing each other, in every selection, order and grouping, and with
//! every order of stamps. Observers then merge its blocks in every order, directly, through each other and by snapshot.
//!
//! 1. All observers' removals together leave a value, unless a client deleted one. The copy that counts goes only for a write that
//!    outranks it, or for a delete that it has not seen.
//! 2. A request that was confirmed and then replaced or deleted is hidden at every observer that has the later write.
//! 3. Observers converge, on one copy of each request and on its record.

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::testing::{FakeSigner, Reference};
use crdt::{
    Answer, Block, Change, Dot, Draft, Expiry, Input, LocalOp, RequestId, Stamp, Store as _, Token,
    View as _, WallTime,
};

use crate::snapshot::sync_requests;
use crate::world::{Node, database, delete, key, put, sealed};

const KEY: &str = "/k";
const START: u64 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Put,
    Delete,
    Touch,
}
use Kind::{Delete, Put, Touch};

/// The groups that one holder commits. A request is an index into the history's kinds.
type Plan = Vec<Vec<u8>>;

#[derive(Debug)]
struct History<'a> {
    kinds: &'a [Kind],
    plans: &'a [&'a Plan],
    /// The holder of each commit, in the order of the stamps.
    schedule: &'a [usize],
    has_value: bool,
}

impl History<'_> {
    /// Splits a group, and keeps consecutive puts together.
    fn runs<'g>(&self, group: &'g [u8]) -> impl Iterator<Item = &'g [u8]> {
        group.chunk_by(|a, b| [a, b].map(|it| self.kinds[usize::from(*it)]) == [Put; 2])
    }

    /// Makes the op of a run's last put answer the whole run, as a holder of release 0.6.0 does.
    fn share_ops(&self, plan: &Plan, chain: &mut [Block], holder: u8) {
        for at in 0..chain.len() {
            let block = &chain[at];
            let mut answers = block.answers().to_vec();
            let mut parents = block.parents().to_vec();
            for (last, others) in plan
                .iter()
                .flat_map(|it| self.runs(it))
                .filter_map(<[u8]>::split_last)
            {
                if answers.iter().any(|it| it.request == id(*last)) {
                    answers.extend(others.iter().map(|other| Answer {
                        request: id(*other),
                        ops: vec![0],
                    }));
                }
            }
            for parent in &mut parents {
                let resealed = chain.iter().find(|it| it.dot() == parent.dot);
                parent.hash = resealed.map_or(parent.hash, Block::hash);
            }
            let draft = Draft {
                database: database(),
                author: block.author(),
                seq: block.dot().seq,
                stamp: block.stamp(),
                parents,
                ops: block.ops().to_vec(),
                answers,
            };
            chain[at] = Block::seal(draft, &FakeSigner([holder; 32])).unwrap();
        }
    }
}

fn id(request: u8) -> RequestId {
    RequestId([request; 16])
}

fn holder(number: u8) -> Node {
    let mut node = Node::new(number);
    node.replica.remove_all_duplicates(true);
    node.now = WallTime(START + 1_000);
    node
}

/// Every sequence of groups in which each of `requests` occurs at most once, except the empty one.
fn plans(requests: u8) -> Vec<Plan> {
    let mut all = vec![Plan::new()];
    let mut next = 0;
    while let Some(plan) = all.get(next).cloned() {
        next += 1;
        for request in (0..requests).filter(|request| !plan.concat().contains(request)) {
            all.push([plan.clone(), vec![vec![request]]].concat());
            let mut grouped = plan.clone();
            if let Some(last) = grouped.last_mut() {
                last.push(request);
                all.push(grouped);
            }
        }
    }
    all.split_off(1)
}

/// Every sequence that contains each index as often as `counts` says.
fn interleavings(counts: &[usize]) -> Vec<Vec<usize>> {
    let mut all = Vec::new();
    for at in (0..counts.len()).filter(|at| counts[*at] > 0) {
        let mut rest = counts.to_vec();
        rest[at] -= 1;
        all.extend(
            interleavings(&rest)
                .into_iter()
                .map(|tail| [vec![at], tail].concat()),
        );
    }
    if all.is_empty() {
        all.push(Vec::new());
    }
    all
}

/// The blocks of one history, and what its observers have removed.
struct Check<'a> {
    history: &'a History<'a>,
    base: Vec<Block>,
    chains: Vec<Vec<Block>>,
    /// A value, and the blocks of the writes that began after it was confirmed.
    obsolete: Vec<(Bytes, Vec<Dot>)>,
    removed: BTreeSet<Dot>,
}

impl<'a> Check<'a> {
    fn new(history: &'a History<'a>) -> Self {
        let mut first = Node::new(9);
        if history.has_value {
            first.put(KEY, "base");
        }
        let mut holders: Vec<Node> = (1..).zip(history.plans).map(|(n, _)| holder(n)).collect();
        let mut chains = vec![Vec::new(); holders.len()];
        let mut groups: Vec<_> = history.plans.iter().map(|it| it.iter()).collect();
        for (step, &at) in (1..).zip(history.schedule) {
            let now = WallTime(START + step);
            let write = |&request: &u8| {
                let op = match history.kinds[usize::from(request)] {
                    Put => put(KEY, vec![request]),
                    Delete => delete(KEY),
                    Touch => LocalOp::touch(key(KEY), Expiry::at_unix_ms(2 * START)),
                };
                (Some(id(request)), vec![op, LocalOp::attempt(now)])
            };
            holders[at].pull(&first);
            let runs = history.runs(groups[at].next().unwrap());
            let writes = runs.filter_map(<[u8]>::last).map(write).collect();
            chains[at].extend(sealed(&holders[at].group(writes)));
        }
        for ((number, plan), chain) in (1..).zip(history.plans).zip(&mut chains) {
            history.share_ops(plan, chain, number);
        }
        let mut check = Self {
            history,
            base: first.blocks(),
            chains,
            obsolete: Vec::new(),
            removed: BTreeSet::new(),
        };
        for (request, _) in (0..).zip(history.kinds).filter(|(_, it)| **it == Put) {
            let later = (0..).zip(history.kinds).filter(|(_, it)| **it != Touch);
            let later = later.filter(|(later, _)| check.may_be_confirmed_before(request, *later));
            let dots = later.flat_map(|(later, _)| check.copies(later));
            let dots = dots
                .filter(|block| !block.ops().is_empty())
                .map(Block::dot)
                .collect();
            check.obsolete.push((vec![request].into(), dots));
        }
        check
    }

    fn copies(&self, request: u8) -> impl Iterator<Item = &Block> {
        let blocks = self.chains.iter().flatten();
        blocks.filter(move |block| block.answers().iter().any(|it| it.request == id(request)))
    }

    /// A later write passes a quorum check that shows the request, and begins after all of its attempts that commit.
    fn may_be_confirmed_before(&self, request: u8, later: u8) -> bool {
        let sees = |plan: &&Plan| {
            let group = |wanted: u8| plan.iter().position(|it| it.contains(&wanted));
            group(later).is_none_or(|later| group(request).is_some_and(|it| it < later))
        };
        let stamps = |request| self.copies(request).map(Block::stamp);
        self.history.plans.iter().all(sees) && stamps(request).max() < stamps(later).min()
    }

    fn observer(&self, number: u8) -> Node {
        let mut node = holder(number);
        node.deliver(self.base.clone(), 1);
        node
    }

    fn deliver(&mut self, node: &mut Node, blocks: &[Block]) {
        let effects = node.deliver(blocks.to_vec(), 1);
        self.note(&sealed(&effects));
        self.shows_nothing_obsolete(node);
    }

    fn note(&mut self, removals: &[Block]) {
        let ops = removals
            .iter()
            .flat_map(Block::ops)
            .filter(|op| op.touch().is_none());
        self.removed.extend(ops.flat_map(|op| &op.superseded));
    }

    fn shows_nothing_obsolete(&self, node: &Node) {
        let row = node.row(KEY);
        for (value, later) in &self.obsolete {
            let returns = row
                .siblings()
                .iter()
                .any(|sibling| sibling.value.as_ref() == Some(value));
            let is_replaced = later.iter().any(|it| node.replica.covers(it));
            assert!(
                !(returns && is_replaced),
                "{value:?} returns in {:?}",
                self.history
            );
        }
    }

    /// Merges the blocks one at a time, and in one turn.
    fn every_order_of_arrival(&mut self) {
        let lengths: Vec<usize> = self.chains.iter().map(Vec::len).collect();
        let mut ends = Vec::new();
        for order in interleavings(&lengths) {
            let mut chains: Vec<_> = self.chains.iter().map(|it| it.iter()).collect();
            let blocks: Vec<Block> = order
                .iter()
                .map(|at| chains[*at].next().unwrap().clone())
                .collect();
            let mut node = self.observer(10 + u8::from(!ends.is_empty()));
            for block in blocks.chunks(1) {
                self.deliver(&mut node, block);
            }
            self.has_one_copy_of_each(&node);
            if ends.is_empty() {
                self.deliver(&mut self.observer(12), &blocks);
            }
            ends.truncate(1);
            ends.push(node);
        }
        let [one, other] = ends.as_mut_slice() else {
            panic!("two holders have at least two orders")
        };
        self.deliver(one, &other.blocks());
        self.deliver(other, &one.blocks());
        assert_eq!(one.check(), other.check(), "{:?}", self.history);
    }

    fn has_one_copy_of_each(&self, node: &Node) {
        let row = node.row(KEY);
        let view = node.store.view(&database()).unwrap();
        for (request, _) in (0..).zip(self.history.kinds) {
            let top = self
                .copies(request)
                .max_by_key(|block| (block.stamp(), block.dot()));
            let record = view.request(&id(request)).unwrap();
            assert_eq!(
                record.map(|it| it.dot),
                top.map(Block::dot),
                "{:?}",
                self.history
            );
            let copies = row
                .siblings()
                .iter()
                .filter(|sibling| sibling.value.as_deref() == Some(&[request]));
            assert!(copies.count() <= 1, "{request} twice in {:?}", self.history);
        }
    }

    /// A holder has part of one chain, and catches up with a holder that has less of it and part of another.
    fn every_relay(&mut self, mine: &[Block], theirs: &[Block]) {
        for own in 1..=mine.len() {
            for (shared, other) in
                (0..own).flat_map(|shared| (1..=theirs.len()).map(move |n| (shared, n)))
            {
                let mut sender = self.observer(13);
                sender.deliver([&theirs[..other], &mine[..shared]].concat(), 1);
                // The last local block replaced a value that the sender may have preferred to the successor of its own copy.
                let may_be_a_cycle = own > 1 && mine[own - 2].stamp() > theirs[0].stamp();
                for by_snapshot in [false, true] {
                    let mut node = self.observer(14);
                    node.deliver(mine[..own].to_vec(), 1);
                    if by_snapshot {
                        sync_requests(&mut node, &sender);
                        self.note(&node.blocks()[self.base.len() + own..]);
                        if !may_be_a_cycle {
                            self.shows_nothing_obsolete(&node);
                        }
                    } else {
                        self.deliver(&mut node, &sender.blocks());
                    }
                    let rest = [&theirs[other..], &mine[own..]].concat();
                    if by_snapshot && (shared > 0 || own < mine.len() || may_be_a_cycle) {
                        // A snapshot shows no history, so its sender has to follow up the copies that it removed or that come later.
                        let mut sender = self.observer(13);
                        sender.deliver([&theirs[..other], &mine[..shared]].concat(), 1);
                        self.deliver(&mut sender, &[mine, theirs].concat());
                        self.deliver(&mut node, &sender.blocks());
                    }
                    self.deliver(&mut node, &rest);
                }
            }
        }
    }

    fn removes_only_for_a_later_write(&self) {
        let rank = |block: &Block| (block.stamp(), block.dot());
        let requests = |kind| {
            (0..)
                .zip(self.history.kinds)
                .filter(move |(_, other)| **other == kind)
        };
        for (request, _) in requests(Put) {
            let top = self.copies(request).max_by_key(|it| rank(it));
            let Some(top) = top.filter(|top| self.removed.contains(&top.dot())) else {
                continue;
            };
            let writes = requests(Put).chain(requests(Delete));
            let is_outranked = writes
                .flat_map(|(write, _)| self.copies(write))
                .any(|block| rank(block) > rank(top));
            let is_seen = |block: &Block| block.dot().replica == top.dot().replica;
            let is_deleted = requests(Delete).any(|(delete, _)| {
                self.copies(delete).next().is_some() && !self.copies(delete).any(is_seen)
            });
            assert!(
                is_outranked || is_deleted,
                "{request} is removed in {:?}",
                self.history
            );
        }
    }

    fn keeps_a_value(&self) {
        let blocks = || self.chains.iter().flatten();
        let is_written = |dot: &Dot| blocks().any(|it| it.dot() == *dot);
        let is_deleted = blocks().flat_map(Block::ops).any(|op| {
            op.change == Change::Tombstone
                && op.touch().is_none()
                && op.superseded.iter().any(is_written)
        });
        let merged = Reference::fold(self.base.iter().chain(blocks()));
        if let Some(siblings) = merged.rows.get(&key(KEY)).filter(|_| !is_deleted) {
            let stays = siblings.iter().any(|it| !self.removed.contains(&it.dot));
            assert!(stays, "the key is lost in {:?}", self.history);
        }
    }
}

/// Checks every history with these plans, and returns their number.
fn check(kinds: &[Kind], plans: &[&Plan]) -> usize {
    let schedules = interleavings(&plans.iter().map(|it| it.len()).collect::<Vec<_>>());
    for (schedule, has_value) in schedules
        .iter()
        .flat_map(|schedule| [(schedule, false), (schedule, true)])
    {
        let history = History {
            kinds,
            plans,
            schedule,
            has_value,
        };
        let mut check = Check::new(&history);
        check.every_order_of_arrival();
        // A snapshot shows no history, so this is checked before the relays.
        check.removes_only_for_a_later_write();
        let chains = check.chains.clone();
        for (at, mine) in chains.iter().enumerate() {
            check.every_relay(mine, &chains[(at + 1) % chains.len()]);
        }
        check.keeps_a_value();
    }
    2 * schedules.len()
}

/// Checks every choice of plans for two holders, or for three. Without `KVDB_TEST_FULL`, it checks one choice in `sample`.
fn check_all(kinds: &[Kind], holders: usize, sample: usize) -> usize {
    let plans = plans(u8::try_from(kinds.len()).unwrap());
    let mut choices = Vec::new();
    for (at, one) in plans.iter().enumerate() {
        for (at, two) in plans.iter().enumerate().skip(at) {
            match holders {
                2 => choices.push(vec![one, two]),
                _ => choices.extend(plans[at..].iter().map(|three| vec![one, two, three])),
            }
        }
    }
    let is_full = std::env::var_os("KVDB_TEST_FULL").is_some();
    let chosen = choices.iter().step_by(if is_full { 1 } else { sample });
    chosen.map(|plans| check(kinds, plans)).sum()
}

#[test]
fn two_requests_at_two_holders() {
    for other in [Put, Delete, Touch] {
        assert_eq!(check_all(&[Put, other], 2, 1), 124);
    }
}

#[test]
#[ignore = "slow"]
fn two_requests_at_three_holders() {
    for other in [Put, Delete, Touch] {
        assert!(check_all(&[Put, other], 3, 6) > 100);
    }
}

#[test]
#[ignore = "slow"]
fn three_requests_at_two_holders() {
    let others = [Put, Delete, Touch];
    for (at, second) in others.iter().enumerate() {
        for third in &others[at..] {
            assert!(check_all(&[Put, *second, *third], 2, 101) > 50);
        }
    }
}

/// No observer of two holders can tell this from a late copy of a value that was replaced.
#[test]
fn three_requests_in_a_cycle_leave_a_value() {
    let plans = [0, 1, 2].map(|first| vec![vec![first], vec![(first + 1) % 3]]);
    assert_eq!(check(&[Put; 3], &plans.each_ref()), 180);
}

/// The first holder is cut off. The second confirms the retries in another order, and put 0 last.
#[test]
fn a_put_survives_the_deletes_that_it_has_seen() {
    let cases: [(&[Kind], &[u8], &[u8]); 3] = [
        (&[Put, Delete], &[0, 1], &[1, 0]),
        (&[Put, Put, Delete], &[0, 1], &[1, 2, 0]),
        (&[Put, Delete, Delete], &[1, 0, 2], &[2, 1, 0]),
    ];
    for (kinds, first, second) in cases {
        let plans =
            [first, second].map(|requests| requests.iter().map(|it| vec![*it]).collect::<Plan>());
        let history = History {
            kinds,
            plans: &plans.each_ref(),
            schedule: &[vec![0; first.len()], vec![1; second.len()]].concat(),
            has_value: true,
        };
        let blocks = Check::new(&history);
        for (order, restarts) in [([0, 1], false), ([0, 1], true), ([1, 0], false)] {
            let mut node = blocks.observer(10);
            for block in order.map(|at| blocks.chains[at].clone()).concat() {
                node.deliver(vec![block], 1);
                if restarts {
                    node.reopen();
                    node.replica.remove_all_duplicates(true);
                }
            }
            assert_eq!(node.get(KEY), Some(vec![0].into()), "{history:?}");
        }
        check(kinds, &plans.each_ref());
    }
}

/// The values that remain in every order of arrival. Each holder commits its requests one at a time.
fn remaining(
    kinds: &[Kind],
    holders: &[&[u8]],
    schedule: &[usize],
    discards: bool,
) -> BTreeSet<Bytes> {
    let plans: Vec<Plan> = holders
        .iter()
        .map(|requests| requests.chunks(1).map(Vec::from).collect())
        .collect();
    let history = History {
        kinds,
        plans: &plans.iter().collect::<Vec<_>>(),
        schedule,
        has_value: false,
    };
    let check = Check::new(&history);
    let mut values = BTreeSet::new();
    for order in interleavings(&check.chains.iter().map(Vec::len).collect::<Vec<_>>()) {
        let mut node = check.observer(10);
        let mut chains: Vec<_> = check.chains.iter().map(|it| it.iter()).collect();
        for at in order {
            node.deliver(Vec::from_iter(chains[at].next().cloned()), 1);
            if discards {
                node.turn(vec![Input::Truncate {
                    token: Token(0),
                    through: u64::MAX,
                    limit: usize::MAX,
                }]);
            }
        }
        values.extend(
            node.row(KEY)
                .siblings()
                .iter()
                .filter_map(|it| it.value.clone()),
        );
    }
    values
}

#[test]
fn a_delete_removes_a_higher_copy_that_has_not_seen_it() {
    assert!(remaining(&[Put, Delete], &[&[0, 1], &[0]], &[0, 0, 1], false).is_empty());
}

#[test]
fn a_delete_removes_all_late_copies_when_history_is_gone() {
    assert!(remaining(&[Put, Delete], &[&[0, 1], &[0], &[0]], &[0, 1, 2, 0], true).is_empty());
}

#[test]
fn a_put_after_a_retried_delete_replaces_all_copies() {
    let holders: [&[u8]; 3] = [&[0, 1, 2], &[1, 0], &[0]];
    let values = remaining(&[Put, Delete, Put], &holders, &[0, 0, 1, 1, 2, 0], false);
    assert_eq!(values, [vec![2].into()].into());
}

#[test]
fn a_holder_discards_excess_records_from_behind_the_pinned_ones() {
    let pinned = crdt::internal::PINNED_REQUESTS;
    let id = |number: u64| RequestId(u128::from(number).to_be_bytes());
    let mut node = holder(1);
    let write = |number| {
        (
            Some(id(number)),
            vec![delete(KEY), LocalOp::attempt(node.now)],
        )
    };
    let writes = (0..pinned + 3).map(write).collect();
    node.group(writes);
    node.turn(vec![Input::Forget {
        token: Token(0),
        before: Stamp(0),
        keep: pinned + 1,
        limit: 10,
    }]);
    let view = node.store.view(&database()).unwrap();
    let kept = [0, pinned - 1, pinned, pinned + 1, pinned + 2];
    let kept = kept.map(|request| view.request(&id(request)).unwrap().is_some());
    assert_eq!(kept, [true, true, false, false, true]);
}
