//! The gate on real connections.

use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use kvdb_proto::replication::access::LocalRole;

use super::*;
use crate::transport::ConnectionPin;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guest_can_only_join_and_replicates_from_admission_until_removal() {
    const JOIN: &str = "/kvdb/join/1";
    const OTHER: &str = "/other/1";
    let db = database("d");
    let private = || NetworkOptions {
        allow: Some([].into()),
        ..options()
    };
    let host = Node::start(1, private()).await;
    let guest = Node::start(2, options()).await;
    let host_id = host.net.peer_id();
    let guest_id = guest.net.peer_id();
    host.net.change_access(|policy| policy.guests = true).await;
    let _accepting = [&host, &guest].map(|node| {
        node.engine.open(db);
        node.engine.put(db, "/k", b"v");
        node.net.streams().accept(OTHER)
    });
    let mut joins = host.net.streams().accept(JOIN).unwrap();
    assert_eq!(guest.net.probe(guest.address()).await, Ok(guest_id));
    assert_eq!(host.net.probe(guest.address()).await, Ok(guest_id));
    eventually("connected", || !guest.net.peers().is_empty()).await;
    assert!(guest.net.streams().open(host_id, OTHER).await.is_err());
    assert!(host.net.streams().open(guest_id, OTHER).await.is_err());
    assert!(host.net.peers().is_empty());
    assert_eq!(guest.count("sync_streams"), 0);

    let mut request = guest.net.streams().open(host_id, JOIN).await.unwrap();
    let (_, mut response) = joins.next().await.unwrap();
    let pin = ConnectionPin::new(Arc::clone(&host.net.gate), guest_id);
    host.set_access(guest_id, Access::Member).await;
    response.write_all(b"!").await.unwrap();
    response.flush().await.unwrap();
    request.read_exact(&mut [0]).await.unwrap();
    drop(pin);
    equal(&[&host, &guest], &db).await;
    guest.net.streams().open(host_id, OTHER).await.unwrap();

    host.set_access(guest_id, Access::Refused).await;
    eventually("disconnected", || guest.net.peers().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_gets_blocks_without_gossip_and_is_not_a_copy() {
    let db = database("d");
    let host = Node::start(1, options()).await;
    let edge = Node::start(2, options()).await;
    let host_id = host.net.peer_id();
    let edge_id = edge.net.peer_id();
    host.set_access(
        edge_id,
        Access::Replica {
            databases: [db].into(),
            read_only: false,
        },
    )
    .await;
    edge.set_access(host_id, Access::Member).await;
    edge.net
        .change_access(|policy| policy.rules.role = LocalRole::Replica)
        .await;
    host.engine.open(db);
    edge.engine.open(db);
    // These are uploaded in a packed frame.
    for i in 0..20 {
        edge.engine.put(db, &format!("/edge{i}"), b"v");
    }
    edge.net.dial(host.address()).await.unwrap();
    let dot = host.engine.put(db, "/k", b"v");
    equal(&[&host, &edge], &db).await;
    assert!(
        edge.net
            .streams()
            .open(host_id, "/meshsub/1.1.0")
            .await
            .is_err()
    );
    assert!(host.net.until_covered(db, edge_id, host.state(&db).0).await);
    assert_eq!(host.net.durable(db).await.len(), 1);
    let mut copies = vec![edge_id];
    let mut record = |peers| {
        copies = peers;
        true
    };
    host.net.until_held(db, dot, &mut record).await;
    assert_eq!(copies, []);
}

#[test]
fn gossip_of_a_reserved_database_is_merged_and_relayed_only_from_members() {
    use kvdb_proto::replication::gossip::Verdict;
    let db = database("d");
    let from = keypair(3).public().to_peer_id();
    let mut machine = machine(&keypair(1));
    machine.handle(Input::News(ToyEngine::new(1).open(db)), Moment::ZERO);
    let mut author = ToyEngine::new(2);
    author.open(db);
    let data = Message::Block(author.put(db, "/k", b"v").0.bytes().clone()).encode();
    for (access, expected) in [(Access::Peer, 0), (Access::Member, 2)] {
        let mut policy = Policy::default();
        policy.rules.reserved.insert(db);
        policy.rules.peers.insert(from, access);
        machine.set_access(Arc::new(policy), Moment::ZERO);
        let mut outputs =
            machine.handle(Input::Gossip(from, topic(&db), data.clone()), Moment::ZERO);
        outputs.retain(|output| {
            matches!(
                output,
                Output::DeliverGossip { .. } | Output::Verdict(Verdict::Accept)
            )
        });
        assert_eq!(outputs.len(), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_gate_applies_later_rules_to_waiting_connections() {
    let host = Node::start(1, options()).await;
    host.net.gate.set_paused(true);
    let removed = Node::start(2, options()).await;
    let member = Node::start(3, options()).await;
    for node in [&removed, &member] {
        node.net.probe(host.address()).await.unwrap();
    }
    host.set_access(removed.net.peer_id(), Access::Refused)
        .await;
    host.net.gate.set_paused(false);
    eventually("both handled", || {
        host.count("incoming_failed") > 0 && host.count("sync_streams") > 0
    })
    .await;
    assert_eq!(host.count("connections"), 1);
}
