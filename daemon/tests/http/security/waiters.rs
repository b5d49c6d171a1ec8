//! Requests that only wait leave capacity for writes.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use harness::redis::{self, Connection};
use harness::{Node, http, wait_for};
use serde_json::json;

use super::User;
use super::budgets::{MIB, with_file_limit};

/// A running node that also serves `d` to Redis clients.
fn start(files: usize) -> Node {
    let mut node = with_file_limit(files);
    redis::enable(&mut node);
    node.set("KVDB_REDIS_DATABASES", "d").start();
    node
}

/// The only client of an open node, or one whose token has a share of each budget.
fn application(node: &Node, has_token: bool) -> User {
    if has_token {
        User::root(&node.url()).create("app", &json!({ "scopes": ["read", "write"] }))
    } else {
        User::new(&node.url(), "")
    }
}

fn login(node: &Node, user: &User) -> Connection {
    let mut client = Connection::to(node);
    if !user.secret.is_empty() {
        assert_eq!(client.ask(&format!("AUTH {}", user.secret)), "+OK");
    }
    client
}

#[track_caller]
fn assert_writes_succeed(node: &Node, user: &User) {
    let put = user.send("PUT", "keys/large", &"x".repeat(MIB));
    assert_eq!(put.status, 200, "{put:?}");
    assert_eq!(login(node, user).ask("SET a 1"), "+OK");
}

/// The response to a watch, unless it was accepted. Checks that it names a limit.
fn refusal(mut socket: &TcpStream) -> Option<String> {
    let mut status = [0; 12];
    socket.read_exact(&mut status).unwrap();
    if status.ends_with(b"200") {
        return None;
    }
    let mut text = String::from_utf8_lossy(&status).into_owned();
    socket.read_to_string(&mut text).unwrap();
    assert!(status.ends_with(b"429"), "{text}");
    assert!(text.contains("the node's limit of"), "{text}");
    Some(text)
}

#[test]
fn writes_succeed_while_watches_and_waits_outnumber_the_connections() {
    for has_token in [false, true] {
        // The node allows 96 connections.
        let node = start(256);
        let user = application(&node, has_token);
        let header = format!("authorization: Bearer {}\r\n", user.secret);
        let open = |route: &str, count: usize| {
            let path = format!("/v1/databases/d/{route}");
            let one = |_| http::stream(&user.url, &path, &header).unwrap();
            (0..count).map(one).collect::<Vec<_>>()
        };
        let written = user.check("PUT", "keys/k", 200).json();
        let dot = written["dot"].as_str().unwrap();
        let _waits = open(&format!("wait?dot={dot}9999&timeout_ms=60000"), 16);
        wait_for("the waits", || {
            let metrics = user.check("GET", "/metrics", 200).text();
            metrics.contains("kvdb_budget_used{resource=\"waits\"} 16\n")
        });
        let watches = open("watch?prefix=/quiet", 150);
        assert_writes_succeed(&node, &user);
        let refused = watches.iter().filter_map(refusal).count();
        assert!((102..150).contains(&refused), "{refused}");
        assert_writes_succeed(&node, &user);
    }
}

#[test]
fn writes_succeed_beside_watches_waits_and_unread_listings() {
    // The node allows 84 requests, of which the three kinds could take 48, 24 and 24.
    let node = start(256);
    let user = application(&node, false);
    for number in 0..12 {
        let put = user.send("PUT", &format!("keys/{number}"), &"x".repeat(MIB));
        assert_eq!(put.status, 200, "{put:?}");
    }
    let written = user.check("PUT", "keys/k", 200).json();
    let dot = written["dot"].as_str().unwrap();
    let open = |route: &str, resource: &str, count: usize| {
        let path = format!("/v1/databases/d/{route}");
        let one = |_| http::stream(&user.url, &path, "").unwrap();
        let sockets: Vec<_> = (0..count).map(one).collect();
        wait_for(resource, || {
            let metrics = user.check("GET", "/metrics", 200).text();
            metrics.contains(&format!(
                "kvdb_budget_used{{resource=\"{resource}\"}} {count}\n"
            ))
        });
        sockets
    };
    let _listings = open("list?prefix=/", "listings", 12);
    let _waits = open(&format!("wait?dot={dot}9999&timeout_ms=60000"), "waits", 24);
    let _watches = open("watch?prefix=/quiet", "watches", 40);
    let path = "/v1/databases/d/watch?prefix=/quiet";
    let one_more = http::stream(&user.url, path, "").unwrap();
    assert!(refusal(&one_more).is_some());
    assert_writes_succeed(&node, &user);
}

#[test]
fn watches_of_many_databases_leave_memory_for_writes() {
    for has_token in [false, true] {
        let node = start(1_024);
        let user = application(&node, has_token);
        let request = format!(
            "POST /v1/watch?databases=d&prefix=/quiet HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
            user.secret
        );
        let mut watches = Vec::new();
        let refused = loop {
            let mut socket = TcpStream::connect(("127.0.0.1", node.http)).unwrap();
            socket.set_read_timeout(Some(harness::TIMEOUT)).unwrap();
            socket.write_all(request.as_bytes()).unwrap();
            if let Some(text) = refusal(&socket) {
                break text;
            }
            watches.push(socket);
        };
        assert!(refused.contains("bytes for watches"), "{refused}");
        assert_eq!(watches.len(), if has_token { 45 } else { 64 });
        assert_writes_succeed(&node, &user);
    }
}

#[test]
fn refused_redis_subscriber_is_disconnected() {
    for has_token in [false, true] {
        let node = start(256);
        let user = application(&node, has_token);
        let mut subscribers = Vec::new();
        loop {
            let mut client = login(&node, &user);
            let reply = client.ask("SUBSCRIBE __keyspace@0__:quiet");
            if reply.starts_with("-TRYAGAIN") {
                assert!(reply.contains("limit of 48 watches"), "{reply}");
                assert!(client.call("PING").is_err());
                break;
            }
            assert!(reply.starts_with("[subscribe"), "{reply}");
            subscribers.push(client);
        }
        assert!(subscribers.len() > 20);
        assert_writes_succeed(&node, &user);
    }
}

#[test]
fn redis_client_displaces_idle_http_connections() {
    let node = start(256);
    // As the clients of refused watches would leave them.
    let connect = |_| TcpStream::connect(("127.0.0.1", node.http)).unwrap();
    let _idle: Vec<_> = (0..96).map(connect).collect();
    let mut writer = TcpStream::connect(redis::address(&node)).unwrap();
    // Idle connections expire by themselves only after the whole timeout.
    let timeout = daemon::limits::HEAD_TIMEOUT * 2 / 3;
    writer.set_read_timeout(Some(timeout)).unwrap();
    writer.write_all(&redis::encode(["SET", "a", "1"])).unwrap();
    let mut reply = [0; 3];
    writer.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"+OK");
}
