//! R21: 500 writers with 100 concurrent blocks each, and a chain of 200,000 blocks.

use bytes::Bytes;
use crdt::testing::FakeSigner;
use crdt::{Author, Block, Change, DatabaseId, Dot, Draft, Heads, Key, Op, Stamp};
use simulations::checkers;
use simulations::scenario::{Faults, Scenario, Topology, Workload};
use simulations::time::Time;
use simulations::world::World;

const WRITERS: u64 = 500;
const BLOCKS_PER_WRITER: u64 = 100;
const CHAIN: u64 = 200_000;

/// A chain of one writer's blocks, concurrent with all others.
fn branch(database: DatabaseId, writer: u64, count: u64) -> Vec<Block> {
    let signer = FakeSigner([1; 32]);
    let author = Author {
        public_key: [1; 32],
        nonce: writer,
    };
    let replica = author.replica(&database);
    let mut heads = Heads::default();
    let mut last: Option<Dot> = None;
    let key = Key::parse(&format!("/writers/{writer}")).unwrap();
    (1..=count)
        .map(|seq| {
            let change = Change::Put {
                value: Bytes::from(format!("{writer}/{seq}")),
                expiry: None,
            };
            let op = Op {
                key: key.clone(),
                change,
                superseded: last.into_iter().collect(),
                kept: Vec::new(),
            };
            let parents = heads.parents(Some(replica));
            let stamp = Stamp((writer << 32) + seq);
            let draft = Draft {
                database,
                author,
                seq,
                stamp,
                parents,
                ops: vec![op],
                answers: Vec::new(),
            };
            let block = Block::seal(draft, &signer).unwrap();
            heads.merge(&block);
            last = Some(block.dot());
            block
        })
        .collect()
}

/// Replicates the blocks along a line of three nodes.
fn spread(name: &str, make: impl Fn(DatabaseId) -> Vec<Block>) {
    let scenario = Scenario {
        nodes: 3,
        topology: Topology::Line,
        workload: Workload {
            clients: 0,
            ..Workload::default()
        },
        faults: Faults {
            gap_ms: 0,
            ..Faults::default()
        },
        ..Scenario::default()
    };
    let mut world = World::new(&scenario, 1, checkers::all(&scenario));
    while world.step(Time::secs(2)) {}
    let database = world.view().databases()[0];
    let blocks = make(database);
    for some in blocks.chunks(200) {
        world.deliver(0, some.to_vec());
    }
    let all = |world: &World| {
        let have = |node| {
            world
                .view()
                .replica(node, &database)
                .map_or(0, |replica| replica.meta().revision)
        };
        (0..3).all(|node| have(node) == blocks.len() as u64)
    };
    let mut until = Time::secs(2);
    while !all(&world) && until < Time::secs(900) && world.violation().is_none() {
        until = until + Time::ms(250);
        while world.step(until) {}
    }
    world.finish();
    assert_eq!(world.violation(), None, "{name}");
    assert!(
        all(&world) && world.all_equal(),
        "{name}: no convergence after {until} s"
    );
    let frames = world.counters().get("frames_sent").copied().unwrap_or(0);
    // Blocks are not requested one by one. The count includes acknowledgements.
    assert!(
        frames < blocks.len() as u64 / 4 + 500,
        "{name}: {frames} frames for {} blocks",
        blocks.len()
    );
}

#[test]
#[ignore = "slow"]
fn r21_many_concurrent_writers_and_a_long_chain_replicate_in_few_frames() {
    spread("writers", |database| {
        let mut branches: Vec<_> = (0..WRITERS)
            .map(|writer| branch(database, writer, BLOCKS_PER_WRITER).into_iter())
            .collect();
        // Interleave the writers.
        (0..BLOCKS_PER_WRITER)
            .flat_map(|_| {
                branches
                    .iter_mut()
                    .filter_map(Iterator::next)
                    .collect::<Vec<_>>()
            })
            .collect()
    });
    spread("chain", |database| branch(database, 0, CHAIN));
}
