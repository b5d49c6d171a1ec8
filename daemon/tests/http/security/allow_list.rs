//! SIGHUP applies `p2p.allow`.

use super::process::Reloadable;
use crate::support::{TestNode, send, until};

const LISTEN: &str = "--p2p-listen /ip4/127.0.0.1/tcp/0";

fn id(node: &TestNode) -> String {
    node.node().peer_id().to_string()
}

fn allow(nodes: &[&TestNode]) -> String {
    let ids: Vec<String> = nodes.iter().map(|it| id(it)).collect();
    format!("p2p.allow = {ids:?}")
}

fn await_peers(url: &str, nodes: &[&TestNode]) {
    let peers = || send(url, "GET", "/v1/peers", &[], b"").json();
    until(peers, |all| {
        let all = all["peers"].as_array().unwrap();
        let is_listed = |node: &&TestNode| all.iter().any(|it| it["peer_id"] == id(node));
        all.len() == nodes.len() && nodes.iter().all(is_listed)
    });
}

#[test]
fn reload_admits_and_disconnects_peers_and_never_admits_all_key_holders() {
    let kept = TestNode::with_network();
    let other = TestNode::with_network();
    let seeds = [&kept, &other].map(|node| node.node().listen_addresses()[0].to_string());
    let verb = format!(
        "run {LISTEN} --p2p-discovery false --p2p-network-key {} --p2p-bootstrap {}",
        harness::NETWORK_KEY,
        seeds.join(",")
    );
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start_as(&verb, directory.path(), &allow(&[&kept]));
    let get = |key: &str| {
        send(
            &node.url,
            "GET",
            &format!("/v1/databases/d/keys/{key}"),
            &[],
            b"",
        )
    };
    other.db("PUT", "keys/a", b"v");
    await_peers(&node.url, &[&kept]);
    assert_eq!(get("a").status, 404);

    node.reload(&allow(&[&kept, &other]), "reloaded");
    until(|| get("a"), |it| it.status == 200);

    node.reload(&allow(&[&kept]), "reloaded");
    await_peers(&node.url, &[&kept]);
    node.reload("", "removing p2p.allow");
    await_peers(&node.url, &[&kept]);

    node.reload(&allow(&[&other]), "reloaded");
    await_peers(&node.url, &[&other]);
}

#[test]
fn member_keeps_its_list_and_says_so() {
    let peer = TestNode::with_network();
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start_as(&format!("up {LISTEN}"), directory.path(), "");
    node.reload("", "reloaded");
    assert!(!node.running.log().contains("previous p2p.allow"));
    node.reload(&allow(&[&peer]), "keeping the previous p2p.allow");
    assert!(!node.running.log().contains("changed the allow list"));
}
