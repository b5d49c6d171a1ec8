//! HTTP behaviour that proxies, scrapers and generic clients rely on.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use daemon::limits::WATCH_KEEP_ALIVE;

use crate::support::{Mode, TestNode, in_both_modes};

in_both_modes!(every_read_accepts_consistency_options);
fn every_read_accepts_consistency_options(mode: Mode) {
    let node = mode.start();
    let put = node.db("PUT", "keys/a", b"v");
    let wait = format!("/wait?dot={}", put.header("kvdb-dot").unwrap());
    let holder = (mode == Mode::Fleet).then(|| node.holder().node().peer_id().to_string());
    for route in [
        "?",
        "/keys/a?",
        "/list?",
        "/conflicts?",
        "/siblings?key=a",
        "/watch?",
        &wait,
    ] {
        for option in ["stale=true", "confirmed=true", "deadline_ms=30000"] {
            let path = format!("/v1/databases/d{route}&{option}");
            let response = node.send("HEAD", &path, &[], b"");
            assert_eq!(response.status, 200, "{path}");
            assert_eq!(response.header("kvdb-served-by"), holder.as_deref());
        }
    }
}

#[test]
fn head_mirrors_get_and_405_lists_the_allowed_methods() {
    let node = TestNode::start();
    let head = node.send("HEAD", "/healthz", &[], b"");
    assert_eq!((head.status, head.body.len()), (200, 0));
    assert_eq!(head.header("content-length"), Some("6"));
    for (method, route, allowed) in [
        ("POST", "keys/a", "GET, HEAD, PUT, PATCH, DELETE"),
        ("PATCH", "batch", "POST"),
    ] {
        let refused = node.db(method, route, b"");
        assert_eq!(
            (refused.status, refused.header("allow")),
            (405, Some(allowed))
        );
    }
}

#[test]
fn metrics_use_the_classic_text_format() {
    let metrics = TestNode::fleet(1)[0].send("GET", "/metrics", &[], b"");
    assert!(metrics.head.contains("text/plain; version=0.0.4"));
    for line in [
        "# TYPE kvdb_fleet_writes_total counter",
        "kvdb_fleet_writes_total{outcome=\"refused\"} 0",
        "kvdb_fleet_write_seconds_bucket{le=\"0.001\"} 0",
        "kvdb_fleet_write_seconds_bucket{le=\"10\"} 0",
    ] {
        assert!(metrics.text().lines().any(|found| found == line), "{line}");
    }
}

in_both_modes!(preconditions_are_evaluated_or_rejected);
fn preconditions_are_evaluated_or_rejected(mode: Mode) {
    let node = mode.start();
    let put = node.db("PUT", "keys/a", b"v");
    let current = put.header("etag").unwrap();
    let other = &*format!("\"{}-1\"", "0".repeat(32));
    let weak = &*format!("W/{current}");
    let either = &*format!("{other}, {current}");
    for (method, route, header, status) in [
        ("POST", "/batch", ("if-match", other), 501),
        ("POST", "/batch", ("if-none-match", "*"), 501),
        ("DELETE", "", ("if-match", other), 501),
        ("PUT", "/keys/a", ("if-match", weak), 412),
        ("GET", "/keys/a", ("if-match", other), 412),
        ("GET", "/keys/a", ("if-match", either), 200),
        ("GET", "/keys/a", ("if-match", "*"), 200),
        ("GET", "/list", ("if-none-match", other), 200),
    ] {
        let body = match method {
            "POST" => r#"{"ops": [{"delete": "/a"}]}"#,
            _ => "",
        };
        let path = format!("/v1/databases/d{route}");
        let response = node.send(method, &path, &[header], body.as_bytes());
        assert_eq!(response.status, status, "{method} {path} {header:?}");
    }
    assert_eq!(node.db("GET", "keys/a", b"").body, b"v");
}

#[test]
fn encoded_body_is_rejected() {
    let node = TestNode::start();
    for (coding, put, get) in [("gzip", 400, 404), ("identity", 200, 200)] {
        let headers = [("content-encoding", coding)];
        let response = node.send("PUT", "/v1/databases/d/keys/a", &headers, b"v");
        assert_eq!(response.status, put, "{coding}");
        assert_eq!(node.db("GET", "keys/a", b"").status, get, "{coding}");
    }
}

#[test]
fn flags_accept_python_booleans() {
    let node = TestNode::start();
    node.db("PUT", "keys/a", b"v");
    assert_eq!(node.list("keys_only=True").0[0].get("value"), None);
    assert_eq!(node.list("keys_only=False").0[0]["value"], "v");
}

#[test]
fn streams_disable_proxy_buffering() {
    let node = TestNode::start();
    for (method, route) in [("HEAD", "watch"), ("GET", "list"), ("POST", "compact")] {
        let response = node.db(method, route, b"");
        assert_eq!(response.header("x-accel-buffering"), Some("no"), "{route}");
    }
}

#[test]
fn half_closed_client_gets_its_response_and_its_idle_watch_ends() {
    let node = TestNode::start();
    let wait = format!(
        "GET /v1/databases/d/wait?dot={}-1&timeout_ms=2000",
        "7".repeat(32)
    );
    for (request, expected) in [
        (
            "PUT /v1/databases/d/keys/a?durability=sync",
            r#""op":"put""#,
        ),
        ("GET /v1/databases/d/list", r#""count":1"#),
        ("GET /v1/databases/d/watch", ": alive"),
        (&wait, r#""code":"not_covered""#),
    ] {
        let mut client = TcpStream::connect(node.url().trim_start_matches("http://")).unwrap();
        client
            .set_read_timeout(Some(WATCH_KEEP_ALIVE * 9 / 10))
            .unwrap();
        write!(client, "{request} HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).unwrap();
        assert!(
            response.starts_with("HTTP/1.1 ") && response.contains(expected),
            "{request}: {response}"
        );
    }
}
