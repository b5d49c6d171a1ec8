//! Tokens, the loopback rule, budgets, and requests from web pages.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use daemon::limits::ANSWER_STALL_TIMEOUT;
use harness::redis::{self, Connection};
use harness::{Node, output, stdout, wait_for};

use super::{alone, assert_refused, node};

const ADMIN: &str = "admin-token-for-tests";

fn guarded() -> Node {
    alone(&[
        ("KVDB_HTTP_TOKENS", &format!("read+write+admin={ADMIN}")),
        ("KVDB_DATABASES", "default,other"),
        ("KVDB_REDIS_DATABASES", "default,other"),
    ])
}

fn admin(node: &Node, line: &str) -> String {
    stdout(
        node.cli(&line.split(' ').collect::<Vec<_>>())
            .env("KVDB_TOKEN", ADMIN),
    )
}

fn login(node: &Node, token: &str) -> Connection {
    let mut client = Connection::to(node);
    assert_eq!(client.ask(&format!("AUTH {}", token.trim())), "+OK");
    client
}

#[test]
fn nothing_runs_before_authentication() {
    let node = guarded();
    let mut client = Connection::to(&node);
    for command in [
        "GET a",
        "SET a 1",
        "PING",
        "INFO",
        "HELLO 3",
        "MULTI",
        "PSUBSCRIBE *",
        "SCAN 0",
        "FLUSHDB",
    ] {
        assert_refused(&mut client, command, "-NOAUTH");
    }
    assert_refused(&mut client, "AUTH wrong", "-WRONGPASS");
    assert_refused(&mut client, "HELLO 3 AUTH default wrong", "-WRONGPASS");
    assert_refused(&mut client, "GET a", "-NOAUTH");
    node.wait_log("authentication failed");
    let value = "v".repeat(100_000);
    let replies = client.ask(&format!(
        "HELLO 3 AUTH default {ADMIN}; SET a {value}; FLUSHDB"
    ));
    assert!(
        replies.contains("proto :3") && replies.ends_with("+OK; +OK"),
        "{replies}"
    );
    node.wait_log("redis_flushdb");
    assert!(!node.log().contains(ADMIN));

    let mut stranger = Connection::to(&node);
    assert_refused(
        &mut stranger,
        &format!("SET a {value}"),
        "-ERR Protocol error",
    );
    assert!(stranger.is_closed());
}

#[test]
fn token_is_confined_to_its_scopes_database_and_prefix_until_it_is_revoked() {
    let node = guarded();
    let mut root = login(&node, ADMIN);
    assert_eq!(root.ask("MSET secret 1 app 1 apple 1"), "+OK");
    let token = admin(
        &node,
        "token create app --scope read,write --db default --prefix /app",
    );
    let mut tenant = login(&node, &token);
    for command in [
        "GET secret",
        "GET app",
        "SET apple 2",
        "MGET app/a secret",
        "MSET app/a 1 secret 2",
        "DEL secret",
        "EXPIRE secret 1",
        "INCR secret",
        "EVAL return(1) 2 app/a secret",
        "RENAME secret app/a",
        "RENAME app/a secret",
        "HSET secret f 1",
        "WATCH secret",
        "INFO keyspace",
        "KEYS *",
        "KEYS app*",
        "SCAN 0",
        "DBSIZE",
        "FLUSHDB",
        "SUBSCRIBE __keyspace@0__:secret",
        "PSUBSCRIBE __keyspace@1__:*",
    ] {
        assert_refused(&mut tenant, command, "-NOPERM");
    }
    let replies =
        tenant.ask("INCR app/n; DEL secret; INCR app/n; SET app/../secret 2; KEYS app/n*");
    assert!(
        replies.starts_with(":1; -NOPERM") && replies.ends_with(":2; +OK; [app/n]"),
        "{replies}"
    );
    assert_eq!(tenant.ask("SELECT 1"), "+OK");
    assert_refused(&mut tenant, "GET app/n", "-NOPERM");
    assert_eq!(root.ask("MGET secret apple app/a"), "[1 1 nil]");

    let mut reader = login(&node, &admin(&node, "token create reader --scope read"));
    assert_eq!(reader.ask("GET secret"), "1");
    for command in ["SET a 1", "GETEX secret EX 1", "GETDEL secret", "FLUSHDB"] {
        assert_refused(&mut reader, command, "-NOPERM");
    }
    let mut writer = login(&node, &admin(&node, "token create writer --scope write"));
    assert_eq!(writer.ask("SET a 1; DEL a; DEL b"), "+OK; :1; :0");
    assert_eq!(reader.ask("RESET"), "+RESET");
    assert_refused(&mut reader, "GET secret", "-NOAUTH");
    for command in ["GET secret", "SET secret 2 GET", "INCR secret", "FLUSHDB"] {
        assert_refused(&mut writer, command, "-NOPERM");
    }

    let mut subscriber = login(&node, &token);
    assert_eq!(
        subscriber.ask("PSUBSCRIBE __keyspace*"),
        "[psubscribe __keyspace* :1]"
    );
    assert_eq!(
        root.ask("SET secret 3; SELECT 1; SET app/b 1; SELECT 0; SET app/a 1")
            .matches("+OK")
            .count(),
        5
    );
    assert_eq!(
        subscriber.receive().unwrap(),
        "[pmessage __keyspace* __keyspace@0__:app/a set]"
    );
    admin(&node, "token revoke app");
    for mut client in [tenant, subscriber] {
        assert!(client.receive().unwrap().starts_with("-NOAUTH") && client.is_closed());
    }
}

#[test]
fn revocation_closes_a_connection_that_does_not_read() {
    let node = guarded();
    let keys: Vec<_> = (0..24).map(|n| n.to_string()).collect();
    let mut root = login(&node, ADMIN);
    let value = "v".repeat(1 << 20);
    for key in &keys {
        assert_eq!(root.ask(&format!("SET {key} {value}")), "+OK");
    }
    drop(root);
    let token = format!("Bearer {ADMIN}");
    let holds_reply = || {
        let headers = [("authorization", &*token)];
        let metrics = crate::support::send(&node.url(), "GET", "/metrics", &headers, b"").text();
        let used = metrics
            .lines()
            .find_map(|line| line.strip_prefix("kvdb_budget_used{resource=\"bytes\"} "));
        used.unwrap().parse::<usize>().unwrap() >= 24 << 20
    };
    let mut stalled = TcpStream::connect(redis::address(&node)).unwrap();
    let secret = admin(&node, "token create app --scope read");
    stalled
        .write_all(&redis::encode(["AUTH", secret.trim()]))
        .unwrap();
    stalled
        .write_all(&redis::encode(["MGET".to_owned()].iter().chain(&keys)))
        .unwrap();
    // The start of the reply shows that the command has run.
    stalled.read_exact(&mut [0; 100]).unwrap();
    assert!(holds_reply());
    let revoked = Instant::now();
    admin(&node, "token revoke app");
    wait_for("the reply to be dropped", || !holds_reply());
    assert!(
        revoked.elapsed() + Duration::from_secs(10) < ANSWER_STALL_TIMEOUT,
        "only the ordinary timeout closed it"
    );
    let mut rest = Vec::new();
    drop(stalled.read_to_end(&mut rest));
    assert!(rest.len() < 23 << 20, "{}", rest.len());
}

#[test]
fn first_token_disconnects_the_clients_of_an_open_node() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    assert_eq!(client.ask("SET a 1"), "+OK");
    admin(
        &node,
        "token create root --scope read,write,admin --require-tokens",
    );
    assert!(client.receive().unwrap().starts_with("-NOAUTH") && client.is_closed());
    assert_refused(&mut Connection::to(&node), "GET a", "-NOAUTH");
}

#[test]
fn address_other_than_loopback_needs_tokens() {
    let node = node();
    let check = |flags: &[&str]| {
        let mut command = node.server(&["up", "--check", "--redis-listen", "0.0.0.0:6379"]);
        output(command.args(flags), b"")
    };
    let refused = check(&[]);
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("redis.listen"));
    assert!(check(&["--http-require-tokens", "true"]).status.success());
}

#[test]
fn request_from_a_web_page_runs_nothing() {
    let node = alone(&[]);
    let body = [
        &b"\r\nSET inline 1\r\n"[..],
        &redis::encode(["SET", "array", "1"]),
    ]
    .concat();
    let long_path = format!("POST /{} HTTP/1.1\r\n", "a".repeat(100_000));
    for head in [
        "POST / HTTP/1.1\r\nHost: localhost\r\n",
        "GET /a HTTP/1.1\r\n",
        "SET /a HTTP/1.1\r\n",
        &long_path,
        "\x16\x03\x01",
    ] {
        let mut browser = Connection::to(&node);
        browser.send(&[head.as_bytes(), &body].concat()).unwrap();
        assert!(
            browser
                .receive()
                .unwrap()
                .starts_with("-ERR Protocol error")
        );
        assert!(browser.is_closed());
    }
    assert_eq!(Connection::to(&node).ask("DBSIZE"), ":0");
}

#[test]
fn idle_connections_leave_capacity_for_other_tokens_and_probes() {
    let mut node = node();
    node.launcher = ["prlimit", "--nofile=256"].map(String::from).into();
    node.set("KVDB_HTTP_TOKENS", format!("read+write+admin={ADMIN}"))
        .start();
    let auth = format!(
        "AUTH {}",
        admin(&node, "token create app --scope read").trim()
    );
    let mut held = Vec::new();
    let refusal = loop {
        let mut client = Connection::to(&node);
        match client.ask(&auth) {
            reply if reply == "+OK" => held.push(client),
            reply => break reply,
        }
    };
    assert!(
        refusal.starts_with("-TRYAGAIN reached this token's share") && held.len() > 10,
        "{refusal}"
    );
    let bearer = auth.replace("AUTH", "Bearer");
    let read = crate::support::send(
        &node.url(),
        "GET",
        "/v1/databases/default/keys/a",
        &[("authorization", &*bearer)],
        b"",
    );
    assert_eq!(read.status, 404);
    let mut silent: Vec<_> = (0..12).map(|_| Connection::to(&node)).collect();
    assert_eq!(login(&node, ADMIN).ask("PING"), "+PONG");
    assert!(silent[0].is_closed());
    assert_eq!(node.get("/healthz").unwrap().status, 200);
    drop(held);
    wait_for("a free slot", || Connection::to(&node).ask(&auth) == "+OK");
}
