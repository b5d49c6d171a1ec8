//! Edge replicas embedded as library nodes.

use std::time::Duration;

use hoarder::{DatabaseSettings, Fleet, FleetError, Replica, ReplicaGrant, WriteOptions};
use kvdb::health::Reason;
use kvdb::{
    Batch, Database, DatabaseName, Key, NetworkOptions, Node, NodeOptions, PurgeState, WriteError,
};
use tempfile::TempDir;

use crate::sockets::{Member, fleet, open, options, until, write};

fn name(text: &str) -> DatabaseName {
    text.parse().unwrap()
}

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

/// A fleet of one that keeps only one of its databases `a` and `b` open.
async fn member() -> Member {
    let directory = tempfile::tempdir().unwrap();
    let node = open(&directory, Vec::new()).await;
    let mut options = options(&[node.peer_id()].into());
    options.max_open_databases = 1;
    let started = Fleet::start(node.clone(), directory.path().into(), options).await;
    let member = Member {
        directory,
        node,
        fleet: Some(started.unwrap()),
    };
    for database in ["a", "b"] {
        create(&member, database, "/first").await;
    }
    member
}

async fn create(member: &Member, database: &str, first: &str) {
    let settings = DatabaseSettings {
        holders: 1,
        durability: None,
    };
    until("created", async || {
        fleet(member).create(&name(database), settings).await
    })
    .await;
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
        ..NetworkOptions::default()
    };
    let options = NodeOptions::new(directory.path()).network(network);
    let node = Node::open(options.expiry_grace(Duration::ZERO))
        .await
        .unwrap();
    let grant = ReplicaGrant {
        databases: [name("a")].into(),
        read_only,
    };
    fleet(member)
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
    until(text, async || {
        replica.database(&name("a")).ok().filter(has_key).ok_or(())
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

    fleet(&member).drop_database(&name("a")).await.unwrap();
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
    let held = fleet(&member).served(&name("a")).await.unwrap().unwrap();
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
        Batch::new().op(expiring).put(key("/kept"), "v"),
    )
    .await;
    let local = with_key(&replica, "/kept").await;
    // Several cleanup rounds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(local.get(&key("/expiring")).unwrap().is_none());
    let held = fleet(&member).served(&name("a")).await.unwrap().unwrap();
    assert!(held.merged().dominates(&local.merged()));
}

async fn until_reported(node: &Node, reasons: &[Reason]) {
    until("the health report", async || {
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
    until_reported(&node, &[]).await;
    fleet(&member).drop_database(&name("a")).await.unwrap();
    until_reported(&node, &[Reason::DatabaseUnshared]).await;
    fleet(&member).remove_replica(node.peer_id()).await.unwrap();
    until_reported(&node, &[Reason::Removed, Reason::Isolated]).await;
}
