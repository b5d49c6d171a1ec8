//! Dialing a peer, and waiting until it has this node's writes.

use serde_json::{Value, json};

use crate::support::{TestNode, failed};

fn id(node: &TestNode) -> String {
    node.node().peer_id().to_string()
}

fn address(node: &TestNode) -> String {
    node.node().listen_addresses()[0].to_string()
}

#[test]
fn wait_for_a_peer_returns_once_it_has_the_data() {
    let old = TestNode::with_network();
    let new = TestNode::with_network();
    let keys = 20_000;
    for part in 0..20 {
        let put = |n| json!({"put": format!("/{part:02}/{n:03}"), "value": "x".repeat(500)});
        let ops: Vec<Value> = (0..keys / 20).map(put).collect();
        assert_eq!(
            old.db(
                "POST",
                "batch",
                json!({ "ops": ops }).to_string().as_bytes()
            )
            .status,
            200
        );
    }
    let help = String::from_utf8(new.kvdb(&["peers", "--help"], b"").stdout).unwrap();
    assert!(
        help.contains("kvdb wait"),
        "the help must point to `kvdb wait`: {help}"
    );
    assert!(
        new.kvdb(&["peers", "--dial", &address(&old)], b"")
            .status
            .success()
    );
    let waited = old.db(
        "GET",
        &format!("wait?peer={}&timeout_ms=60000", id(&new)),
        b"",
    );
    assert_eq!(
        (waited.status, waited.json()["peer"].as_str()),
        (200, Some(id(&new).as_str())),
        "{}",
        waited.text()
    );
    // No polling is needed after the wait.
    assert_eq!(new.list("keys_only=true").0.len(), keys);
}

#[test]
fn wait_for_a_peer_times_out_and_rejects_other_parameters() {
    let node = TestNode::with_network();
    let other = TestNode::with_network();
    let me = id(&node);
    let peer = id(&other);
    let dot = node.db("PUT", "keys/a", b"1").json()["dot"]
        .as_str()
        .unwrap()
        .to_owned();
    for (query, said) in [
        ("peer=x".to_owned(), "not a peer id"),
        (format!("peer={me}"), "this node itself"),
        (format!("peer={peer}&dot={dot}"), "cannot be combined"),
        (format!("peer={peer}&holders=1"), "cannot be combined"),
        (format!("peer={peer}&timeout_ms=60001"), "from 0 to 60000"),
        (format!("peer={peer}&at={dot}"), "unknown parameter"),
    ] {
        let response = node.db("GET", &format!("wait?{query}"), b"");
        let problem = response.json();
        assert_eq!(
            (response.status, problem["code"].as_str()),
            (400, Some("bad_request")),
            "{query}"
        );
        assert!(
            problem["detail"].as_str().unwrap().contains(said),
            "{query}: {problem}"
        );
    }
    let alone = node.kvdb(&["wait", "--wait", "50ms"], b"");
    assert_eq!(failed(&alone).0, 3, "it has no peer to catch up with");
    for args in [
        &["wait", &dot, "--peer", &peer][..],
        &["wait", "--peer", &peer, "--holders", "1"],
        &["wait", "--peer", "x"],
        &[
            "wait",
            "--peer",
            &peer,
            "--server",
            &format!("{},{}", node.url(), other.url()),
        ],
    ] {
        assert_eq!(failed(&node.kvdb(args, b"")).0, 2, "{args:?}");
    }
    // Not connected yet.
    let late = node.db("GET", &format!("wait?peer={peer}&timeout_ms=50"), b"");
    assert_eq!(
        (late.status, late.json()["code"].as_str()),
        (503, Some("not_held")),
        "{late:?}"
    );
    let (code, line) = failed(&node.kvdb(&["wait", "--peer", &peer, "--wait", "50ms"], b""));
    assert!(code == 3 && line.contains(&peer), "{line}");
    let there = json!({ "address": address(&other) }).to_string();
    assert_eq!(
        node.send("POST", "/v1/peers", &[], there.as_bytes()).status,
        200
    );
    let waited = node.kvdb(&["wait", "--peer", &peer, "--wait", "1m"], b"");
    assert!(
        waited.status.success() && waited.stdout.is_empty(),
        "{waited:?}"
    );
    assert_eq!(other.db("GET", "keys/a", b"").body, b"1");
    let alone = TestNode::start().db("GET", &format!("wait?peer={peer}"), b"");
    assert_eq!(
        (alone.status, alone.json()["code"].as_str()),
        (409, Some("no_network"))
    );
}
