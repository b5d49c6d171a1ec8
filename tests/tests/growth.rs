//! What a node costs does not grow with what it keeps: what is read at its start, and its memory while all of it is read and sent.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;

use kvdb::{Batch, CompactOptions, Durability, Key, Node as Library, NodeOptions};

use crate::cluster::{Node, wait_equal};
use crate::crash::{Disk, Field, ask, at};
use crate::kills::peak_memory;

/// What a node may take beyond what it took with less: full buffers, and what is on its way. All of it would be more.
const MAX_MORE_MIB: u64 = 32;

/// With `KVDB_TEST_FULL=1` ten times as much of everything.
fn scale(usual: u64) -> u64 {
    if std::env::var_os("KVDB_TEST_FULL").is_some() {
        10 * usual
    } else {
        usual
    }
}

/// A node whose caches are full in every test, so that only what is kept beside them can grow.
fn small(cache_mib: u64) -> Node {
    let mut node = Node::new();
    node.env.push((
        "KVDB_STORE_BLOCK_CACHE_MIB",
        PathBuf::from(cache_mib.to_string()),
    ));
    node.env
        .push(("KVDB_STORE_WRITE_BUFFER_MIB", PathBuf::from("16")));
    node
}

fn peak_mib(node: &Node) -> u64 {
    peak_memory(node.child.as_ref().unwrap().id()) >> 10
}

fn key(n: u64) -> Key {
    Key::parse(&format!("/k/{n:09}")).unwrap()
}

async fn open(node: &Node) -> (Library, kvdb::Database) {
    let options = NodeOptions::new(node.dir.path().join("data")).durability(Durability::Buffered);
    let library = Library::open(options).await.unwrap();
    let db = library.database(&"demo".parse().unwrap()).await.unwrap();
    (library, db)
}

/// Lists everything, and keeps nothing of it.
fn read_all(http: u16) -> usize {
    let mut socket = TcpStream::connect(("127.0.0.1", http)).unwrap();
    write!(
        socket,
        "GET /v1/databases/demo/list HTTP/1.0\r\nHost: 127.0.0.1:{http}\r\n\r\n"
    )
    .unwrap();
    let (mut buffer, mut last, mut bytes) = (vec![0; 1 << 16], Vec::new(), 0);
    loop {
        let count = socket.read(&mut buffer).unwrap();
        if count == 0 {
            assert!(
                String::from_utf8_lossy(&last).contains("\"end\""),
                "the listing is not whole"
            );
            return bytes;
        }
        bytes += count;
        last.extend_from_slice(&buffer[..count]);
        last.drain(..last.len().saturating_sub(200));
    }
}

/// What a node costs that has so many puts, and a delete for every fourth, behind it.
#[derive(Debug)]
struct Cost {
    /// Reads of files at a start, up to the first value; `None` where they cannot be counted.
    reads: u64,
    /// MiB at most until then.
    started: u64,
    /// MiB at most after everything was listed, and sent to another node.
    used: u64,
    /// MiB at most of that other node.
    other: u64,
}

async fn cost(puts: u64) -> Cost {
    let (mut node, mut other) = (small(1), small(1));
    let (library, db) = open(&node).await;
    for n in 0..puts {
        db.put(&key(n), vec![b'v'; 100]).await.unwrap();
        if n % 4 == 3 {
            db.delete(&key(n - 1)).await.unwrap();
        }
    }
    // As few files as there can be, so that none are rewritten behind the start.
    db.compact(&CompactOptions::default(), |_| {})
        .await
        .unwrap();
    library.close().await.unwrap();
    let disk = Disk::under(&mut node);
    node.start(&[]);
    assert_eq!(
        ask(node.http, "GET", &at("/k/000000000"), b"").unwrap().0,
        200
    );
    let (reads, started) = (disk.calls()[2], peak_mib(&node));
    read_all(node.http);
    other.start(&[node.peer]);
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
async fn s13_s14_a_start_a_listing_and_a_sync_cost_the_same_memory_with_ten_times_the_keys() {
    let few = scale(10_000);
    let (small, large) = (cost(few).await, cost(10 * few).await);
    println!("{few} puts: {small:?}\n{} puts: {large:?}", 10 * few);
    // Each table costs some reads when it is opened, and there are a few more of them; its data would be thousands.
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
async fn s15_memory_keeps_to_its_bounds_with_fifty_times_the_cache_and_a_slow_disk_only_slows_writes()
 {
    let (mut node, mut other) = (small(1), small(1));
    let (library, db) = open(&node).await;
    let keys = scale(150_000);
    for first in (0..keys).step_by(1_000) {
        let value = || {
            std::iter::repeat_with(|| rand::random_range(b'!'..b'~'))
                .take(400)
                .collect::<Vec<_>>()
        };
        db.batch((first..first + 1_000).fold(Batch::new(), |batch, n| batch.put(key(n), value())))
            .await
            .unwrap();
    }
    library.close().await.unwrap();
    let disk = Disk::under(&mut node);
    node.start(&[]);
    other.start(&[]);
    let rest = peak_mib(&other);
    other.kill();
    for _ in 0..2_000 {
        let n = rand::random_range(0..keys);
        assert_eq!(
            ask(node.http, "GET", &at(&format!("/k/{n:09}")), b"")
                .unwrap()
                .0,
            200
        );
    }
    read_all(node.http);
    other.start(&[node.peer]);
    wait_equal(&[&node, &other], |there| there == keys);
    let used = [peak_mib(&node), peak_mib(&other)];
    println!("{rest} MiB at rest, {used:?} after reading and syncing");
    // Beyond the full caches, less than the values alone.
    assert!(
        used.iter().all(|used| *used < rest + 17 + 2 * MAX_MORE_MIB),
        "{used:?} MiB, {rest} at rest"
    );
    disk.set(Field::Rate, 1 << 20);
    for n in 0..SLOW_PUTS {
        let path = format!("{}?durability=buffered", at(&format!("/w/{n}")));
        assert_eq!(
            ask(node.http, "PUT", &path, &vec![b'v'; 20_000]).unwrap().0,
            200
        );
        assert_eq!(node.get("/healthz").unwrap().0, 200);
    }
    disk.heal();
    wait_equal(&[&node, &other], |there| there == keys + SLOW_PUTS);
}
