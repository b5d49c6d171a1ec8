//! Budgets, shares and quotas.

use std::io::Write as _;
use std::net::TcpStream;

use harness::{Node, scale, wait_for};
use serde_json::json;

use super::process::Reloadable;
use super::{User, open_stream};
use crate::support::{Mode, in_both_modes, until};

const MIB: usize = 1 << 20;

/// Sends as much of a request as the server takes on each of many connections, and reads nothing.
fn flood(user: &User, count: usize, line: &str, body: &str, withheld: usize) -> Vec<TcpStream> {
    let (method, path) = line.split_once(' ').unwrap();
    let (secret, length) = (&user.secret, body.len() + withheld);
    let request = format!(
        "{method} /v1/databases/d/{path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {secret}\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut socket = TcpStream::connect(&user.url["http://".len()..]).unwrap();
        socket.set_nonblocking(true).unwrap();
        let sent = socket.write(request.as_bytes()).unwrap_or(0);
        clients.push((socket, sent));
    }
    for _ in 0..100 {
        for (socket, sent) in &mut clients {
            *sent += socket.write(&request.as_bytes()[*sent..]).unwrap_or(0);
        }
    }
    clients.into_iter().map(|(socket, _)| socket).collect()
}

#[test]
#[cfg(target_os = "linux")]
fn one_token_cannot_exhaust_the_node() {
    let (files, many) = scale((1_024, 450), (4_096, 2_100));
    let mut node = Node::new(env!("CARGO_BIN_EXE_kvdb"));
    node.launcher = ["sh", "-c", &format!("ulimit -n {files}; exec \"$@\""), "-"]
        .map(String::from)
        .into();
    node.set("KVDB_DATABASES", "d").start();
    let root = User::root(&node.url());
    let other = root.create("other", &json!({ "scopes": ["read", "write"] }));
    let (zeros, text) = ("\0".repeat(MIB), "x".repeat(MIB));
    for n in 0..24 {
        assert_eq!(root.send("PUT", "keys/a/s?seen=", &zeros).status, 200);
        assert_eq!(root.send("PUT", &format!("keys/a/{n}"), &text).status, 200);
    }
    let dot = root.check("PUT", "keys/b", 200).json()["dot"].take();
    let unknown = format!("{}9999", dot.as_str().unwrap());
    let costly = format!(
        "GET list?prefix=/a&regex=(?i){}",
        "%5Cp%7BAny%7D".repeat(16)
    );
    let padded = format!(
        "{{\"ops\":[{{\"delete\":\"/a/x\",\"seen\":[{}\"\"]}}]}}",
        "\"\",".repeat(MIB)
    );
    let (wait, upload) = (
        format!("GET wait?dot={unknown}&timeout_ms=60000"),
        text.repeat(7),
    );
    let refusals = |resource: &str| {
        let series = format!("kvdb_budget_refusals_total{{resource=\"{resource}\"}}");
        let metrics = root.check("GET", "/metrics", 200).text();
        metrics
            .lines()
            .find(|line| line.starts_with(&series))
            .map(str::to_owned)
    };
    // Socket buffers may take the responses of a flood that names no budget.
    for (count, line, body, withheld, budget) in [
        (many, "GET siblings?key=/a/s", "", 0, "bytes"),
        (many, "GET list?prefix=/a", "", 0, "listings"),
        (many, "GET watch?prefix=/a&from=list", "", 0, ""),
        (many, "GET watch?prefix=/a", "", 0, "watches"),
        (many, "GET keys/a/0", "", 0, ""),
        (many, "GET history?key=/a/s", "", 0, ""),
        (
            many,
            "POST get-many",
            r#"{"keys": ["/a/s", "/a/0"]}"#,
            0,
            "",
        ),
        (many, "PUT keys/a/slow", "x", 1, "requests"),
        (many / 3, "POST get-many", &upload, 1, "bytes"),
        (many / 100, "POST batch", &padded, 0, ""),
        (many / 100, &costly, "", 0, ""),
        (many, &wait, "", 0, "waits"),
    ] {
        let before = refusals(budget);
        let unread = flood(&root.create_tenant(), count, line, body, withheld);
        wait_for("a refusal", || {
            budget.is_empty() || refusals(budget) != before
        });
        assert_eq!(node.get("/healthz").unwrap().status, 200, "{line}");
        assert_eq!(
            other.send("PUT", "keys/c/large", &text).status,
            200,
            "{line}"
        );
        for path in [
            "keys/c/large",
            "siblings?key=/b",
            "list?prefix=/c&regex=l",
            "/metrics",
        ] {
            other.check("GET", path, 200);
        }
        drop(open_stream(&other.client(), "watch?prefix=/c&from=list"));
        root.check("DELETE", "/v1/tokens/tenant", 200);
        let peak = harness::memory(node.pid(), "VmHWM");
        assert!(peak < 1 << 30, "{line}: {peak} bytes");
        drop(unread);
        if !line.contains("wait") {
            wait_idle(&root);
        }
    }
    assert!(!node.log().contains("Too many open files"));
}

fn wait_idle(root: &User) {
    wait_for("the budgets to be released", || {
        let metrics = root.check("GET", "/metrics", 200).text();
        let used = metrics
            .lines()
            .filter(|line| line.starts_with("kvdb_budget_used"));
        let used: Vec<_> = used.map(|line| line.ends_with(" 0")).collect();
        (used == [true; 6]).then_some(()).ok_or(used)
    });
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
