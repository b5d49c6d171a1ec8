//! Siblings with equal bytes and expiry are no conflict, on standalone peers and in a fleet.

use harness::{Fleet, Node, wait_equal, wait_for};
use serde_json::{Value, json};

const ROWS: usize = 100;

/// Imports equal rows, of which `/large` is stored apart from its row, and two rows that differ only in their last byte.
fn import(node: &Node, side: char) {
    node.import("/rows", 0, ROWS);
    let large = "x".repeat(5_000);
    let rows = [
        ("/large", large.clone()),
        ("/differs/large", format!("{large}{side}")),
        ("/differs/small", format!("x{side}")),
    ];
    node.import_entries(rows.into_iter().map(|(key, value)| (key.into(), value)));
}

#[track_caller]
fn run(node: &Node, args: &[&str]) -> String {
    let output = node.client(args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn wait_count(node: &Node, count: u64) {
    wait_for("the conflict count", || {
        let counted = node.status()["conflicts"]["demo"].take();
        (counted == count).then_some(()).ok_or(counted)
    });
    assert_eq!(node.metric("kvdb_conflicts{database=\"demo\"}"), count);
}

fn check_only_differing_rows_conflict(node: &Node) {
    let dot = |key: &str| {
        let read = node.read(key).unwrap();
        assert_eq!(read.header("kvdb-siblings"), Some("2"), "{key}");
        read.header("kvdb-dot").unwrap().to_owned()
    };
    let differing = "/differs/large\n/differs/small\n";
    assert_eq!(run(node, &["conflicts"]), differing);
    assert_eq!(run(node, &["conflicts", "--json"]).lines().count(), 2);
    wait_count(node, 2);
    run(node, &["lint", "/rows"]);
    let report: Value = serde_json::from_slice(&node.client(&["lint", "--json"]).stdout).unwrap();
    let samples = json!([["/differs/large"], ["/differs/small"]]);
    assert_eq!(report["findings"]["conflict"]["samples"], samples);
    let resolved = node.client(&["resolve", "/large", "--keep", "winner"]);
    assert_eq!(resolved.status.code(), Some(1), "{resolved:?}");

    for (key, option) in [
        ("/rows/000000", "--if-match"),
        ("/rows/000001", "--seen"),
        ("/large", "--seen"),
    ] {
        run(node, &["rm", key, option, &dot(key)]);
        assert_eq!(node.read(key).unwrap().status, 404, "{key} {option}");
    }
    wait_count(node, 2);
    // The value that was not read stays.
    let key = "/differs/small";
    run(node, &["rm", key, "--seen", &dot(key)]);
    assert_eq!(node.read(key).unwrap().status, 200);
    wait_count(node, 1);

    // Equal bytes with another expiry are a conflict, until a touch gives all siblings the same.
    node.confirm("/rows/000002", "value 2", "?seen=&ttl_ms=3600000");
    assert_eq!(run(node, &["conflicts", "/rows"]), "/rows/000002\n");
    wait_count(node, 2);
    run(node, &["touch", "/rows/000002", "--no-ttl"]);
    assert_eq!(run(node, &["conflicts", "/rows"]), "");
    wait_count(node, 1);
}

#[test]
#[ignore = "slow"]
fn equal_imports_of_two_peers_are_no_conflict() {
    let [mut left, mut right] = ['a', 'b'].map(|side| {
        let mut node = Node::demo().keyed();
        node.start();
        import(&node, side);
        node
    });
    // From here on, commits update this node's count. The other has to scan.
    wait_count(&left, 0);
    right.stop();
    right.start_with(&[left.peer]);
    wait_equal(&[&left, &right], |_| true);
    wait_count(&right, 2);
    check_only_differing_rows_conflict(&left);
    left.kill();
    left.start();
    wait_count(&left, 1);
}

#[test]
#[ignore = "slow"]
fn equal_import_of_a_node_that_joins_a_fleet_is_no_conflict() {
    let mut fleet = Fleet::invite_all(vec![Node::demo()]);
    fleet[0].wait_ready();
    import(&fleet[0], 'a');
    let mut joiner = Node::demo();
    joiner.start();
    import(&joiner, 'b');
    joiner.stop();
    fleet.join(0, joiner);
    wait_for("the import", || {
        let listing = fleet[0].get("/v1/databases/demo/list")?.text();
        (listing.matches(r#""siblings":2"#).count() == ROWS + 3).then_some(())
    });
    check_only_differing_rows_conflict(&fleet[0]);
}
