//! Edge replicas embedded as library nodes.

use std::time::Duration;

use harness::embedded::{Member, eventually, key, name, open_node};
use hoarder::{FleetError, Replica, ReplicaGrant, WriteOptions};
use kvdb::health::Reason;
use kvdb::{Batch, Database, NetworkOptions, Node, NodeOptions, PurgeState, WriteError};
use tempfile::TempDir;

use crate::sockets::{options, write};

/// A fleet of one that keeps only one of its databases `a` and `b` open.
async fn member() -> Member {
    let mut options = options();
    options.max_open_databases = 1;
    let member = Member::fleet(1, options, open_node).await.remove(0);
    for database in ["a", "b"] {
        create(&member, database, "/first").await;
    }
    member
}

async fn create(member: &Member, database: &str, first: &str) {
    member.create(&name(database), 1).await;
    commit(member, database, Batch::new().put(key(first), "v")).await;
}

async fn commit(member: &Member, database: &str, batch: Batch) {
    write(member, &name(database), batch, WriteOptions::default())
        .await
        .unwrap();
}

/// A replica of `a` that does not listen.
async fn replica(member: &Member, read_only: bool) -> (TempDir, Node, Replica) {
    let directory = tempfile::tempdir().unwrap();
    let network = NetworkOptions {
        listen: Vec::new(),
        ..harness::embedded::network()
    };
    let options = NodeOptions::new(directory.path()).network(network);
    let node = Node::open(options.expiry_grace(Duration::ZERO))
        .await
        .unwrap();
    let grant = ReplicaGrant {
        databases: [name("a")].into(),
        read_only,
    };
    member
        .fleet
        .add_replica(node.peer_id(), grant, None)
        .await
        .unwrap();
    let members = vec![(member.node.peer_id(), member.node.listen_addresses())];
    Replica::enroll(directory.path(), members).unwrap();
    let replica = Replica::start(node.clone(), directory.path().into()).await;
    (directory, node, replica.unwrap())
}

async fn with_key(replica: &Replica, text: &str) -> Database {
    let has_key = |database: &Database| matches!(database.get(&key(text)), Ok(Some(_)));
    eventually(text, async || {
        replica.database(&name("a")).ok().filter(has_key)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_reopens_an_idle_database_and_follows_its_recreation() {
    let member = member().await;
    let (_directory, _node, replica) = replica(&member, false).await;
    let old = with_key(&replica, "/first").await;
    assert_eq!(
        replica.database(&name("b")).err(),
        Some(FleetError::NoDatabase)
    );
    commit(&member, "b", Batch::new().put(key("/evicts-a"), "v")).await;
    old.put(&key("/edge"), "v").await.unwrap();
    old.wait_for_peer(member.node.peer_id(), Duration::from_secs(60))
        .await
        .unwrap();

    member.fleet.drop_database(&name("a")).await.unwrap();
    create(&member, "a", "/second").await;
    let new = with_key(&replica, "/second").await;
    assert!(new.get(&key("/edge")).unwrap().is_none());
    assert!(matches!(
        old.put(&key("/k"), "v").await,
        Err(WriteError::Dropped)
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_replica_receives_purges_but_cannot_start_them() {
    let member = member().await;
    let (_directory, node, replica) = replica(&member, true).await;
    let local = with_key(&replica, "/first").await;
    assert!(matches!(
        local.put(&key("/k"), "v").await,
        Err(WriteError::ReadOnly)
    ));
    assert!(local.purge_deleted().await.is_err());

    // The member refuses even if the replica lifts its own restriction.
    replica.close().await;
    node.set_access(kvdb::AccessRules::default()).await;
    let held = member.fleet.served(&name("a")).await.unwrap().unwrap();
    local.purge_deleted().await.unwrap();
    let wait = Duration::from_secs(60);
    assert!(!local.purge_status(&[], wait).await.unwrap().is_complete());
    assert_eq!(held.purge_status(&[], wait).await.unwrap().nodes, []);

    let report = held.purge(key("/first"), wait).await.unwrap();
    assert!(
        report.nodes.contains(&(node.peer_id(), PurgeState::Done)),
        "{report:?}"
    );
    assert!(local.get(&key("/first")).unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_replica_hides_expired_values_without_writing_deletes() {
    let member = member().await;
    let (_directory, _node, replica) = replica(&member, true).await;
    let expiring = kvdb::Op::put_for(key("/expiring"), "v", Duration::from_millis(1));
    commit(
        &member,
        "a",
        Batch::new().op(expiring.clone()).put(key("/kept"), "v"),
    )
    .await;
    let local = with_key(&replica, "/kept").await;
    // A writable node with the same cleanup interval shows that several rounds have passed.
    let directory = tempfile::tempdir().unwrap();
    let options = NodeOptions::new(directory.path()).expiry_grace(Duration::ZERO);
    let control = Node::open(options).await.unwrap();
    let database = control.database(&name("a")).await.unwrap();
    for _ in 0..5 {
        database.batch(expiring.clone()).await.unwrap();
        eventually("a cleanup round", async || {
            database.stats().unwrap().keys == 0
        })
        .await;
    }
    assert_eq!(
        local.stats().unwrap().keys,
        3,
        "the expired value is still stored"
    );
    assert!(local.get(&key("/expiring")).unwrap().is_none());
    let held = member.fleet.served(&name("a")).await.unwrap().unwrap();
    assert!(held.merged().dominates(&local.merged()));
}

async fn wait_reasons(node: &Node, reasons: &[Reason]) {
    eventually("the health report", async || {
        let health = node.health();
        health.counts.keys().eq(reasons).then_some(()).ok_or(health)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replica_reports_a_missing_database_and_its_removal() {
    let member = member().await;
    let (_directory, node, replica) = replica(&member, false).await;
    with_key(&replica, "/first").await;
    wait_reasons(&node, &[]).await;
    member.fleet.drop_database(&name("a")).await.unwrap();
    wait_reasons(&node, &[Reason::DatabaseUnshared]).await;
    member.fleet.remove_replica(node.peer_id()).await.unwrap();
    wait_reasons(&node, &[Reason::Removed]).await;
}
