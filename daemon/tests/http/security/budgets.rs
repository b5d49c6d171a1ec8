//! Budgets, shares and quotas.

use std::io::Read as _;
use std::net::{Shutdown, TcpStream};

use harness::{Fleet, Node, http, wait_for, wait_ok};
use serde_json::{Value, json};

use super::process::Reloadable;
use super::{User, open_stream};
use crate::support::{Mode, in_both_modes, kvdb, until};

pub(super) const MIB: usize = 1 << 20;

/// A stopped node with the database `d` and a limit on open files.
pub(super) fn with_file_limit(files: usize) -> Node {
    let mut node = Node::new(env!("CARGO_BIN_EXE_kvdb"));
    node.launcher = ["sh", "-c", &format!("ulimit -n {files}; exec \"$@\""), "-"]
        .map(String::from)
        .into();
    node.set("KVDB_DATABASES", "d");
    node
}

pub(super) fn wait_idle(root: &User) {
    wait_for("the budgets to be released", || {
        let metrics = root.check("GET", "/metrics", 200).text();
        let used = metrics
            .lines()
            .filter(|line| line.starts_with("kvdb_budget_used"));
        let used: Vec<_> = used.map(|line| line.ends_with(" 0")).collect();
        (used == [true; 9]).then_some(()).ok_or(used)
    });
}

#[test]
fn waits_end_when_their_token_does_or_their_client_has_left_and_another_needs_the_slot() {
    let mut node = with_file_limit(256);
    node.start();
    let root = User::root(&node.url());
    let dot = root.check("PUT", "keys/k", 200).json()["dot"].take();
    let known = format!("wait?dot={}", dot.as_str().unwrap());
    let hold = |user: &User, count: usize| {
        let path = format!("/v1/databases/d/{known}9999&timeout_ms=60000");
        let header = format!("authorization: Bearer {}\r\n", user.secret);
        let open = |_| http::stream(&user.url, &path, &header).unwrap();
        let sockets: Vec<_> = (0..count).map(open).collect();
        let used = format!("kvdb_budget_used{{resource=\"waits\"}} {count}\n");
        wait_for(&used, || {
            root.check("GET", "/metrics", 200).text().contains(&used)
        });
        sockets
    };
    let response = |mut socket: &TcpStream| {
        let mut text = String::new();
        socket.read_to_string(&mut text).unwrap();
        text
    };
    let revoked = hold(&root.create_tenant(), 1);
    root.check("DELETE", "/v1/tokens/tenant", 200);
    wait_idle(&root);
    assert!(response(&revoked[0]).contains("unauthorized"));

    let abandoned = hold(&root, 24);
    root.check("GET", &known, 429);
    abandoned[0].shutdown(Shutdown::Write).unwrap();
    until(|| root.send("GET", &known, ""), |it| it.status == 200);
    assert!("HTTP/1.".starts_with(&response(&abandoned[0])));
}

in_both_modes!(revocation_frees_a_stalled_listing);
fn revocation_frees_a_stalled_listing(mode: Mode) {
    let node = mode.start();
    let root = User::root(&node.holder().url()).at(&node.url());
    let tenant = root.create_tenant();
    for n in 0..24 {
        assert_eq!(
            root.send("PUT", &format!("keys/a/{n}"), &"x".repeat(MIB))
                .status,
            200
        );
    }
    let _unread = open_stream(&tenant.client(), "list?prefix=/a");
    root.check("DELETE", "/v1/tokens/tenant", 200);
    wait_idle(&root);
}

#[test]
fn quota_counts_siblings_and_admits_deletes() {
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start(directory.path(), "store.quotas_mib = ['d=1']");
    let user = User::new(&node.url, "");
    let put = || user.send("PUT", "keys/k?seen=", &"x".repeat(50_000));
    let accepted = (0..40).take_while(|_| put().status == 200).count();
    assert!((20..=22).contains(&accepted), "{accepted}");
    assert_eq!(
        (put().status, put().json()["limit"].as_u64()),
        (507, Some(1 << 20))
    );
    let writes = r#"{"writes": [{"op": {"put": "/a", "value": ""}}, {"op": {"delete": "/k"}}]}"#;
    let results = user.send("POST", "write-many", writes).json()["results"].take();
    assert_eq!(results[0]["error"]["code"], "disk_full");
    until(put, |response| response.status == 200);
}

#[test]
fn full_database_accepts_exactly_the_writes_that_do_not_grow_it() {
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start(directory.path(), "store.quotas_mib = ['d=1']");
    let user = User::new(&node.url, "");
    let put = |path: &str, length| {
        user.send("PUT", &format!("keys/{path}"), &"x".repeat(length))
            .status
    };
    let batch = |ops: Value| {
        user.send("POST", "batch", &json!({ "ops": ops }).to_string())
            .status
    };
    for (key, length) in [("a", 100), ("b", 100), ("c", 100), ("large", 1 << 20)] {
        assert_eq!(put(key, length), 200);
    }
    assert_eq!(put("new", 0), 507);
    assert_eq!(put("a", 101), 507);
    assert_eq!(put("a?seen=", 1), 507, "a sibling replaces nothing");
    assert_eq!(put("a?ttl_ms=600000", 100), 200);
    assert_eq!(put("a", 1), 200);

    let new = |length| json!({"put": "/n", "value": "x".repeat(length)});
    let delete = json!({"delete": "/b"});
    assert_eq!(batch(json!([delete, delete, new(101)])), 507);
    assert_eq!(
        batch(json!([delete, {"delete": "/b", "seen": []}, new(1)])),
        507
    );
    assert_eq!(batch(json!([delete, {"delete": "/c"}, new(200)])), 200);
    assert_eq!(put("new", 0), 507);
}

#[test]
fn quota_usage_and_a_misspelt_database_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start(directory.path(), "store.quotas_mib = ['d=1', 'shpo=1']");
    let user = User::new(&node.url, "");
    let put = |key: &str, length| {
        user.send("PUT", &format!("keys/{key}"), &"x".repeat(length))
            .status
    };
    let status = || user.send("GET", "/v1/status", "").json();
    let is_warned = |status: &Value| {
        status["health"]["counts"]["quota_low"] == 1
            && status["health"].to_string().contains("90% of its quota")
    };
    assert_eq!((put("k", 950_000), put("l", 200_000)), (200, 507));
    assert_eq!(
        until(status, |it| is_warned(it)
            && it["quotas"][1]["missing"] == true)["quotas"],
        json!([
            {"database": "d", "limit_bytes": 1 << 20, "missing": false, "refusals": 1, "used_bytes": 950_066},
            {"database": "shpo", "limit_bytes": 1 << 20, "missing": true, "refusals": 0, "used_bytes": null},
        ])
    );
    let metrics = user.send("GET", "/metrics", "").text();
    for (name, value) in [
        ("used_bytes", 950_066),
        ("limit_bytes", 1 << 20),
        ("refusals_total", 1),
    ] {
        let sample = format!("kvdb_quota_{name}{{database=\"d\"}} {value}\n");
        assert!(metrics.contains(&sample), "{sample}");
    }
    let notes = String::from_utf8(kvdb(&node.url, &["status"], b"").stderr).unwrap();
    assert!(
        notes.contains("names shpo") && notes.contains("90%"),
        "{notes}"
    );

    user.check("DELETE", "keys/k", 200);
    until(status, |status| {
        status["quotas"][0]["used_bytes"] == 0 && !is_warned(status)
    });
    assert_eq!(node.running.log().matches("does not exist").count(), 1);
}

#[test]
fn quota_holds_through_every_member_of_a_fleet() {
    let mut fleet = Fleet::new(env!("CARGO_BIN_EXE_kvdb"), 3)
        .with("KVDB_DATABASES", "d")
        .with("KVDB_FLEET_HOLDERS", "2")
        .with("KVDB_STORE_QUOTAS_MIB", "d=1");
    fleet.start();
    fleet.wait_converged("d");
    let put = |n: usize| {
        let path = format!("/v1/databases/d/keys/k/{n}");
        let put = || fleet[n % 3].request("PUT", &path, vec![0; 20_000]).unwrap();
        until(put, |it| [200, 507].contains(&it.status)).status
    };
    let accepted = (0..90).filter(|n| put(*n) == 200).count();
    // Each member may exceed the quota by a sixteenth.
    assert!((52..=52 * 19 / 16).contains(&accepted), "{accepted}");
    assert_eq!([90, 91, 92].map(put), [507; 3]);
    assert_eq!([0, 1, 2].map(put), [200; 3], "these replace values");
    wait_for("the usage at both holders", || {
        let status = |n: usize| fleet[n].get("/v1/status").unwrap().json();
        let used = [0, 1, 2].map(|n| status(n)["quotas"][0]["used_bytes"].as_u64());
        used.iter().filter(|used| **used >= Some(1 << 20)).count() >= 2
    });
    wait_ok("the deletion", || {
        fleet[0].request("POST", "/v1/databases/d/delete-prefix?prefix=/k", "")
    });
    wait_for("space", || [90, 91, 92].map(put) == [200; 3]);
}
