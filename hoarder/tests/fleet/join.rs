//! The library calls for founding, joining and forming a fleet.

use std::collections::BTreeSet;

use harness::embedded::{in_time, network, open_node};
use hoarder::join::{Bootstrap, Enrollment, Formation, InviteOptions, JoinError, Seed};
use hoarder::{Fleet, Options};
use kvdb::{NetworkOptions, Node, NodeOptions};
use tempfile::TempDir;

async fn private_node() -> (TempDir, Node) {
    let directory = tempfile::tempdir().unwrap();
    let mut options = NodeOptions::new(directory.path());
    options.network = Some(NetworkOptions {
        allow: Some(BTreeSet::new()),
        ..network()
    });
    (directory, Node::open(options).await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn admitted_node_that_never_starts_costs_a_fleet_of_one_nothing() {
    let (_a, first) = private_node().await;
    let (_b, second) = private_node().await;
    let fleet = Fleet::up(first, Options::default()).await.unwrap();
    let token = fleet.invite(InviteOptions::default()).await.unwrap();
    let admitted = Enrollment::obtain(&second, Bootstrap::Join(token.clone()), None).await;
    assert!(admitted.unwrap().unwrap().is_new());
    // This needs a majority.
    fleet.revoke_invitation(token.id()).await.unwrap();

    std::fs::remove_file(second.data_dir().join("fleet.roster")).unwrap();
    let peer = second.peer_id();
    let member = Fleet::join(second, token, Options::default())
        .await
        .unwrap();
    assert_eq!(
        member.invitations().await.unwrap()[0].used_by,
        [peer].into()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_seed_is_enough_to_form_a_fleet() {
    let nodes = [
        private_node().await,
        private_node().await,
        private_node().await,
    ];
    let formation = Formation {
        secret: "a-secret-for-this-test".parse().unwrap(),
        seeds: nodes[0]
            .1
            .listen_addresses()
            .into_iter()
            .map(Seed)
            .collect(),
        expect: 3,
    };
    let form =
        |(_, node): &(_, Node)| Fleet::form(node.clone(), formation.clone(), Options::default());
    let all = futures::future::try_join_all(nodes.iter().map(form));
    let fleets = in_time(all).await.unwrap();
    let token = fleets[1].invite(InviteOptions::default()).await.unwrap();
    assert_eq!(fleets[2].invitations().await.unwrap()[0].id, token.id());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_admits_key_holders_or_has_a_corrupt_roster_founds_no_fleet() {
    let directory = tempfile::tempdir().unwrap();
    let open = open_node(&directory).await;
    let outcome = Fleet::up(open, Options::default()).await;
    assert!(matches!(outcome, Err(JoinError::NotPrivate)));

    let (directory, node) = private_node().await;
    std::fs::write(directory.path().join("fleet.roster"), "80 00000000\n").unwrap();
    let error = Fleet::up(node, Options::default()).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("fleet.roster: the file is corrupt")
    );
}
