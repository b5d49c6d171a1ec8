//! Prefix deletion and purge over HTTP and the CLI.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use serde_json::json;

use crate::support::{Mode, TestNode, failed, in_both_modes, kvdb};

fn keys(node: &TestNode) -> Vec<String> {
    let items = node.list("").0;
    items
        .iter()
        .map(|item| item["key"].as_str().unwrap().to_owned())
        .collect()
}

in_both_modes!(only_the_selected_keys_are_deleted);
fn only_the_selected_keys_are_deleted(mode: Mode) {
    let node = mode.start();
    for key in ["a", "a/1", "a/2/x", "ab", "b", "b/1", "c/1", "c/2"] {
        assert_eq!(node.db("PUT", &format!("keys/{key}"), b"v").status, 200);
    }
    assert_eq!(node.db("GET", "purge", b"").json()["nodes"], json!([]));
    assert_eq!(node.kvdb(&["rm", "-r", "/a"], b"").stdout, b"deleted=2\n");
    assert_eq!(failed(&node.kvdb(&["rm", "-r", "/a"], b"")).0, 1);
    let report = node.db("POST", "purge?key=/b", b"").json();
    assert_eq!(
        (&report["deleted"], &report["complete"]),
        (&json!(1), &json!(true)),
        "{report}"
    );
    assert_eq!(report["nodes"][0]["state"], "done");
    let output = node.kvdb(&["purge", "-r", "/c"], b"");
    assert!(
        output.status.success() && output.stdout.starts_with(b"deleted=2\n"),
        "{output:?}"
    );
    assert_eq!(keys(&node), ["/a", "/ab", "/b/1"]);
}

#[test]
fn ambiguous_selections_delete_nothing() {
    let node = TestNode::start();
    node.db("PUT", "keys/a/1", b"v");
    for path in [
        "purge",
        "purge?key=/",
        "purge?prefix=",
        "purge?key=/a/1&prefix=/a",
        "delete-prefix",
        "delete-prefix?prefix=",
    ] {
        assert_eq!(node.db("POST", path, b"").status, 400, "{path}");
    }
    let commands: [&[&str]; 6] = [
        &["purge"],
        &["purge", "-r", ""],
        &["purge", "/a/1", "--status"],
        &["rm", "-r", ""],
        &["rm", "-r", "/a", "--if-absent"],
        &["rm", "-r", "/a", "--durability", "buffered"],
    ];
    for args in commands {
        assert_eq!(node.kvdb(args, b"").status.code(), Some(2), "{args:?}");
    }
    assert_eq!(keys(&node), ["/a/1"]);
}

#[test]
fn interrupted_purge_status_is_not_reported_as_a_write() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut head = BufReader::new(&socket).lines();
        assert!(head.any(|line| line.unwrap().is_empty()));
        let truncated = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{";
        socket.write_all(truncated).unwrap();
    });
    let (code, message) = failed(&kvdb(&url, &["purge", "--status"], b""));
    assert_eq!(code, 3, "{message}");
    server.join().unwrap();
}

in_both_modes!(unknown_purge_is_not_complete);
fn unknown_purge_is_not_complete(mode: Mode) {
    let node = mode.start();
    assert_eq!(node.db("PUT", "keys/a", b"v").status, 200);
    assert_eq!(node.db("GET", "purge", b"").json()["complete"], false);
    let (code, message) = failed(&node.kvdb(&["purge", "--status"], b""));
    assert_eq!(code, 3, "{message}");
    assert!(
        message.contains("knows of no purge of database "),
        "{message}"
    );
}
