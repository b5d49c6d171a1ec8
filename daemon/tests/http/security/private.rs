//! A private fleet stays closed through restores and unfinished joins.

use std::collections::BTreeSet;
use std::path::Path;

use daemon::config::Config;
use daemon::run::{Daemon, StartError};
use futures::{AsyncReadExt as _, FutureExt as _};
use hoarder::join::{Bootstrap, Enrollment, Token};
use kvdb::{NetworkOptions, Node, NodeOptions};
use tokio::runtime::Runtime;

use super::User;
use crate::process::{Running, run, start};
use crate::support::{command, kvdb, until};

const LOOPBACK: &str = "/ip4/127.0.0.1/tcp/0";

fn up(directory: &str) -> Running {
    start("up", &["--data-dir", directory], &[("KVDB_DATABASES", "d")])
}

fn invite(member: &Running) -> Token {
    let printed = String::from_utf8(kvdb(&member.url, &["invite"], b"").stdout).unwrap();
    printed.trim().parse().unwrap()
}

async fn private_node(directory: &Path) -> Node {
    let network = NetworkOptions {
        listen: vec![LOOPBACK.parse().unwrap()],
        allow: Some(BTreeSet::new()),
        ..NetworkOptions::default()
    };
    Node::open(NodeOptions::new(directory).network(network))
        .await
        .unwrap()
}

#[test]
fn restored_member_starts_only_in_its_fleet_or_offline() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] =
        ["data", "backup", "restored"].map(|name| format!("{}/{name}", dir.path().display()));
    let node = up(&data);
    assert!(
        kvdb(&node.url, &["put", "/a", "kept"], b"")
            .status
            .success()
    );
    assert!(kvdb(&node.url, &["backup", &backup], b"").status.success());
    node.stop();
    let restore = command(&["restore", &backup, &restored, "--keep-identity"]).output();
    assert!(restore.unwrap().status.success());

    let text = format!(
        "data_dir = {restored:?}\np2p.listen = [{LOOPBACK:?}]\nhttp.listen = '127.0.0.1:0'"
    );
    let config = Config::resolve(toml::from_str(&text).unwrap()).unwrap();
    let standalone = Runtime::new().unwrap().block_on(Daemon::start(config));
    assert!(matches!(standalone, Err(StartError::Private)));

    let serves = |node: Running| {
        let user = User::new(&node.url, "");
        until(
            || user.send("GET", "keys/a", ""),
            |response| response.body == b"kept",
        );
        node.stop();
    };
    serves(run(
        &["--data-dir", &restored],
        &[("KVDB_P2P_ENABLED", "false"), ("KVDB_DATABASES", "d")],
    ));
    serves(up(&restored));
    serves(run(&["--data-dir", &restored], &[]));
}

#[tokio::test(flavor = "multi_thread")]
async fn surplus_join_streams_of_a_guest_are_dropped() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let member = up(dirs[0].path().to_str().unwrap());
    let token = invite(&member);
    let guest = private_node(dirs[1].path()).await;
    guest.admit_guests(true).await;
    guest.probe(token.addresses[0].clone()).await.unwrap();
    let mut control = guest.streams().unwrap();
    let mut streams = Vec::new();
    for _ in 0..3 {
        streams.push(control.open(token.issuer, "/kvdb/join/1").await);
        // libp2p drops streams that arrive faster than they are accepted.
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    if let Ok(surplus) = &mut streams[2] {
        drop(surplus.read(&mut [0]).await);
    }
    // Without the limit, the first stream would have timed out before the last.
    let first = streams[0].as_mut().unwrap().read(&mut [0]).now_or_never();
    member.stop();
    guest.close().await.unwrap();
    assert!(first.is_none(), "{first:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn joiner_refuses_anonymous_fleet_changes_before_its_first_sync() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let member = up(dirs[0].path().to_str().unwrap());
    let token = invite(&member);
    let forget = format!("/v1/fleet/members/{}/forget", token.issuer);
    User::root(&member.url);
    let node = private_node(dirs[1].path()).await;
    Box::pin(Enrollment::obtain(&node, Bootstrap::Join(token), None))
        .await
        .unwrap();
    node.close().await.unwrap();
    member.stop();
    let joiner = run(
        &["--data-dir", dirs[1].path().to_str().unwrap()],
        &[("KVDB_FLEET_DEADLINE_MS", "200")],
    );
    let anonymous = User::new(&joiner.url, "");
    let answers = [forget.as_str(), "/v1/fleet/drain", "/v1/fleet/recovery"]
        .map(|path| anonymous.send("POST", path, "").text());
    joiner.stop();
    for response in answers {
        assert!(
            response.contains("not in sync with the fleet"),
            "{response}"
        );
    }
}
