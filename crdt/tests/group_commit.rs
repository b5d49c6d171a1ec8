//! Group commit: writes that wait together become one block where they can.

use crdt::limits::{
    MAX_BLOCK_BYTES, MAX_BLOCK_OPS, MAX_BLOCK_PARENTS, MAX_BLOCK_REQUESTS, MAX_KEY_BYTES,
    MAX_OP_SUPERSEDED, MAX_VALUE_BYTES, REPEATED_WITHIN_MS,
};
use crdt::{
    Block, Change, Dot, Effect, Input, LocalOp, OpOutcome, RequestId, Source, Stamp, Token,
    WriteOutcome, WriteRefusal,
};

use crate::world::{Node, delete, outcomes, put, put_until, sealed};

fn alone(writes: Vec<LocalOp>) -> Vec<(Option<RequestId>, Vec<LocalOp>)> {
    writes.into_iter().map(|op| (None, vec![op])).collect()
}

fn refusal(effects: &[Effect]) -> WriteRefusal {
    match effects {
        [Effect::Refused { refusal, .. }] => refusal.clone(),
        _ => panic!("not refused: {effects:?}"),
    }
}

/// One node with `count` concurrent siblings at `/k`, put by as many writers with rising clocks.
fn with_siblings(count: usize) -> Node {
    let mut node = Node::new(1);
    node.deliver(lone_blocks(count, "/k"), 1);
    node.check();
    node
}

/// Blocks of `count` writers that have seen nothing.
fn lone_blocks(count: usize, at: &str) -> Vec<Block> {
    let mut writer = Node::new(2);
    let empty = writer.store.clone();
    let one = |index: usize| {
        writer.now.0 += 1;
        // The same node opened anew over an empty disk: each time another replica.
        writer.restore(empty.clone());
        writer.put(at, index.to_string());
        writer.last_block()
    };
    (0..count).map(one).collect()
}

#[test]
fn writes_that_wait_together_become_one_block_in_their_order() {
    let mut node = Node::new(1);
    let effects = node.group(alone(vec![put("/b", "1"), put("/a", "1"), put("/c", "1")]));
    let blocks = sealed(&effects);
    assert_eq!(blocks.len(), 1);
    let keys: Vec<&str> = blocks[0].ops().iter().map(|op| op.key.as_str()).collect();
    assert_eq!(keys, ["/a", "/b", "/c"]);
    for outcome in outcomes(&effects).into_values() {
        assert_eq!(
            outcome,
            WriteOutcome {
                dot: Some(blocks[0].dot()),
                ops: vec![OpOutcome::Put]
            }
        );
    }
    assert_eq!(outcomes(&effects).len(), 3);
    node.check();
}

#[test]
fn answers_come_after_the_block_that_they_name() {
    let mut node = Node::new(1);
    let effects = node.group(alone(vec![put("/a", "1"), put("/b", "1")]));
    let sealed = effects
        .iter()
        .position(|effect| matches!(effect, Effect::Sealed { .. }))
        .unwrap();
    let answered = effects
        .iter()
        .position(|effect| matches!(effect, Effect::Written { .. }))
        .unwrap();
    assert!(sealed < answered);
}

#[test]
fn the_last_write_of_a_group_supersedes_what_stood_before_the_group() {
    let mut node = with_siblings(3);
    let before: Vec<Dot> = node.row("/k").dots().collect();
    let blocks = sealed(&node.group(alone(vec![put("/k", "1"), delete("/k")])));
    assert_eq!(blocks.len(), 1);
    let mut superseded = blocks[0].ops()[0].superseded.clone();
    let mut expected = before;
    superseded.sort();
    expected.sort();
    assert_eq!(superseded, expected);
    assert!(node.row("/k").is_empty());
    node.check();
}

#[test]
fn m02_deletes_of_absent_keys_make_no_block() {
    let mut node = Node::new(1);
    node.put("/other", "1");
    let heads = node.heads();
    let effects = node.group(vec![
        (None, vec![delete("/a"), delete("/b")]),
        (None, vec![delete("/a")]),
    ]);
    assert!(sealed(&effects).is_empty());
    assert_eq!(node.heads(), heads);
    for (_, WriteOutcome { dot, ops }) in outcomes(&effects) {
        assert_eq!(dot, None);
        assert!(ops.iter().all(|op| *op == OpOutcome::Absent));
    }
    let mixed = node.batch(vec![delete("/a"), put("/b", "1"), delete("/other")]);
    assert_eq!(
        mixed.ops,
        [OpOutcome::Absent, OpOutcome::Put, OpOutcome::Deleted]
    );
    assert_eq!(
        node.last_block().ops().len(),
        2,
        "the absent key is not in the block"
    );
    node.check();
}

#[test]
fn a_write_without_ops_writes_nothing() {
    let mut node = Node::new(1);
    assert_eq!(
        node.batch(Vec::new()),
        WriteOutcome {
            dot: None,
            ops: Vec::new()
        }
    );
    assert!(node.blocks().is_empty());
}

#[test]
fn a_delete_of_a_put_of_the_same_group_over_nothing_begins_the_next_block() {
    let mut node = Node::new(1);
    let effects = node.group(alone(vec![
        put("/a", "1"),
        put("/k", "1"),
        delete("/k"),
        put("/b", "1"),
    ]));
    let blocks = sealed(&effects);
    assert_eq!(blocks.len(), 2);
    assert_eq!(blocks[0].ops().len(), 2);
    let [b, k] = blocks[1].ops() else {
        panic!("two ops")
    };
    assert_eq!(
        (b.key.as_str(), k.key.as_str(), &k.change),
        ("/b", "/k", &Change::Tombstone)
    );
    assert_eq!(k.superseded, [blocks[0].dot()]);
    let answers = outcomes(&effects);
    assert_eq!(
        answers[&3],
        WriteOutcome {
            dot: Some(blocks[1].dot()),
            ops: vec![OpOutcome::Deleted]
        }
    );
    assert_eq!(answers[&2].dot, Some(blocks[0].dot()));
    assert_eq!(node.get("/k"), None);
    node.check();
}

#[test]
fn put_and_delete_in_one_group_again_and_again() {
    let mut node = Node::new(1);
    let writes = (0..20)
        .flat_map(|index| [put("/k", index.to_string()), delete("/k"), delete("/k")])
        .collect();
    let effects = node.group(alone(writes));
    for (token, outcome) in outcomes(&effects) {
        let expected = [OpOutcome::Absent, OpOutcome::Put, OpOutcome::Deleted]
            [usize::try_from(token % 3).unwrap()];
        assert_eq!(outcome.ops, [expected], "write {token}");
    }
    assert_eq!(node.get("/k"), None);
    node.check();
}

#[test]
fn m03_each_delete_names_only_what_is_alive() {
    let mut node = Node::new(1);
    let mut sizes = Vec::new();
    for index in 0..500 {
        let put = node.put("/k", "x");
        node.delete("/k");
        let block = node.last_block();
        assert_eq!(block.ops()[0].superseded, [put], "delete {index}");
        sizes.push(block.bytes().len());
    }
    // Own seq, parent's seq and superseded seq grow from one byte to three; nothing else does.
    assert!(
        sizes[499] <= sizes[0] + 6,
        "{} bytes, the first {}",
        sizes[499],
        sizes[0]
    );
    assert_eq!(sizes[499], sizes[200]);
}

#[test]
fn a_batch_is_never_split() {
    let mut node = Node::new(1);
    let half = MAX_BLOCK_OPS / 2 + 1;
    let batch = |prefix: &str| {
        (
            None,
            (0..half)
                .map(|index| put(&format!("/{prefix}/{index}"), "x"))
                .collect::<Vec<_>>(),
        )
    };
    let effects = node.group(vec![batch("a"), batch("b"), batch("c")]);
    let blocks = sealed(&effects);
    assert_eq!(
        blocks
            .iter()
            .map(|block| block.ops().len())
            .collect::<Vec<_>>(),
        [half; 3]
    );
    for (token, outcome) in outcomes(&effects) {
        assert_eq!(
            outcome.dot,
            Some(blocks[usize::try_from(token).unwrap() - 1].dot())
        );
    }
    assert!(
        blocks
            .iter()
            .all(|block| block.bytes().len() <= MAX_BLOCK_BYTES)
    );
    let values = |prefix: &str| {
        (
            None,
            (0..3)
                .map(|index| put(&format!("/{prefix}/{index}"), vec![1; MAX_VALUE_BYTES]))
                .collect(),
        )
    };
    let blocks = sealed(&node.group(vec![values("x"), values("y")]));
    assert_eq!(
        blocks
            .iter()
            .map(|block| block.ops().len())
            .collect::<Vec<_>>(),
        [3, 3]
    );
    assert!(
        blocks
            .iter()
            .all(|block| block.bytes().len() <= MAX_BLOCK_BYTES)
    );
}

#[test]
fn values_at_the_limit_and_above() {
    let mut node = Node::new(1);
    node.put("/k", vec![1; MAX_VALUE_BYTES]);
    assert_eq!(node.get("/k").unwrap().len(), MAX_VALUE_BYTES);
    let over = vec![(
        None,
        vec![put("/ok", "1"), put("/k", vec![1; MAX_VALUE_BYTES + 1])],
    )];
    let refusal = refusal(&node.group(over));
    assert_eq!(
        refusal,
        WriteRefusal::ValueTooLarge {
            bytes: MAX_VALUE_BYTES + 1
        }
    );
    assert!(
        refusal.to_string().contains("1048577") && refusal.to_string().contains("1048576"),
        "{refusal}"
    );
    assert_eq!(node.blocks().len(), 1, "a refused write leaves no trace");
    assert_eq!(node.get("/ok"), None);
}

#[test]
fn ops_at_the_limit_and_above() {
    let mut node = Node::new(1);
    let ops = |count: usize| {
        (0..count)
            .map(|index| put(&format!("/{index}"), "x"))
            .collect::<Vec<_>>()
    };
    let outcome = node.batch(ops(MAX_BLOCK_OPS));
    assert_eq!(outcome.ops.len(), MAX_BLOCK_OPS);
    assert_eq!(node.last_block().ops().len(), MAX_BLOCK_OPS);
    let over = refusal(&node.group(vec![(None, ops(MAX_BLOCK_OPS + 1))]));
    assert_eq!(
        over,
        WriteRefusal::TooManyOps {
            ops: MAX_BLOCK_OPS + 1
        }
    );
    assert!(
        over.to_string().contains("16385") && over.to_string().contains("16384"),
        "{over}"
    );
    // What is overridden within the batch counts too: it is as much to read and to answer.
    let mut twice = ops(MAX_BLOCK_OPS - 1);
    twice.push(put("/0", "last"));
    assert_eq!(node.batch(twice.clone()).ops[0], OpOutcome::Overridden);
    assert_eq!(node.get("/0").unwrap(), "last");
    twice.push(put("/0", "later"));
    assert_eq!(refusal(&node.group(vec![(None, twice)])), over);
}

#[test]
fn bytes_of_a_batch_at_the_limit_and_above() {
    let mut node = Node::new(1);
    let batch = |last: usize| {
        let mut ops: Vec<LocalOp> = (0..3)
            .map(|index| put(&format!("/{index}"), vec![1; MAX_VALUE_BYTES]))
            .collect();
        ops.push(put("/last", vec![1; last]));
        vec![(None, ops)]
    };
    // The bound is an upper one: find where it lies. Everything up to it must make a valid block.
    let mut fits = 0;
    let mut over = MAX_VALUE_BYTES;
    while over - fits > 1 {
        let middle = usize::midpoint(fits, over);
        if outcomes(&node.group(batch(middle))).is_empty() {
            over = middle;
        } else {
            fits = middle;
        }
    }
    let slack = MAX_BLOCK_BYTES - 3 * MAX_VALUE_BYTES - fits;
    assert!(slack < 8 * 1024, "the bound wastes {slack} bytes");
    node.group(batch(fits));
    assert!(node.last_block().bytes().len() <= MAX_BLOCK_BYTES);
    let blocks = node.blocks().len();
    let refusal = refusal(&node.group(batch(over)));
    assert_eq!(
        refusal,
        WriteRefusal::BatchTooLarge {
            bytes: MAX_BLOCK_BYTES + 1
        }
    );
    assert!(
        refusal.to_string().contains("4194305") && refusal.to_string().contains("4194304"),
        "{refusal}"
    );
    assert_eq!(node.blocks().len(), blocks);
}

#[test]
fn the_bound_on_a_blocks_bytes_is_never_too_low() {
    // The worst case for each part: long keys, every op over siblings of other replicas, requests for each.
    let mut node = with_siblings(300);
    let long = |index: usize| format!("/{index:04}{}", "k".repeat(MAX_KEY_BYTES - 5));
    let writes = (0..=MAX_BLOCK_REQUESTS)
        .map(|index| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&index.to_be_bytes());
            (
                Some(RequestId(id)),
                vec![
                    put_until(&long(index % 3_000), vec![7; 300], u64::MAX >> 1),
                    put("/k", "x"),
                ],
            )
        })
        .collect();
    let effects = node.group(writes);
    assert!(
        !effects
            .iter()
            .any(|effect| matches!(effect, Effect::Refused { .. }))
    );
    let blocks = sealed(&effects);
    assert!(blocks.len() > 1);
    assert!(
        blocks
            .iter()
            .all(|block| block.bytes().len() <= MAX_BLOCK_BYTES
                && block.answers().len() <= MAX_BLOCK_REQUESTS)
    );
    node.check();
}

#[test]
fn r05_a_refused_write_does_not_disturb_its_neighbours() {
    let mut node = Node::new(1);
    let big = put("/big", vec![1; MAX_VALUE_BYTES + 1]);
    let effects = node.group(alone(vec![put("/a", "1"), big, put("/b", "1")]));
    assert_eq!(sealed(&effects).len(), 1);
    assert_eq!(outcomes(&effects).into_keys().collect::<Vec<_>>(), [1, 3]);
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Refused { token, .. } if token.0 == 2))
    );
    node.check();
}

#[test]
fn more_siblings_than_an_op_may_name_are_folded_by_further_blocks() {
    for delta in [0, 1, MAX_OP_SUPERSEDED] {
        let mut node = with_siblings(MAX_OP_SUPERSEDED + delta);
        let effects = node.group(alone(vec![put("/k", "one")]));
        let row = node.row("/k");
        assert_eq!(
            (row.siblings().len(), node.get("/k").unwrap()),
            (1, "one".into())
        );
        assert_eq!(
            sealed(&effects).len(),
            [1, 2, 3][[0, 1, MAX_OP_SUPERSEDED]
                .iter()
                .position(|d| *d == delta)
                .unwrap()]
        );
        node.check();
    }
    let mut node = with_siblings(MAX_OP_SUPERSEDED + 1);
    let effects = node.group(alone(vec![delete("/k")]));
    assert_eq!(sealed(&effects).len(), 2);
    assert_eq!(outcomes(&effects)[&1].ops, [OpOutcome::Deleted]);
    assert!(node.row("/k").is_empty());
    let mut other = Node::new(3);
    other.pull(&node);
    assert_eq!(other.check(), node.check());
}

#[test]
fn a_block_names_64_parents_and_the_other_heads_stay() {
    let mut node = Node::new(1);
    let own = node.put("/own", "1");
    let others = lone_blocks(MAX_BLOCK_PARENTS + 6, "/k");
    // The own clock stands below all others': its last block is named for being its own.
    node.deliver(others.clone(), 1);
    assert_eq!(node.heads().len(), MAX_BLOCK_PARENTS + 7);
    node.put("/own", "2");
    let block = node.last_block();
    assert_eq!(block.parents().len(), MAX_BLOCK_PARENTS);
    assert_eq!(block.parents()[0].dot, own, "index 0 is the author");
    let named: Vec<Dot> = block.parents().iter().map(|parent| parent.dot).collect();
    let (oldest, newest) = others.split_at(7);
    assert!(
        newest.iter().all(|block| named.contains(&block.dot())),
        "the greatest stamps are named"
    );
    let mut left: Vec<Dot> = oldest.iter().map(Block::dot).chain([block.dot()]).collect();
    left.sort();
    assert_eq!(node.heads(), left);
    node.check();
    node.put("/own", "3");
    assert_eq!(node.heads().len(), 1);
    node.check();
}

#[test]
fn a_retry_is_answered_with_the_first_dot() {
    let mut node = Node::new(1);
    let request = Some(RequestId([7; 16]));
    let first = node.group(vec![(request, vec![put("/k", "1"), put("/j", "1")])]);
    let dot = outcomes(&first)[&1].dot;
    node.put("/k", "2");
    node.reopen();
    let again = node.group(vec![(request, vec![put("/k", "1"), put("/j", "1")])]);
    assert_eq!(
        outcomes(&again)[&1],
        WriteOutcome {
            dot,
            ops: vec![OpOutcome::Repeated; 2]
        }
    );
    assert!(sealed(&again).is_empty());
    assert_eq!(node.get("/k").unwrap(), "2", "the retry wrote nothing");
    // At another node that has the block.
    let mut other = Node::new(2);
    other.pull(&node);
    let there = other.group(vec![(request, vec![put("/k", "1"), put("/j", "1")])]);
    assert_eq!(outcomes(&there)[&1].dot, dot);
    other.check();
}

/// Pulls from each other until all have everything.
fn exchange(nodes: &mut [Node]) {
    for _ in 0..nodes.len() {
        for to in 0..nodes.len() {
            for from in 0..nodes.len() {
                let lacking = nodes[from]
                    .blocks()
                    .into_iter()
                    .filter(|block| !nodes[to].replica.covers(&block.dot()))
                    .collect();
                nodes[to].deliver(lacking, 1);
            }
        }
    }
    let states: Vec<_> = nodes.iter().map(Node::check).collect();
    assert!(states.iter().all(|state| *state == states[0]));
}

#[test]
fn what_a_request_has_put_a_second_time_does_not_come_back_once_the_first_is_gone() {
    let request = || {
        vec![(
            Some(RequestId([7; 16])),
            vec![put("/k", "1"), put("/j", "1")],
        )]
    };
    // What happens to it at one node before the others are heard of again.
    for (later, left) in [
        (None, Some("1")),
        (Some(delete("/k")), None),
        (Some(put("/k", "2")), Some("2")),
    ] {
        // The clocks of those that fell silent may be ahead. A put must outrank their copies, as the model's cycle shows.
        for ahead in [0, 5_000] {
            for silent in 1..=2 {
                let mut nodes: Vec<Node> = (1..=silent + 1).map(Node::new).collect();
                for (at, node) in nodes.iter_mut().enumerate() {
                    node.now.0 += if at < usize::from(silent) { ahead } else { 0 };
                    node.group(request());
                }
                if let Some(op) = later.clone() {
                    nodes[usize::from(silent)].now.0 += if left.is_some() { ahead + 1 } else { 0 };
                    nodes[usize::from(silent)].batch(vec![op]);
                }
                nodes.push(Node::new(9));
                let before = nodes.iter().map(|node| node.blocks().len()).sum::<usize>();
                exchange(&mut nodes);
                let more = nodes[0].blocks().len() - before;
                assert!(
                    (1..=nodes.len() * usize::from(silent)).contains(&more),
                    "{more}"
                );
                assert_eq!(nodes[0].row("/j").siblings().len(), 1);
                assert_eq!(
                    nodes[0].get("/k"),
                    left.map(Into::into),
                    "{left:?}, {ahead} ms, {silent}"
                );
                assert_eq!(nodes[0].get("/j").unwrap(), "1", "nobody removed it");
            }
        }
    }
}

#[test]
fn of_requests_that_came_in_another_order_the_second_time_one_stays() {
    let request =
        |id: u8, value: &'static str| vec![(Some(RequestId([id; 16])), vec![put("/k", value)])];
    let mut nodes = [Node::new(1), Node::new(2)];
    nodes[0].group(request(1, "1"));
    nodes[0].group(request(2, "2"));
    nodes[1].group(request(2, "2"));
    nodes[1].group(request(1, "1"));
    exchange(&mut nodes);
    assert!(nodes[0].get("/k").is_some());
    // What somebody else has put there meanwhile, and the second put has replaced, is not gone without anything in its place.
    let mut nodes = [Node::new(1), Node::new(2)];
    nodes[0].group(request(1, "1"));
    nodes[0].delete("/k");
    nodes[1].now.0 += 1;
    nodes[1].put("/k", "other");
    let before = nodes[1].blocks();
    nodes[0].deliver(before, 1);
    nodes[1].group(request(1, "1"));
    exchange(&mut nodes);
    assert!(nodes[0].get("/k").is_some());
}

#[test]
fn the_same_id_is_another_request_after_a_while_or_for_who_knew_of_the_first() {
    let request = |value: &'static str| vec![(Some(RequestId([7; 16])), vec![put("/k", value)])];
    for late in [REPEATED_WITHIN_MS, REPEATED_WITHIN_MS + 1] {
        let mut nodes = [Node::new(1), Node::new(2)];
        nodes[0].group(request("1"));
        nodes[0].delete("/k");
        nodes[1].now.0 += late;
        nodes[1].group(request("2"));
        exchange(&mut nodes);
        assert_eq!(nodes[0].get("/k").is_some(), late > REPEATED_WITHIN_MS);
    }
    // The second node has the first put and has forgotten the request.
    let mut nodes = [Node::new(1), Node::new(2)];
    nodes[0].group(request("1"));
    exchange(&mut nodes);
    let forget = Input::Forget {
        token: Token(0),
        before: Stamp(u64::MAX >> 1),
        keep: 0,
        limit: 10,
    };
    nodes[1].turn(vec![forget]);
    nodes[1].group(request("2"));
    exchange(&mut nodes);
    assert_eq!(nodes[0].get("/k").unwrap(), "2");
}

#[test]
fn a_write_without_a_request_does_not_go_with_one_that_was_asked_twice() {
    let request = RequestId([7; 16]);
    let mut silent = Node::new(1);
    let mut other = Node::new(2);
    silent.group(vec![
        (Some(request), vec![put("/k", "1")]),
        (None, vec![put("/k", "2")]),
    ]);
    other.group(vec![(Some(request), vec![put("/k", "1")])]);
    other.delete("/k");
    other.pull(&silent);
    assert_eq!(other.get("/k").unwrap(), "2");
}

#[test]
fn a_retry_within_one_turn_is_answered_with_the_first_dot() {
    let mut node = Node::new(1);
    let request = Some(RequestId([7; 16]));
    let write = || (request, vec![put("/k", "1")]);
    let effects = node.group(vec![write(), (None, vec![put("/k", "2")]), write()]);
    let answers = outcomes(&effects);
    assert_eq!(answers[&1].dot, answers[&3].dot);
    assert_eq!(answers[&3].ops, [OpOutcome::Repeated]);
    assert_eq!(node.get("/k").unwrap(), "2");
    // Two inputs of one turn.
    let mut node = Node::new(1);
    let inputs = vec![
        node.local(vec![write()]),
        node.local(vec![write(), (None, vec![put("/j", "1")])]),
    ];
    let effects = node.turn(inputs).effects;
    let repeated =
        effects.iter().filter(|effect| matches!(effect, Effect::Written { outcome, .. } if outcome.ops == [OpOutcome::Repeated]));
    assert_eq!(repeated.count(), 1);
    assert_eq!(sealed(&effects).len(), 2);
    node.check();
}

#[test]
fn a_block_answers_its_requests_by_op_index() {
    let mut node = Node::new(1);
    let one = RequestId([9; 16]);
    let two = RequestId([3; 16]);
    let writes = vec![
        (Some(one), vec![put("/c", "1"), put("/a", "1")]),
        (None, vec![put("/bb", "1")]),
        (Some(two), vec![put("/b", "2"), put("/d", "1")]),
    ];
    node.group(writes);
    let block = node.last_block();
    let answers: Vec<(RequestId, &[u32])> = block
        .answers()
        .iter()
        .map(|answer| (answer.request, answer.ops.as_slice()))
        .collect();
    assert_eq!(
        answers,
        [(two, [1, 4].as_slice()), (one, [0, 3].as_slice())]
    );
}

#[test]
fn a_delete_sees_expiry_as_reads_do() {
    let mut node = Node::new(1);
    let now = node.now.0;
    node.batch(vec![put_until("/k", "soon", now)]);
    assert_eq!(node.delete("/k"), None, "an expired value is not there");
    // In a group: an expired put of the group itself is not there either, an unexpired one is.
    let effects = node.group(alone(vec![
        put_until("/j", "x", now),
        delete("/j"),
        put_until("/j", "x", now + 1),
        delete("/j"),
    ]));
    let ops: Vec<OpOutcome> = outcomes(&effects)
        .into_values()
        .map(|outcome| outcome.ops[0])
        .collect();
    assert_eq!(
        ops,
        [
            OpOutcome::Put,
            OpOutcome::Absent,
            OpOutcome::Put,
            OpOutcome::Deleted
        ]
    );
    node.check();
}

#[test]
fn local_writes_and_received_blocks_share_a_turn() {
    let mut other = Node::new(2);
    other.put("/k", "theirs");
    let mut node = Node::new(1);
    let blocks = other.blocks();
    let mine = node.local(alone(vec![put("/k", "mine")]));
    let received = Input::Blocks {
        blocks,
        source: Source(1),
    };
    node.turn(vec![received, mine]);
    assert_eq!(
        node.row("/k").siblings().len(),
        1,
        "the write had seen the block of its own turn"
    );
    assert_eq!(node.heads().len(), 1);
    node.check();
}

#[test]
fn write_during_a_quorum_check_does_not_lift_a_late_copy_above_its_successor() {
    let [mut late, mut other] = [1, 2].map(Node::new);
    let start = late.now.0;
    let attempt = |node: &mut Node, request, op, after_ms| {
        node.replica.remove_all_duplicates(true);
        let began = LocalOp::attempt(crdt::WallTime(start + after_ms));
        node.group(vec![(Some(RequestId([request; 16])), vec![op, began])]);
    };
    attempt(&mut other, 1, put("/k", "old"), 100);
    attempt(&mut other, 2, put("/k", "new"), 200);
    attempt(&mut late, 3, put("/unrelated", "v"), 300);
    attempt(&mut late, 1, put("/k", "old"), 0);
    other.pull(&late);
    assert_eq!(
        (other.get("/k").unwrap(), other.row("/k").dots().count()),
        ("new".into(), 1)
    );
}
