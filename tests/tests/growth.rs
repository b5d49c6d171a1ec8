//! Startup reads and memory use do not grow with the amount of data.

use harness::disk::{Disk, Field};
use harness::embedded::key;
use harness::{Node, http, memory, scale, wait_equal};
use kvdb::{Batch, CompactOptions, Key};

use crate::support::{buffered, open_demo};

/// The allowance for full buffers and data in flight. Keeping all data would exceed it.
const MAX_MORE_MIB: u64 = 32;

/// A node with caches so small that they are always full.
fn small(cache_mib: u64) -> Node {
    let mut node = Node::demo().keyed();
    node.set("KVDB_STORE_BLOCK_CACHE_MIB", cache_mib.to_string())
        .set("KVDB_STORE_WRITE_BUFFER_MIB", "16")
        .set("KVDB_STORE_TRASH", "false");
    node
}

fn peak_mib(node: &Node) -> u64 {
    memory(node.pid(), "VmHWM") >> 20
}

fn numbered(n: u64) -> Key {
    key(&format!("/k/{n:09}"))
}

/// Lists everything and discards it.
fn read_all(node: &Node) {
    let listing = http::stream(&node.url(), "/v1/databases/demo/list", "");
    assert!(
        http::tail(listing.unwrap()).contains("\"end\""),
        "the listing is incomplete"
    );
}

/// The resource use of a node after a number of puts, with a delete for every fourth.
#[derive(Debug)]
struct Cost {
    /// File reads from the start until the first get.
    reads: u64,
    /// Peak memory in MiB until then.
    started: u64,
    /// Peak memory in MiB after a full listing and a sync.
    used: u64,
    /// Peak memory in MiB of the node that received the sync.
    other: u64,
}

async fn cost(puts: u64) -> Cost {
    let mut node = small(1);
    let mut other = small(1);
    let (library, db) = open_demo(buffered(node.path("data"))).await;
    for n in 0..puts {
        db.put(&numbered(n), vec![b'v'; 100]).await.unwrap();
        if n % 4 == 3 {
            db.delete(&numbered(n - 1)).await.unwrap();
        }
    }
    // Compacts now, so that no background compaction runs at the start.
    db.compact(&CompactOptions::default(), |_| {})
        .await
        .unwrap();
    library.close().await.unwrap();
    let disk = Disk::under(&mut node);
    node.start();
    assert_eq!(node.read("/k/000000000").unwrap().status, 200);
    let reads = disk.calls()[2];
    let started = peak_mib(&node);
    read_all(&node);
    other.start_with(&[node.peer]);
    wait_equal(&[&node, &other], |keys| keys == puts - puts / 4);
    Cost {
        reads,
        started,
        used: peak_mib(&node),
        other: peak_mib(&other),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux for fault injection"]
async fn startup_reads_and_memory_do_not_grow_with_the_key_count() {
    let few = scale(10_000, 100_000);
    let small = cost(few).await;
    let large = cost(10 * few).await;
    println!("{few} puts: {small:?}\n{} puts: {large:?}", 10 * few);
    // Opening the additional tables takes a few reads. Reading their data would take thousands.
    assert!(
        large.reads <= 5 * small.reads,
        "a start reads more of a longer history"
    );
    let more = [
        (large.started, small.started),
        (large.used, small.used),
        (large.other, small.other),
    ]
    .map(|(large, small)| large.saturating_sub(small));
    assert!(
        more.iter().all(|more| *more < MAX_MORE_MIB),
        "{more:?} MiB more with ten times the keys"
    );
}

/// Puts of 20 kB, 10 MB together, while the disk takes 1 MiB a second.
const SLOW_PUTS: u64 = 500;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux for fault injection"]
async fn memory_stays_bounded_with_data_beyond_the_cache() {
    let mut node = small(1);
    let mut other = small(1);
    let (library, db) = open_demo(buffered(node.path("data"))).await;
    let keys = scale(150_000, 1_500_000);
    for first in (0..keys).step_by(1_000) {
        let value = || {
            std::iter::repeat_with(|| rand::random_range(b'!'..b'~'))
                .take(400)
                .collect::<Vec<_>>()
        };
        db.batch(
            (first..first + 1_000).fold(Batch::new(), |batch, n| batch.put(numbered(n), value())),
        )
        .await
        .unwrap();
    }
    library.close().await.unwrap();
    let disk = Disk::under(&mut node);
    node.start();
    other.start();
    let rest = peak_mib(&other);
    other.kill();
    for _ in 0..2_000 {
        let n = rand::random_range(0..keys);
        assert_eq!(node.read(&format!("/k/{n:09}")).unwrap().status, 200);
    }
    read_all(&node);
    other.start_with(&[node.peer]);
    wait_equal(&[&node, &other], |there| there == keys);
    let used = [peak_mib(&node), peak_mib(&other)];
    println!("{rest} MiB at rest, {used:?} after reading and syncing");
    // The allowance beyond the caches is smaller than the data.
    assert!(
        used.iter().all(|used| *used < rest + 17 + 2 * MAX_MORE_MIB),
        "{used:?} MiB, {rest} at rest"
    );
    disk.set(Field::Rate, 1 << 20);
    for n in 0..SLOW_PUTS {
        assert_eq!(
            node.put(
                &format!("/w/{n}"),
                vec![b'v'; 20_000],
                "?durability=buffered"
            )
            .unwrap()
            .status,
            200
        );
        assert_eq!(node.get("/healthz").unwrap().status, 200);
    }
    disk.heal();
    wait_equal(&[&node, &other], |there| there == keys + SLOW_PUTS);
}
