//! Compacting and dropping over HTTP and the command line.

use harness::http::Response;
use serde_json::Value;

use crate::support::{Mode, TestNode, failed, in_both_modes};

fn ask(node: &TestNode, method: &str, path: &str, body: &[u8]) -> Response {
    node.send(method, path, &[], body)
}

#[test]
fn compaction_reports_progress_and_result() {
    let node = TestNode::start();
    for n in 0..300 {
        assert_eq!(
            ask(
                &node,
                "PUT",
                &format!("/v1/databases/d/keys/k{}", n % 10),
                b"value"
            )
            .status,
            200
        );
    }
    let lines = |query: &str| -> Vec<Value> {
        let response = ask(
            &node,
            "POST",
            &format!("/v1/databases/d/compact?{query}"),
            b"",
        );
        assert_eq!(response.status, 200);
        response
            .body
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
            .map(|line| serde_json::from_slice(line).unwrap())
            .collect()
    };
    // Recent history stays, but none of it waits for a peer.
    let kept = lines("min_age_seconds=3600");
    let end = &kept.last().unwrap()["end"];
    assert_eq!(
        (end["blocks"].as_u64(), end["unsafe_bytes"] == 0),
        (Some(0), true),
        "{kept:?}"
    );
    let done = lines("alone=true&min_age_seconds=0");
    assert_eq!(done[0]["dropping"]["of"], 300);
    let end = &done.last().unwrap()["end"];
    assert_eq!(
        (
            end["blocks"].as_u64(),
            end["history_bytes"].as_u64(),
            end["log_floor"].as_u64()
        ),
        (Some(300), Some(0), Some(300))
    );
    let output = node.kvdb(&["compact", "--db", "d", "--alone"], b"");
    assert!(output.status.success(), "{output:?}");
    assert!(
        String::from_utf8(output.stdout)
            .unwrap()
            .starts_with("blocks=0 bytes=0 history_bytes=0 ")
    );
    for (method, path, status) in [
        ("GET", "/v1/databases/d/compact", 405),
        ("POST", "/v1/databases/none/compact", 404),
        ("POST", "/v1/databases/d/compact?min_age_seconds=-1", 400),
        ("POST", "/v1/databases/d/compact?what=1", 400),
    ] {
        assert_eq!(
            ask(&node, method, path, b"").status,
            status,
            "{method} {path}"
        );
    }
    let status: Value = serde_json::from_slice(&ask(&node, "GET", "/v1/status", b"").body).unwrap();
    for kind in ["live_bytes", "history_bytes", "engine_bytes"] {
        assert!(status["disk"][kind].is_u64(), "{status}");
    }
    let metrics = String::from_utf8(ask(&node, "GET", "/metrics", b"").body).unwrap();
    assert!(
        metrics.contains("kvdb_disk_use_bytes{kind=\"history\"}")
            && metrics.contains("kvdb_history_bytes{database=\"d\"} 0")
    );
}

#[test]
fn quarantine_and_known_peers_can_be_listed_and_forgotten() {
    let node = TestNode::start();
    assert_eq!(
        ask(&node, "PUT", "/v1/databases/d/keys/k", b"value").status,
        200
    );
    let cid = "bafyreihyrpefhacm6kkp4ql6j6udakdit7g3dmkzfriqfykhjw6cad5lrm";
    let peer = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA";
    for (method, path, status, body) in [
        ("GET", "quarantine".to_owned(), 200, r#"{"blocks":[]}"#),
        (
            "DELETE",
            format!("quarantine?cid={cid}"),
            200,
            r#"{"forgotten":0}"#,
        ),
        (
            "DELETE",
            "quarantine?all=true".to_owned(),
            200,
            r#"{"forgotten":0}"#,
        ),
        ("DELETE", "quarantine".to_owned(), 400, ""),
        ("DELETE", format!("quarantine?all=true&cid={cid}"), 400, ""),
        ("DELETE", "quarantine?cid=QmNotOurs".to_owned(), 400, ""),
        ("POST", "quarantine".to_owned(), 405, ""),
        ("GET", "known-peers".to_owned(), 200, r#"{"peers":[]}"#),
        (
            "DELETE",
            format!("known-peers?peer={peer}"),
            200,
            r#"{"forgotten":false}"#,
        ),
        ("DELETE", "known-peers?peer=x".to_owned(), 400, ""),
        ("DELETE", "known-peers".to_owned(), 400, ""),
    ] {
        let response = ask(&node, method, &format!("/v1/databases/d/{path}"), b"");
        assert_eq!(response.status, status, "{method} {path}");
        assert!(
            body.is_empty() || response.body == body.as_bytes(),
            "{path}: {:?}",
            response.body
        );
    }
    assert_eq!(
        ask(&node, "GET", "/v1/databases/none/quarantine", b"").status,
        404
    );
    for (args, code) in [
        (vec!["quarantine", "d"], 0),
        (vec!["quarantine", "d", "--json"], 0),
        (vec!["quarantine", "d", "--all"], 1),
        (vec!["quarantine", "d", "--forget", cid], 1),
        (vec!["quarantine", "none"], 2),
        (vec!["known-peers", "d"], 0),
        (vec!["known-peers", "d", "--forget", peer], 1),
        (vec!["known-peers", "d", "--forget", "x"], 2),
    ] {
        let output = node.kvdb(&args, b"");
        assert_eq!(output.status.code(), Some(code), "{args:?} {output:?}");
    }
}

in_both_modes!(dropped_database_can_be_recreated);
fn dropped_database_can_be_recreated(mode: Mode) {
    let node = mode.start();
    assert_eq!(
        ask(&node, "PUT", "/v1/databases/d/keys/k", b"value").status,
        200
    );
    let (code, line) = failed(&node.kvdb(&["drop", "d"], b""));
    assert!(code == 2 && line.contains("--yes"), "{line}");
    assert!(node.kvdb(&["drop", "d", "--yes"], b"").status.success());
    let gone = ask(&node, "GET", "/v1/databases/d/keys/k", b"");
    assert_eq!(
        (gone.status, gone.json()["code"].as_str()),
        (404, Some("database_not_found"))
    );
    assert_eq!(ask(&node, "DELETE", "/v1/databases/d", b"").status, 404);
    assert_eq!(ask(&node, "PUT", "/v1/databases/d", b"").status, 201);
    assert_eq!(
        ask(&node, "GET", "/v1/databases/d/keys/k", b"").json()["code"],
        "key_not_found"
    );
    let list = ask(&node, "GET", "/v1/databases", b"").json();
    assert_eq!(list["databases"][0]["generation"], 1);
    assert_eq!(
        ask(&node, "DELETE", "/v1/databases/d", b"").json()["dropped"],
        true
    );
}
