//! The life of a token: creation, replication, restart, expiry and revocation.

use std::io::Write as _;
use std::net::TcpStream;

use serde_json::json;

use super::{ALL_SCOPES, User, assert_ends_unauthorized, open_stream, read_until};
use crate::support::{Mode, TestNode, command, failed, in_both_modes, until};

#[test]
fn first_token_needs_confirmation_and_revoking_the_last_keeps_the_api_closed() {
    let mut node = TestNode::start();
    let anonymous = User::new(&node.url(), "");
    let run = |line: &str| node.kvdb(&line.split(' ').collect::<Vec<_>>(), b"");
    let first = "token create root --scope read,write,admin";
    for more in ["", " --require-tokens --ttl 1h", " --require-tokens --db d"] {
        let (code, error) = failed(&run(&format!("{first}{more}")));
        assert!(code == 2 && error.contains("--require-tokens"), "{error}");
    }
    let watch = open_stream(&anonymous.client(), "watch");
    let secret = String::from_utf8(run(&format!("{first} --require-tokens")).stdout).unwrap();
    let root = User::new(&node.url(), secret.trim());
    assert_ends_unauthorized(watch);
    let run = |line: &str| run(&format!("token {line} --token {}", root.secret));
    assert_eq!(
        String::from_utf8(run("list").stdout).unwrap(),
        "root scopes=read,write,admin database=* prefix=\"/\" expires=- source=node created_by=(anonymous)\n"
    );
    let stored = format!("{:?}", node.node().local_records().unwrap());
    assert!(stored.contains("root") && !stored.contains(&root.secret[5..]));
    assert!(failed(&run("revoke root")).1.contains("--force"));
    assert!(run("revoke root --force").status.success());
    for _ in 0..2 {
        root.at(&node.url()).check("GET", "list", 401);
        anonymous.at(&node.url()).check("GET", "list", 401);
        node.restart();
    }
}

in_both_modes!(revocation_ends_watches_listings_and_uploads);
fn revocation_ends_watches_listings_and_uploads(mode: Mode) {
    let node = mode.start();
    let root = User::root(&node.holder().url());
    let tenant = root.create_tenant().at(&node.url());
    // More than the socket buffers hold.
    for n in 0..24 {
        assert_eq!(
            root.send("PUT", &format!("keys/a/{n}"), &"x".repeat(1 << 20))
                .status,
            200
        );
    }
    let streams =
        ["watch?prefix=/a", "list?prefix=/a"].map(|route| open_stream(&tenant.client(), route));
    let unaffected = open_stream(&root.client(), "watch");
    let mut upload = TcpStream::connect(&node.url()["http://".len()..]).unwrap();
    let head = "PUT /v1/databases/d/keys/a/late HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\nexpect: 100-continue";
    write!(
        upload,
        "{head}\r\nauthorization: Bearer {}\r\n\r\n",
        tenant.secret
    )
    .unwrap();
    assert!(read_until(&upload, "HTTP").contains("100"));

    root.check("DELETE", "/v1/tokens/tenant", 200);
    until(
        || tenant.send("GET", "/v1/token", ""),
        |response| response.status == 401,
    );
    root.check("PUT", "keys/a/after", 200);
    for stream in streams {
        assert_ends_unauthorized(stream);
    }
    assert!(read_until(unaffected, "/a/after").contains("/a/after"));
    assert!(read_until(&upload, "HTTP").contains("401"));
    root.check("GET", "keys/a/late", 404);
}

#[test]
fn expiry_ends_watches_and_frees_the_name() {
    let node = TestNode::start();
    let root = User::root(&node.url());
    let request = json!({ "scopes": ["read"], "ttl_ms": 3_000 });
    let brief = root.create("brief", &request);
    assert_ends_unauthorized(open_stream(&brief.client(), "watch"));
    assert!(brief.check("GET", "list", 401).text().contains("expired"));
    root.create("brief", &request);
    assert_eq!(root.client().tokens().unwrap().tokens.len(), 2);
}

#[test]
fn tokens_and_revocations_survive_restart_and_restore() {
    for mut node in [TestNode::start(), TestNode::fleet(1).remove(0)] {
        let root = User::root(&node.url());
        let revoked = root.create_tenant();
        root.check("DELETE", "/v1/tokens/tenant", 200);
        let tenant = root.create_tenant();
        let [backup, data] = ["backup", "data"].map(|name| node.path(name).display().to_string());
        root.check("POST", &format!("/v1/backup?to={backup}"), 200);
        for restore in [false, true] {
            node.stop();
            if restore {
                std::fs::remove_dir_all(&data).unwrap();
                assert!(
                    command(&["restore", &backup, &data, "--keep-identity"])
                        .output()
                        .unwrap()
                        .status
                        .success()
                );
            }
            node.restart();
            assert_eq!(node.db("GET", "list", b"").status, 401);
            revoked.at(&node.url()).check("GET", "/v1/token", 401);
            assert_eq!(
                tenant.at(&node.url()).check("GET", "/v1/token", 200).json()["prefix"],
                "/a"
            );
        }
    }
}

#[test]
fn losing_the_first_data_directory_keeps_the_api_closed() {
    let second = tempfile::tempdir().unwrap();
    let mut node = TestNode::with(&format!(
        "[store]\ndirectories = ['{}']",
        second.path().display()
    ));
    User::root(&node.url());
    node.stop();
    std::fs::remove_dir_all(node.path("data/store")).unwrap();
    node.restart();
    let anonymous = User::new(&node.url(), "");
    anonymous.check("GET", "/v1/databases", 401);
    let probe = anonymous.check("GET", "/readyz", 503).text();
    assert!(
        !probe.contains(node.path("data").to_str().unwrap()),
        "{probe}"
    );
}

#[test]
fn member_that_was_offline_learns_new_tokens_and_revocations() {
    let mut nodes = TestNode::fleet(3);
    let root = User::root(&nodes[0].url());
    let old = root.create_tenant();
    until(
        || old.at(&nodes[2].url()).send("GET", "/v1/token", ""),
        |response| response.json()["name"] == "tenant",
    );
    // A new fleet needs all members until each has synced once, which this request waits for.
    for node in &nodes {
        root.at(&node.url()).check("GET", "/v1/tokens", 200);
    }
    nodes[2].stop();
    root.check("DELETE", "/v1/tokens/tenant", 200);
    let new = root.create_tenant();
    nodes[2].restart();
    for node in nodes.iter().rev() {
        new.at(&node.url()).check("GET", "/v1/token", 200);
        old.at(&node.url()).check("GET", "/v1/token", 401);
    }
}

#[test]
fn revocation_covers_tokens_created_concurrently_under_one_name() {
    let nodes = TestNode::fleet(2);
    let root = User::root(&nodes[0].url());
    until(
        || nodes[1].send("GET", "/v1/token", &[], b""),
        |response| response.status == 401,
    );
    let creations = [0, 1].map(|index| {
        let admin = root.at(&nodes[index].url());
        std::thread::spawn(move || {
            admin
                .try_create("twin", &json!({ "scopes": ALL_SCOPES }))
                .json()
        })
    });
    let created = creations.map(|thread| thread.join().unwrap());
    root.check("DELETE", "/v1/tokens/twin", 200);
    for secret in created.iter().filter_map(|token| token["secret"].as_str()) {
        User::new(&root.url, secret).check("GET", "/v1/token", 401);
    }
}

#[test]
fn member_with_an_empty_registry_serves_no_data_without_a_token() {
    let [mut first, mut second] = crate::support::holder_and_other();
    User::root(&first.url()).check("PUT", "keys/a", 200);
    first.stop();
    second.stop();
    std::fs::remove_dir_all(second.path("data/store")).unwrap();
    std::fs::remove_file(second.path("data/fleet.state")).unwrap();
    second.restart();
    let anonymous = User::new(&second.url(), "");
    anonymous.check("GET", "/v1/status", 200);
    anonymous.check("GET", "keys/a?deadline_ms=100", 503);
    let waiting = std::thread::spawn(move || anonymous.send("DELETE", "keys/a", "").status);
    first.restart();
    let dial = json!({ "address": first.node().listen_addresses()[0].to_string() });
    second.send("POST", "/v1/peers", &[], dial.to_string().as_bytes());
    assert_eq!(waiting.join().unwrap(), 401);
}

#[test]
fn interrupted_first_sync_does_not_open_the_api() {
    let mut nodes = TestNode::fleet(3);
    let mut first = nodes.remove(0);
    let path = "/v1/fleet/placement/d";
    until(
        || first.send("GET", path, &[], b""),
        |response| response.status == 200,
    );
    drop(nodes);
    first.restart();
    User::new(&first.url(), "").check("GET", path, 200);
    let record = "fleet-first-sync";
    assert_eq!(first.node().local_records().unwrap()[record], "done");
    first
        .node()
        .put_local_record(record, b"pending", &[])
        .unwrap();
    first.restart();
    let response =
        User::new(&first.url(), "").check("GET", "keys/a?stale=true&deadline_ms=100", 503);
    assert!(response.text().contains("not in sync with the fleet"));
}

#[test]
fn token_that_cannot_be_looked_up_gets_a_retryable_error() {
    let mut nodes = TestNode::fleet(3);
    let root = User::root(&nodes[0].url());
    nodes.truncate(1);
    let unknown = User::new(&root.url, "kvdb_unknown");
    std::thread::scope(|scope| {
        // More than may wait at once.
        for _ in 0..80 {
            scope.spawn(|| unknown.check("GET", "/v1/token", 503));
        }
    });
}
