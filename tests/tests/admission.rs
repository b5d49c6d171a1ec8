//! A node admits no other without a ticket, an invitation, its network key or an entry in its allow list.

use std::fs;

use harness::embedded::name;
use harness::{Node, Signal, loopback, output, program, stdout, wait_equal, wait_for};
use kvdb::{NetworkOptions, NodeOptions};

use crate::sharing::{run, start, subscribe};
use crate::support::temp_dirs;

/// What `kvdb status` prints, including the conditions.
fn status_text(node: &Node) -> String {
    let printed = output(&mut node.cli(&["status"]), "");
    String::from_utf8([printed.stdout, printed.stderr].concat()).unwrap()
}

/// Waits until the status has an allow list, and returns its line.
fn advised_line(node: &Node) -> String {
    wait_for("the allow list in the status", || {
        let text = status_text(node);
        let line = &text[text.find("p2p.allow = [")?..];
        Some(line[..=line.find(']')?].to_owned())
    })
}

#[test]
fn node_with_default_settings_refuses_an_uninvited_peer() {
    let mut node = Node::demo();
    node.start();
    node.confirm("/secret", "v", "");
    let mut uninvited = Node::demo();
    uninvited.set("KVDB_P2P_ALLOW", node.peer_id());
    uninvited.spawn_with(&[node.peer]);
    uninvited.wait_up();
    uninvited.confirm("/planted", "v", "");

    uninvited.wait_condition("refused");
    assert_eq!(uninvited.read("/secret").unwrap().status, 404);
    assert_eq!(node.read("/planted").unwrap().status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn default_network_options_admit_no_peer() {
    let directories = temp_dirs::<2>();
    let mut nodes = Vec::new();
    for directory in &directories {
        let network = NetworkOptions {
            listen: vec![loopback(0).parse().unwrap()],
            ..NetworkOptions::default()
        };
        let options = NodeOptions::new(directory.path()).network(network);
        let node = kvdb::Node::open(options).await.unwrap();
        node.database(&name("demo")).await.unwrap();
        nodes.push(node);
    }
    let address = nodes[0].listen_addresses().remove(0);
    let error = nodes[1].dial(address).await.unwrap_err().to_string();
    assert!(error.contains("does not admit the peer"), "{error}");
}

#[test]
fn status_prints_the_allow_list_that_admits_the_former_peers() {
    let mut nodes = [Node::demo().keyed(), Node::demo().keyed()];
    let seed = nodes[0].peer;
    nodes[1].bootstrap(&[seed]);
    nodes.iter_mut().for_each(Node::start);
    nodes[0].confirm("/together", "v", "?durability=require(2)");
    let ids = nodes.each_ref().map(Node::peer_id);
    for node in &mut nodes {
        node.stop();
        node.env.remove("KVDB_P2P_NETWORK_KEY");
        node.spawn();
        node.wait_up();
    }
    nodes[0].confirm("/apart", "v", "");

    for (node, other) in nodes.iter().zip(ids.iter().rev()) {
        let line = advised_line(node);
        assert_eq!(line, format!("p2p.allow = [{other:?}]"));
        fs::write(node.path("data/kvdb.toml"), line).unwrap();
        node.signal(Signal::HUP);
    }
    wait_equal(&[&nodes[0], &nodes[1]], |keys| keys == 2);
    wait_for("the warning to end", || {
        !status_text(&nodes[0]).contains("peers_not_admitted")
    });

    // Without a network key, a reload that removes the list admits nobody.
    fs::write(nodes[0].path("data/kvdb.toml"), "").unwrap();
    nodes[0].signal(Signal::HUP);
    wait_for("the disconnect", || nodes[0].status()["peers"][0].is_null());
}

#[test]
fn run_shares_by_tickets_and_never_advises_admitting_a_subscriber() {
    let [mut owner, mut laptop] = [Node::new(program()), Node::new(program())];
    owner.start();
    start(&mut laptop);
    stdout(&mut owner.cli(&["put", "/private", "v"]));
    subscribe(&laptop, &run(&owner, "share notes"));
    run(&owner, "put /shared v --require 2 --deadline 1m");
    assert_eq!(stdout(&mut laptop.cli(&["ls"])), "");
    let id = laptop.peer_id();
    laptop.stop();
    run(&owner, &format!("subscribers notes --remove {id}"));
    owner.stop();

    // This condition comes from a sample that the node takes well after its start.
    owner.spawn_with(&[laptop.peer]);
    owner.wait_condition("seed_unreachable");
    assert!(!owner.log().contains("peers_not_admitted"));
}

#[test]
fn peer_with_a_network_key_can_undo_a_delete_of_another() {
    let [mut a, mut b] = [Node::demo().keyed(), Node::demo().keyed()];
    a.start();
    b.start_with(&[a.peer]);
    a.confirm("/k", "v", "?durability=require(2)");
    assert!(b.client(&["rm", "/k", "--require", "2"]).status.success());
    assert!(a.client(&["undo", "/k"]).status.success());
    assert_eq!(a.read("/k").unwrap().text(), "v");
}
