//! Touches, and attempts of a request that change nothing.

use crdt::internal::{Action, QueuedWrite, Write, WriteOp};
use crdt::limits::MAX_ROW_VALUE_BYTES;
use crdt::{
    Block, Durability, Env, Expiry, LocalOp, OpOutcome, RequestId, Step, Store as _, Token,
    WallTime,
};

use crate::world::{Node, Rng, database, delete, key, outcomes, put_until};

const FAR: u64 = 1 << 50;

fn touch(at: &str, until: u64) -> LocalOp {
    LocalOp::touch(key(at), Expiry::at_unix_ms(until))
}

fn expiries(node: &Node) -> Vec<Option<u64>> {
    node.row("/k")
        .siblings()
        .iter()
        .map(|it| it.expiry.map(Expiry::unix_ms))
        .collect()
}

#[test]
fn touch_extends_shortens_and_removes_the_expiry_and_keeps_the_value() {
    for len in [1, MAX_ROW_VALUE_BYTES + 1, 1 << 16] {
        let mut node = Node::new(1);
        let dot = node.batch(vec![put_until("/k", vec![7; len], FAR)]).dot;
        for until in [FAR + 5, FAR - 5, 0, FAR] {
            assert_eq!(
                node.batch(vec![touch("/k", until)]).ops,
                [OpOutcome::Replaced]
            );
            let block = node.last_block();
            assert_eq!(
                Block::from_store(block.bytes().clone()).as_ref(),
                Ok(&block)
            );
            assert!(block.version() == 2 && block.bytes().len() < 300);
            assert_eq!(
                (node.row("/k").dots().next(), expiries(&node)),
                (dot, vec![(until > 0).then_some(until)])
            );
            assert_eq!(node.get("/k").unwrap(), vec![7; len]);
            node.check();
        }
        node.now = WallTime(FAR);
        let outcome = node.batch(vec![touch("/k", 0)]);
        assert_eq!((outcome.dot, outcome.ops), (None, vec![OpOutcome::Absent]));
    }
}

#[test]
fn touch_applies_to_an_earlier_op_of_its_batch() {
    let mut node = Node::new(1);
    let outcome = node.batch(vec![put_until("/k", "v", FAR), touch("/k", FAR + 1)]);
    assert_eq!(
        (outcome.ops, expiries(&node)),
        (
            vec![OpOutcome::Put, OpOutcome::Replaced],
            vec![Some(FAR + 1)]
        )
    );
    let outcome = node.batch(vec![delete("/k"), touch("/k", 0)]);
    assert_eq!(
        (outcome.ops, expiries(&node)),
        (vec![OpOutcome::Deleted, OpOutcome::Absent], vec![])
    );
}

#[test]
fn concurrent_touch_neither_revives_a_value_nor_beats_a_newer_one() {
    for (op, expected) in [
        (delete("/k"), vec![]),
        (put_until("/k", "new", FAR + 1), vec![Some(FAR + 1)]),
    ] {
        let mut one = Node::new(1);
        let mut other = Node::new(2);
        one.batch(vec![put_until("/k", "old", FAR)]);
        other.pull(&one);
        one.batch(vec![op]);
        other.now.0 += 1_000;
        other.batch(vec![touch("/k", 0)]);
        one.pull(&other);
        other.pull(&one);
        assert_eq!(
            (expiries(&one), expiries(&other)),
            (expected.clone(), expected)
        );
    }
}

#[test]
fn touches_converge_through_blocks_and_snapshots() {
    for seed in 0..100 {
        let mut random = Rng(seed);
        let mut nodes = [1, 2, 3].map(Node::new);
        for _ in 0..30 {
            let at = random.below(3);
            let until = [0, FAR, FAR + 1, FAR + 2][random.below(4)];
            let [node, other] = nodes
                .get_disjoint_mut([at, (at + 1 + random.below(2)) % 3])
                .unwrap();
            match random.below(8) {
                0 => drop(node.batch(vec![put_until(
                    "/k",
                    vec![0; [1, 600][random.below(2)]],
                    FAR,
                )])),
                1 | 2 => crate::snapshot::sync(node, other),
                _ => drop(node.batch(vec![touch("/k", until)])),
            }
        }
        let blocks: Vec<Block> = nodes.iter().flat_map(Node::blocks).collect();
        let mut merged = Node::new(4);
        merged.deliver(blocks, 1);
        merged.check();
        let [first, rest @ ..] = &mut nodes;
        for other in rest {
            crate::snapshot::sync(first, other);
        }
        assert_eq!(first.rows(), merged.rows(), "seed {seed}");
        assert_eq!(first.replica.meta().digest, merged.replica.meta().digest);
    }
}

#[test]
fn attempt_of_a_delete_that_finds_nothing_removes_no_later_put() {
    let mut node = Node::new(1);
    node.batch(vec![put_until("/expired", "v", 1)]);
    let attempt = |node: &mut Node| {
        let ops = vec![delete("/k"), delete("/expired"), LocalOp::attempt(node.now)];
        let outcome = outcomes(&node.group(vec![(Some(RequestId([1; 16])), ops)]))
            .pop_first()
            .unwrap()
            .1;
        assert_eq!(
            (outcome.dot, outcome.ops),
            (None, vec![OpOutcome::Absent; 2])
        );
    };
    attempt(&mut node);
    assert!(
        node.row("/expired").is_empty(),
        "a slower clock would still show it"
    );
    node.put("/k", "later");
    attempt(&mut node);
    assert_eq!(node.get("/k").unwrap(), "later");
}

#[test]
fn batch_that_touches_too_many_bytes_is_refused() {
    let mut node = Node::new(1);
    let value = bytes::Bytes::from(vec![7; 1 << 20]);
    let keys: Vec<String> = (0..64).map(|n| format!("/{n}")).collect();
    for at in &keys {
        node.put(at, value.clone());
    }
    let touches: Vec<_> = keys.iter().map(|at| touch(at, FAR)).collect();
    let effects = node.group(vec![(None, touches.clone())]);
    assert!(matches!(
        effects[..],
        [crdt::Effect::Refused {
            refusal: crdt::WriteRefusal::BatchTooLarge { .. },
            ..
        }]
    ));
    assert!(node.batch(touches[..60].to_vec()).dot.is_some());
}

#[test]
fn touch_of_a_surplus_copy_passes_to_the_copy_that_counts() {
    for arrives_late in [false, true] {
        let [mut lower, mut higher, mut third] = [1, 2, 3].map(Node::new);
        higher.now = WallTime(lower.now.0 + 3_000);
        for node in [&mut lower, &mut higher] {
            node.group(vec![(
                Some(RequestId([1; 16])),
                vec![put_until("/k", "v", FAR)],
            )]);
        }
        third.pull(&lower);
        third.batch(vec![touch("/k", 0)]);
        for from in if arrives_late {
            [&higher, &third]
        } else {
            [&third, &higher]
        } {
            lower.pull(from);
        }
        higher.pull(&third);
        for node in [&lower, &higher] {
            assert_eq!(expiries(node), [None]);
            node.check();
        }
    }
}

/// Puts a value that keeps the expiry, at the node with this number.
fn update(node: &mut Node, number: u8) {
    let ops = vec![WriteOp::new(key("/k"), Action::Update("new".into()))];
    let writes = vec![QueuedWrite {
        token: Token(1),
        write: Write {
            add_only: crdt::internal::AddOnly::default(),
            ops,
            ..Write::default()
        },
    }];
    let mut env = Env {
        now: node.now,
        signer: &crdt::testing::FakeSigner([number; 32]),
        random: &mut || 7,
    };
    let mut turn = node.replica.begin();
    let view = node.store.view(&database()).unwrap();
    node.replica
        .handle_writes(writes, &mut env, &view, &mut turn)
        .unwrap();
    let step = node.replica.finish(turn);
    Step::commit_all(vec![step], &mut node.store, Durability::Buffered).unwrap();
}

/// The model: a holder renews a value, while an offline replica does any three of updating, shortening and renewing it for less.
/// Every node has the renewal as soon as it has both sides, in either order.
#[test]
fn renewal_survives_the_touches_and_updates_that_had_not_seen_it() {
    for steps in 0..4_u64.pow(3) {
        let [mut holder, mut replica, mut lagging] = [1, 2, 3].map(Node::new);
        for node in [&mut holder, &mut lagging] {
            node.replica.remove_all_duplicates(true);
        }
        holder.batch(vec![put_until("/k", "old", FAR)]);
        replica.pull(&holder);
        holder.batch(vec![touch("/k", FAR + 600_000)]);
        for step in [1, 4, 16].map(|unit| steps / unit % 4) {
            match step {
                0 => update(&mut replica, 2),
                _ => drop(replica.batch(vec![touch("/k", FAR - 2_000 + step * 1_000)])),
            }
        }
        let online = holder.blocks();
        let offline = replica.blocks();
        for node in [&mut holder, &mut replica, &mut lagging] {
            for block in offline.iter().chain(&online) {
                node.deliver(vec![block.clone()], 1);
            }
            assert_eq!(expiries(node), [Some(FAR + 600_000)], "{steps}");
            node.check();
        }
        // A node that has seen the renewal can shorten it.
        update(&mut replica, 2);
        replica.batch(vec![touch("/k", FAR)]);
        holder.pull(&replica);
        assert_eq!(expiries(&holder), [Some(FAR)], "{steps}");
    }
}

#[test]
fn update_inherits_no_touch_of_an_earlier_value_and_none_that_is_shorter() {
    for own in [put_until("/k", "other", FAR), touch("/k", FAR + 9_000)] {
        let mut one = Node::new(1);
        let mut other = Node::new(2);
        one.batch(vec![put_until("/k", "old", FAR)]);
        other.pull(&one);
        one.batch(vec![touch("/k", FAR + 1_000)]);
        other.batch(vec![own]);
        update(&mut other, 2);
        let before = expiries(&other);
        other.pull(&one);
        assert_eq!(expiries(&other), before);
    }
}

#[test]
fn inherited_touch_does_not_shorten_a_renewed_update() {
    let mut one = Node::new(1);
    let mut other = Node::new(2);
    for op in [
        put_until("/k", "old", FAR),
        touch("/k", 0),
        touch("/k", FAR),
    ] {
        one.batch(vec![op]);
    }
    other.pull(&one);
    one.batch(vec![touch("/k", FAR + 120)]);
    update(&mut other, 2);
    other.batch(vec![touch("/k", FAR + 600)]);
    other.pull(&one);
    assert_eq!(expiries(&other), [Some(FAR + 600)]);
}
