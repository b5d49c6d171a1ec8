//! The async client against real nodes.

mod portable;
mod scripted;

use std::time::Duration;

use daemon::testing::Cluster;
use futures::FutureExt as _;
use futures::future::join_all;
use kvdb_client::problem::Code;
use kvdb_client::{
    AsyncDatabase, AsyncWatch, Client, Condition, Key, Op, ReadOptions, Version, WatchEvent,
    WriteOptions,
};

use crate::support::{Mode, TestNode, holder_and_other, in_both_modes};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a test on one thread, so that the client's tasks advance only while the test waits.
fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, test).await.unwrap() })
}

fn open(client: &Client) -> AsyncDatabase {
    client.to_async().unwrap().database(&"d".parse().unwrap())
}

fn key(name: impl std::fmt::Display) -> Key {
    name.to_string().parse().unwrap()
}

/// The kind and key of the next event. Cancels `next` whenever it would wait.
async fn event(watch: &mut AsyncWatch) -> String {
    loop {
        if let Some(WatchEvent::Event { kind, data, .. }) =
            watch.next().now_or_never().map(Result::unwrap)
        {
            return kind + data["key"].as_str().unwrap_or_default();
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

in_both_modes!(update_resolve_and_key_watch_work_in_both_clients);
fn update_resolve_and_key_watch_work_in_both_clients(mode: Mode) {
    let node = mode.start();
    let client = Client::new([node.url()]).unwrap();
    let database = open(&client);
    let blocking = client.database(&"d".parse().unwrap());
    let k = key("/a/k");
    let read = ReadOptions::default();
    let write = WriteOptions::default();
    let increment = |old: Option<&[u8]>| Some([old.map_or(0, |old| old[0]) + 1]);
    let concat = |all: &[Version]| all.iter().map(|it| it.value[0]).collect::<Vec<_>>();
    let add_sibling = || node.db("PUT", "keys/a/k?seen=", &[100]);
    let expiring = WriteOptions {
        ttl: Some(TIMEOUT * 60),
        ..WriteOptions::default()
    };
    assert_eq!(
        blocking.update(&k, &expiring, increment).unwrap(),
        Some(vec![1])
    );
    run(async {
        let updates = join_all((0..8).map(|_| database.update(&k, &write, increment))).await;
        assert!(updates.iter().all(Result::is_ok), "{updates:?}");
        let counted = database.siblings(&k, &read).await.unwrap();
        assert!(
            counted[0].value == [9] && counted[0].expires_ms.is_some(),
            "{counted:?}"
        );
        add_sibling();
        assert_eq!(
            database.resolve(&k, &write, concat).await.unwrap(),
            Some(vec![100, 9])
        );

        node.db("PUT", "keys/a/before", b"");
        let mut watch = database.watch_key(&k, "list", true, &read);
        assert_eq!(
            [event(&mut watch).await, event(&mut watch).await],
            ["put/a/k", "listed"]
        );
        for other in ["keys/a/k/child", "keys/a/after"] {
            node.db("PUT", other, b"");
        }
        node.db("DELETE", "keys/a/k", b"");
        assert_eq!(event(&mut watch).await, "delete/a/k");
    });
    assert_eq!(blocking.resolve(&k, &write, concat).unwrap(), None);
    add_sibling();
    add_sibling();
    assert_eq!(blocking.resolve(&k, &write, concat).unwrap(), None);
    node.db("PUT", "keys/a/k?seen=", &[7]);
    assert_eq!(
        blocking.resolve(&k, &write, concat).unwrap(),
        Some(vec![7, 100, 100])
    );
}

in_both_modes!(every_call_works);
fn every_call_works(mode: Mode) {
    let node = mode.start();
    let database = open(&Client::new([node.url()]).unwrap());
    let read = ReadOptions::default();
    let write = WriteOptions::default();
    let only = |condition| WriteOptions {
        condition: Some(condition),
        ..WriteOptions::default()
    };
    run(async {
        let mut watch = database.watch("/rack", "list", false);
        assert_eq!(event(&mut watch).await, "listed");
        let odd = key("/a \"b\"/%2F?é");
        for value in [vec![], vec![0, 0xff], vec![7; 100_000]] {
            let create = only(Condition::IfAbsent);
            let rivals = join_all((0..4).map(|_| database.put(&odd, &value, &create))).await;
            let (won, lost): (Vec<_>, Vec<_>) = rivals.into_iter().partition(Result::is_ok);
            let lost: Vec<_> = lost
                .into_iter()
                .map(|lost| lost.unwrap_err().code())
                .collect();
            assert_eq!(lost, [Some(Code::ConditionFailed); 3]);
            let found = database.get(&odd, &read).await.unwrap().unwrap();
            assert_eq!(
                (found.bytes, Some(&found.dot)),
                (value, won[0].as_ref().unwrap().dot.as_ref())
            );
            let unchanged = only(Condition::IfMatch(found.dot.parse().unwrap()));
            database.delete(&odd, &unchanged).await.unwrap();
            let error = database.put(&odd, b"", &unchanged).await.unwrap_err();
            assert_eq!(error.code(), Some(Code::ConditionFailed));
            assert_eq!(database.get(&odd, &read).await.unwrap(), None);
        }
        let ops = [Op::Put(key("/rack/1"), vec![b'x'; 200_000])];
        database.batch(&ops, &write).await.unwrap();
        assert_eq!(event(&mut watch).await, "put/rack/1");
        let mut listing = database.list("/rack").await.unwrap();
        assert_eq!(listing.next().await.unwrap().unwrap().value.len(), 200_000);
        assert_eq!(listing.next().await.unwrap(), None);
        let brief = WriteOptions {
            ttl: Some(TIMEOUT),
            ..write
        };
        database.put(&key("/brief"), b"", &brief).await.unwrap();
    });
    assert!(
        node.db("GET", "keys/brief", b"")
            .header("kvdb-expires-ms")
            .is_some()
    );
}

#[test]
fn calls_move_to_the_holder() {
    let [holder, other] = holder_and_other();
    let database = open(&Client::new([other.url(), holder.url()]).unwrap());
    let was_called = |node: &TestNode| {
        node.send("GET", "/metrics", &[], b"")
            .text()
            .contains("route=\"put\",status=\"200\"")
    };
    run(async {
        while !was_called(&holder) {
            database
                .put(&key("/a"), b"", &WriteOptions::default())
                .await
                .unwrap();
        }
    });
    assert!(was_called(&other));
}

#[test]
fn writes_and_watch_survive_the_death_of_their_server() {
    let mut cluster = Cluster::start(3).unwrap();
    cluster.database("d").unwrap();
    let database = open(&Client::new(cluster.urls()).unwrap().with_retries(TIMEOUT));
    let keys: Vec<_> = (0..40).map(key).collect();
    let options = WriteOptions::default();
    run(async {
        let mut watch = database.watch("", "list", true);
        assert_eq!(event(&mut watch).await, "listed");
        let put_all = || {
            join_all(
                keys.iter()
                    .map(|key| database.put(key, key.as_bytes(), &options)),
            )
        };
        let mut puts = Box::pin(put_all());
        assert!((&mut puts).now_or_never().is_none());
        std::thread::scope(|scope| drop(scope.spawn(|| cluster.kill(0).unwrap())));
        for written in puts.await {
            assert_eq!(written.unwrap().confirmed, Some(true));
        }
        let values = database
            .get_many(&keys, &ReadOptions::default())
            .await
            .unwrap();
        assert!(
            values
                .iter()
                .flatten()
                .map(|value| &value.bytes[..])
                .eq(keys.iter().map(Key::as_bytes))
        );
        let mut unseen: Vec<_> = keys.iter().map(|key| format!("put{key}")).collect();
        while !unseen.is_empty() {
            let event = event(&mut watch).await;
            unseen.retain(|expected| *expected != event);
        }
    });
}

#[test]
fn client_outlives_a_runtime() {
    let node = TestNode::start();
    let database = open(&Client::new([node.url()]).unwrap());
    let keys = [key(1), key(2), key(3)];
    let options = ReadOptions::default();
    run(async { assert!(database.get_many(&keys, &options).now_or_never().is_none()) });
    assert_eq!(run(database.get(&keys[0], &options)).unwrap(), None);
}
