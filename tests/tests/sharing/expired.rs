//! Values that expired before their database entered a group.

use harness::{Node, output, program, wait_for};

use super::{NOTES, peers, run, start, subscribe};

fn wait_expired(node: &Node, key: &str) {
    wait_for("the expiry", || {
        node.get(&format!("{NOTES}/keys{key}")).unwrap().status == 404
    });
}

fn stores(node: &Node, text: &str) -> bool {
    let mut grep = harness::command("grep");
    output(grep.args(["-rq", text]).arg(node.path("data")), "")
        .status
        .success()
}

#[test]
fn neither_share_nor_merge_gives_away_an_expired_value() {
    let [a, b] = peers();
    for (node, name) in [(&a, "a"), (&b, "b")] {
        run(node, "db create notes");
        run(node, &format!("put /live/{name} public-of-{name} --ttl 1h"));
        run(node, &format!("put /brief secret-of-{name} --ttl 1s"));
        wait_expired(node, "/brief");
    }
    subscribe(&b, &format!("{} --merge", run(&a, "share notes")));
    for (node, other) in [(&a, "b"), (&b, "a")] {
        wait_for("both live values", || run(node, "count /") == "2");
        assert!(!stores(node, &format!("secret-of-{other}")));
    }
}

#[test]
fn merge_keeps_a_value_that_a_former_peer_has_renewed() {
    let [mut a, mut b] = [Node::new(program()), Node::new(program())];
    b.bootstrap(&[a.peer]);
    for node in [&mut a, &mut b] {
        std::fs::write(node.path("key"), "ab".repeat(32)).unwrap();
        start(node.set("KVDB_P2P_NETWORK_KEY_FILE", "key"));
        run(node, "db create notes");
    }
    run(&b, "put /met x --require 2 --deadline 1m");
    run(&b, "put /renewed x --ttl 10s --require 2");
    let ticket = run(&a, "share notes --leave-peers");
    run(&a, "touch /renewed --ttl 1h");
    wait_expired(&b, "/renewed");
    subscribe(&b, &format!("{ticket} --merge"));
    assert_eq!(run(&b, "get /renewed"), "x");
}
