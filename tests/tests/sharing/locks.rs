//! The warning that a lock excludes nobody on another peer.

use harness::{Node, output, program};

use super::{peers, run, start, subscribe};

const WARNING: &str = "excludes nobody on another peer";

fn warns(node: &Node, database: &str) -> bool {
    let done = output(
        &mut node.cli(&["lock", "/l", "--db", database, "--", "echo", "ran"]),
        "",
    );
    assert!(done.status.success() && done.stdout == b"ran\n", "{done:?}");
    String::from_utf8_lossy(&done.stderr).contains(WARNING)
}

#[test]
fn lock_warns_in_a_ticket_group_but_not_in_a_private_database() {
    let [a, b] = peers();
    let ticket = run(&a, "share notes");
    assert!(warns(&a, "notes"));
    subscribe(&b, &ticket);
    run(&b, "pause notes");
    assert!(warns(&b, "notes") && !warns(&b, "default"));
    assert!(run(&a, "lock --help").contains(WARNING));
}

#[test]
fn lock_warns_in_a_key_group_also_while_the_other_peer_is_away() {
    let [mut a, mut b] = [Node::new(program()), Node::new(program())];
    b.bootstrap(&[a.peer]);
    for node in [&mut a, &mut b] {
        std::fs::write(node.path("key"), "ab".repeat(32)).unwrap();
        start(node.set("KVDB_P2P_NETWORK_KEY_FILE", "key"));
    }
    run(&a, "put /k x --db default --require 2 --deadline 1m");
    assert!(warns(&a, "default"));
    b.kill();
    assert!(warns(&a, "default"));
}
