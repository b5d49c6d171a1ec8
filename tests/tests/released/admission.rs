//! Owned groups, nodes that admitted any peer, and private peers.

use std::fs;

use harness::{Node, wait_equal, wait_for};
use serde_json::Value;

use super::{
    GROUP_PORT, V0_8, assert_refused, assert_writable, cli, reserve_group_ports, since,
    stop_and_verify, try_cli,
};
use crate::sharing::{self, assert_group, assert_removed, run, subscribe};

const OWNED_PEERS: [&str; 4] = ["owner", "writer", "reader", "removed"];

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn owned_group_keeps_its_owner_its_rights_its_data_and_its_tickets() {
    for release in since(V0_8) {
        let _ports = reserve_group_ports();
        let mut nodes = release.peers("owned", OWNED_PEERS);
        for (node, name) in nodes.iter_mut().zip(OWNED_PEERS) {
            // Alone, so that no other node can make up for what this one has misread.
            sharing::start(node);
            if name != "removed" {
                release.assert_contents(node, "owned/expected", &["notes"]);
            }
            let recorded = release.read(&format!("owned/{name}/subscribers.json"));
            let recorded: Value = serde_json::from_str(&recorded).unwrap();
            let found = sharing::subscription(node);
            assert_eq!(
                sharing::rights(&found),
                sharing::rights(&recorded),
                "{name}"
            );
            assert_eq!(
                found["owner"].as_str().unwrap(),
                recorded["owner"],
                "{name}"
            );
            node.stop();
        }
        nodes.iter_mut().for_each(sharing::start);
        let [owner, writer, reader, removed] = &nodes;
        assert_group(&[owner, writer], &[reader]);
        assert_removed(removed);
        let refused = try_cli(writer, &["share", "notes"]);
        assert!(
            format!("{refused:?}").contains("only the owner"),
            "{refused:?}"
        );

        let mut newcomers = [(); 3].map(|()| release.new_peer("owned"));
        newcomers.iter_mut().for_each(sharing::start);
        let [first, second, new_reader] = &newcomers;
        assert_refused(first, &release.ticket("owned", "revoked"), "was revoked");
        // These tickets admit any number of nodes.
        subscribe(first, &release.ticket("owned", "write"));
        subscribe(second, &release.ticket("owned", "write"));
        subscribe(new_reader, &release.ticket("owned", "read"));
        assert_group(&[owner, writer, first, second], &[reader, new_reader]);

        run(
            owner,
            &format!("subscribers notes --remove {}", second.peer_id()),
        );
        assert_group(&[owner, writer, first], &[reader, new_reader]);
        assert_removed(second);
        assert_writable(writer, "notes");
        nodes.iter_mut().for_each(stop_and_verify);
    }
}

/// The line of `kvdb status` that admits the node's former peers.
fn advised_allow_list(node: &Node) -> String {
    wait_for("the allow list in the status", || {
        let output = try_cli(node, &["status"]);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let line = &text[text.find("p2p.allow = [")?..];
        Some(line[..=line.find(']')?].to_owned())
    })
}

#[test]
fn open_nodes_are_closed_until_they_get_the_allow_list_from_their_status() {
    for release in since(V0_8) {
        let _ports = reserve_group_ports();
        let mut nodes =
            ["first", "second"].map(|name| release.node(&format!("open/{name}"), "data"));
        for (node, port) in nodes.iter_mut().zip(GROUP_PORT..) {
            node.peer = port;
            node.spawn();
            node.wait_up();
            release.assert_contents(node, "open/expected", &["demo"]);
        }
        let keys = nodes[0].state().unwrap().0;
        let unconfirmed = try_cli(
            &nodes[0],
            &[
                "put",
                "/apart",
                "v",
                "--db=demo",
                "--require=2",
                "--deadline=3s",
            ],
        );
        assert_eq!(unconfirmed.status.code(), Some(4), "{unconfirmed:?}");
        nodes[1].confirm("/also-apart", "v", "");

        let lines = nodes.each_ref().map(advised_allow_list);
        assert_eq!(nodes[1].read("/apart").unwrap().status, 404);
        assert_eq!(nodes[0].read("/also-apart").unwrap().status, 404);
        let ids = release.read("open/peers");
        for ((node, line), other) in nodes.iter_mut().zip(lines).zip(ids.lines().rev()) {
            assert_eq!(line, format!("p2p.allow = [{other:?}]"));
            node.stop();
            fs::write(node.path("data/kvdb.toml"), line).unwrap();
            node.spawn();
            node.wait_up();
        }
        wait_equal(&[&nodes[0], &nodes[1]], |found| found == keys + 2);
        nodes.iter_mut().for_each(stop_and_verify);
    }
}

#[test]
fn private_peer_still_requires_its_token() {
    for release in since(V0_8) {
        let mut node = release.node("private", "data");
        sharing::start(&mut node);
        assert_eq!(node.get("/v1/databases").unwrap().status, 401);
        fs::copy(node.path("data/token"), node.path("token")).unwrap();
        assert_eq!(cli(&node, &["get", "/secret", "--db", "notes"]), "mine");
    }
}
