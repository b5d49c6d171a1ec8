//! The private databases of a peer that has never shared one, when its directory is started for a fleet.

use harness::{Node, program, wait_for, wait_ok};
use hoarder::{Kvdb, Replica};

use super::{NOTES, peers, run, start};

fn up(node: &mut Node, flags: &[&str]) {
    node.spawn_command(&mut node.server(&[&["up"], flags].concat()));
}

fn stopped_peer() -> Node {
    let [mut peer] = peers();
    run(&peer, "db create notes");
    run(&peer, "put /private x");
    peer.stop();
    peer
}

#[test]
fn peer_with_data_enters_a_fleet_only_with_confirmation() {
    // A peer without data needs none.
    let [mut founder] = peers();
    founder.stop();
    up(&mut founder, &[]);
    founder.wait_ready();
    let mut peer = stopped_peer();
    let token = run(&founder, "invite");
    for flags in [&["--join", &token][..], &[]] {
        up(&mut peer, flags);
        let status = wait_for("a refusal", || {
            assert!(peer.get("/healthz").is_none_or(|it| it.status != 200));
            peer.exit_status()
        });
        assert_eq!(status.code(), Some(2));
    }
    assert!(
        peer.log()
            .contains("has private databases; start it with `kvdb peer`")
    );
    up(&mut peer, &["--leave-peers", "--join", &token]);
    wait_ok("the import", || {
        founder.get(&format!("{NOTES}/keys/private"))
    });
}

#[test]
fn single_node_founds_a_fleet_without_confirmation() {
    let mut node = Node::new(program());
    node.start();
    run(&node, "db create notes");
    run(&node, "put /k x");
    node.stop();
    up(&mut node, &[]);
    node.wait_ready();
    assert_eq!(run(&node, "get /k"), "x");
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_that_was_enrolled_as_a_replica_is_refused_and_stays_a_peer() {
    let mut peer = stopped_peer();
    let data = peer.path("data");
    let member = kvdb::Keypair::generate_ed25519().public().to_peer_id();
    let enroll = || Replica::enroll(&data, vec![(member, Vec::new())]).unwrap();
    let builder = || Kvdb::builder(data.clone()).listen(([127, 0, 0, 1], 0).into());
    enroll();
    let error = builder().open().await.err().unwrap();
    assert!(error.to_string().contains("leave_peers"), "{error}");

    let open = builder().sharing().open().await.unwrap();
    enroll();
    let error = Replica::start(open.node().clone(), data.clone())
        .await
        .err()
        .unwrap();
    assert!(error.to_string().contains("leave_peers"), "{error}");
    open.close().await.unwrap();

    start(&mut peer);
    assert_eq!(run(&peer, "get /private"), "x");
}
