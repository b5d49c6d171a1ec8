//! The application API in each mode, and the examples.

#[path = "../../examples/shopping/main.rs"]
#[expect(unreachable_pub, reason = "the example's `main`")]
mod shopping;
#[path = "../../examples/tickets.rs"]
#[expect(dead_code, reason = "the example's `main`")]
mod tickets;
#[path = "../../examples/till.rs"]
#[expect(unreachable_pub, reason = "the example's `main`")]
mod till;

use std::path::Path;
use std::time::Duration;

use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use harness::embedded::{eventually, key, name};
use hoarder::fleet::DatabaseSettings;
use hoarder::{Batch, Builder, Change, Database, Entry, ErrorKind, Kvdb, NetworkKey, Op, Stream};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};

fn builder(directory: &Path, name: &str) -> Builder {
    Kvdb::builder(directory.join(name)).listen(([127, 0, 0, 1], 0).into())
}

async fn join(directory: &Path, name: &str, token: &str) -> Kvdb {
    builder(directory, name).join(token).open().await.unwrap()
}

async fn next(watch: &mut Stream<Change>) -> String {
    match watch.next().await.unwrap().unwrap() {
        Change::Put(entry) => format!("{} {}", entry.key, entry.value.len()),
        Change::Deleted(key) => format!("{key} deleted"),
        other => format!("{other:?}"),
    }
}

fn increment(old: Option<&[u8]>) -> Option<Vec<u8>> {
    old.map_or(0, |old| old[0])
        .checked_add(1)
        .map(|new| vec![new])
}

async fn check_verbs(db: &Database) {
    let batch = Batch::new().put(key("/w/k"), "1").put(key("/w/other"), "1");
    db.batch(batch).await.unwrap();
    let mut one = db.watch_key("/w/k").await.unwrap();
    assert_eq!(
        [next(&mut one).await, next(&mut one).await],
        ["/w/k 1", "Listed"]
    );
    for other in ["/w/k/child", "/w/k2"] {
        db.put(other, "x").await.unwrap();
    }
    db.put("/w/k", vec![0; 100_000]).await.unwrap();
    assert_eq!(next(&mut one).await, "/w/k 100000");
    assert!(db.delete("/w/k").await.unwrap().dot.is_some());
    assert_eq!(next(&mut one).await, "/w/k deleted");
    let mut below = db.watch("/w/k").await.unwrap();
    assert_eq!(
        [next(&mut below).await, next(&mut below).await],
        ["/w/k/child 1", "Listed"]
    );
    assert_eq!(db.list("/w").await.unwrap().count().await, 3);

    let expiring = Op::put_for(key("/n"), vec![0], Duration::from_secs(3_600));
    db.batch(expiring).await.unwrap();
    let expiry = db.get("/n").await.unwrap().unwrap().expiry;
    try_join_all((0..8).map(|_| db.update("/n", increment)))
        .await
        .unwrap();
    let counted = db.get("/n").await.unwrap().unwrap();
    assert_eq!((&counted.value[..], counted.expiry), (&[8][..], expiry));
    assert_eq!(db.update("/n", |_| None::<String>).await.unwrap(), None);

    // An update leaves a sibling that no quorum has ordered for the merge.
    for value in [1, 5] {
        let beside = Op::put(key("/c"), vec![value]).seen([]);
        db.batch(beside).await.unwrap();
    }
    db.update("/c", increment).await.unwrap();
    let concat = |all: &[Entry]| all.iter().map(|it| it.value[0]).collect::<Vec<_>>();
    assert_eq!(db.resolve("/c", concat).await.unwrap().unwrap(), [6, 1][..]);
    assert_eq!(db.resolve("/c", concat).await.unwrap(), None);
    assert_eq!(db.siblings("/c").await.unwrap().len(), 1);

    let taken = db.batch(Op::put(key("/c"), "").if_absent()).await;
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::ConditionFailed);
    assert_eq!(db.get("/..").await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handle_behaves_alike_in_every_mode() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let alone = Kvdb::builder(directory.join("alone")).open().await.unwrap();
    assert!(alone.node().streams().is_none());
    check_verbs(&alone.database("a").await.unwrap()).await;

    let first = builder(directory, "first").found().open().await.unwrap();
    let settings = DatabaseSettings {
        holders: 1,
        durability: None,
    };
    first
        .fleet()
        .unwrap()
        .create(&name("one"), settings)
        .await
        .unwrap();
    first.database("edge").await.unwrap();
    let second = join(directory, "second", &first.invite().await.unwrap()).await;
    // One of the two forwards every call.
    for member in [&first, &second] {
        let db = member.database("one").await.unwrap();
        check_verbs(&db).await;
        let all: Vec<_> = db.list("/").await.unwrap().try_collect().await.unwrap();
        let deletes = all.into_iter().map(|entry| Op::delete(entry.key));
        db.batch(deletes.fold(Batch::new(), Batch::op))
            .await
            .unwrap();
    }

    let token = first.invite_replica(&["edge"]).await.unwrap();
    let edge = join(directory, "edge", &token).await;
    let db = edge.database("edge").await.unwrap();
    check_verbs(&db).await;
    db.synced().await.unwrap();
    assert_eq!(
        edge.database("one").await.unwrap_err().kind(),
        ErrorKind::NoDatabase
    );
    assert_eq!(edge.invite().await.unwrap_err().kind(), ErrorKind::Invalid);
    let mut changes = edge.replica().unwrap().changes();
    // The status is sampled, and can lag behind `synced`.
    while !changes.next().await.unwrap().connected {}
    first
        .fleet()
        .unwrap()
        .remove_replica(edge.node().peer_id())
        .await
        .unwrap();
    while !changes.next().await.unwrap().removed {}
    assert_eq!(db.synced().await.unwrap_err().kind(), ErrorKind::NoDatabase);

    for kvdb in [&alone, &edge, &second, &first] {
        kvdb.close().await.unwrap();
    }
    assert_eq!(
        alone.database("a").await.unwrap_err().kind(),
        ErrorKind::Closed
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_with_one_key_sync_and_count_conflicts_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let secret = NetworkKey::new([7; 32]);
    let open = async |name, seeds: &[&str]| {
        let kvdb = builder(directory.path(), name)
            .peers(secret, seeds)
            .open()
            .await
            .unwrap();
        (kvdb.database("d").await.unwrap(), kvdb)
    };
    let count = async |kvdb: &Kvdb| {
        let database = kvdb.node().database(&name("d")).await.unwrap();
        database.count_conflicts().await.unwrap()
    };
    let (a, first) = open("a", &[]).await;
    let (b, second) = open("b", &[]).await;
    // Enough keys for the count to be saved.
    let puts = (0..10_000).map(|n| Op::put(key(&format!("/{n}")), "a"));
    a.batch(puts.fold(Batch::new(), Batch::op)).await.unwrap();
    for key in ["/1", "/2", "/3", "/only-b"] {
        b.put(key, "b").await.unwrap();
    }
    assert_eq!(count(&first).await, 0);
    second.close().await.unwrap();

    let seed = first.node().listen_addresses()[0].to_string();
    let (b, second) = open("b", &[&seed]).await;
    b.synced().await.unwrap();
    assert_eq!([count(&first).await, count(&second).await], [3, 3]);
    b.put("/1", "resolved").await.unwrap();
    b.put("/only-b", "again").await.unwrap();
    b.synced().await.unwrap();
    assert_eq!([count(&first).await, count(&second).await], [2, 2]);
    second.close().await.unwrap();
    first.close().await.unwrap();

    let (a, first) = open("a", &[]).await;
    a.delete("/2").await.unwrap();
    // Ready at its first poll, so without a scan.
    let database = first.node().database(&name("d")).await.unwrap();
    let saved = futures::FutureExt::now_or_never(database.count_conflicts());
    assert_eq!(saved.unwrap().unwrap(), 1);
    first.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_database_counts_every_member_that_has_opened() {
    let mut members = vec![Kvdb::temporary().found().open().await.unwrap()];
    for (holders, database) in [(2, "two"), (3, "three")] {
        let token = members[0].invite().await.unwrap();
        members.push(Kvdb::temporary().join(&token).open().await.unwrap());
        members[0].database(database).await.unwrap();
        let fleet = members[0].fleet().unwrap();
        let view = fleet.look(move |controller, _| controller.database_view(&name(database)));
        let view = view.await.unwrap().unwrap();
        assert_eq!((view.holders, view.durability.needed()), (holders, 2));
    }
    for member in members {
        member.close().await.unwrap();
    }
}

#[test]
fn shopping_example_resolves_its_conflict() {
    shopping::main().unwrap();
}

#[test]
fn till_example_syncs_its_offline_sales() {
    till::main().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tickets_example_continues_without_one_instance() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = vec![builder(directory.path(), "1").found().open().await.unwrap()];
    for name in ["2", "3"] {
        let token = members[0].invite().await.unwrap();
        members.push(join(directory.path(), name, &token).await);
    }
    let ticket = async |kvdb: &Kvdb| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let mut reply = String::new();
        tokio::select! {
            served = tickets::serve(kvdb, listener) => panic!("{served:?}"),
            _ = client.read_to_string(&mut reply) => reply,
        }
    };
    assert_eq!(ticket(&members[0]).await, "1\n");
    assert_eq!(ticket(&members[1]).await, "2\n");
    for member in &members {
        eventually("three ready holders", async || {
            let placement = member.fleet()?.placement(&name("tickets")).await.ok()?;
            (placement.ready.len() == 3).then_some(())
        })
        .await;
    }
    members.remove(0).close().await.unwrap();
    assert_eq!(ticket(&members[1]).await, "3\n");
    for member in members {
        member.close().await.unwrap();
    }
}
