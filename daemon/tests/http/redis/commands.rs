//! Keys, pipelines, scans, notifications and limits on one node.

use std::collections::BTreeSet;

use harness::redis::{Connection, encode};
use harness::wait_for;

use super::{alone, assert_refused, cli, node};

#[test]
fn keys_are_shared_with_http_and_survive_a_kill() {
    let mut node = alone(&[]);
    let mut client = Connection::to(&node);
    let commands =
        "SET sess:1 a EX 3600; MSET a/b 1 a//b 2 /a/b 3 a/b/ 4; INCR a/b; INCR a/b; GET a//b";
    assert_eq!(client.ask(commands), "+OK; +OK; :2; :3; 2");
    assert_eq!(client.ask("INCR a/b"), ":4");
    cli(&node, "put /from/cli hello");
    node.kill();
    node.start();
    assert_eq!(cli(&node, "get /sess:1"), "a");
    let listing = node
        .json("/v1/databases/default/list-page")
        .unwrap()
        .to_string();
    assert!(listing.contains("/a/%/b"), "{listing}");
    let mut client = Connection::to(&node);
    let commands = "MGET from/cli a/b /a/b a/b/ a; PERSIST sess:1; TTL sess:1; DBSIZE";
    assert_eq!(client.ask(commands), "[hello 4 3 4 nil]; :1; :-1; :6");
    assert_eq!(
        node.metric(r#"kvdb_http_requests_total{route="redis_mget",status="200"}"#),
        1
    );
    node.stop();
    assert!(client.is_closed());
}

#[test]
fn unsupported_commands_and_limits_are_named_and_abort_a_transaction() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for (command, error) in [
        ("LPUSH l 1", "-REFUSED unknown command 'LPUSH': unsupported"),
        ("EVALSHA 00 0", "-NOSCRIPT"),
        ("SCAN 0", "-REFUSED 'scan' is unsupported inside MULTI"),
        (
            &format!("SET {} v", "k".repeat(1_024)),
            "-REFUSED the key has 1025 bytes",
        ),
        (
            &format!("SET k {}", "v".repeat((1 << 20) + 1)),
            "-REFUSED the value has 1048577 bytes",
        ),
    ] {
        assert_eq!(client.ask("MULTI; SET k v"), "+OK; +QUEUED");
        assert_refused(&mut client, command, error);
        assert_refused(&mut client, "EXEC", "-EXECABORT");
        assert_eq!(client.ask("EXISTS k"), ":0");
    }
    for (command, error) in [
        (
            "CLIENT TRACKING ON",
            "-ERR unknown command 'CLIENT TRACKING': unsupported",
        ),
        ("SUBSCRIBE news", "-REFUSED unsupported channel 'news'"),
        (
            "SUBSCRIBE __keyevent@0__:lpush",
            "-REFUSED unsupported channel",
        ),
        ("SCAN 7", "-REFUSED invalid cursor"),
    ] {
        assert_refused(&mut client, command, error);
    }
    let nested = client.ask("MULTI; MULTI; EXEC");
    assert_eq!(nested, "+OK; -ERR MULTI calls can not be nested; []");
    let longest = "k".repeat(1_023);
    for (command, reply) in [("INCR", ":1"), ("INCR", ":2"), ("GET", "2")] {
        assert_eq!(client.ask(&format!("{command} {longest}")), reply);
    }
    client
        .send(b"SET before 1\r\n*2\r\n$3\r\nGET\r\n$9999999\r\n")
        .unwrap();
    assert_eq!(client.receive().unwrap(), "+OK");
    assert!(
        client
            .receive()
            .unwrap()
            .contains("exceeds the limit of 8388608 bytes")
    );
    assert!(client.is_closed());
}

#[test]
fn pipeline_larger_than_the_socket_buffers_is_answered_in_order() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    let values: Vec<_> = (0..400).map(|n| n.to_string().repeat(20_000)).collect();
    let pair = |value: &String| [encode(["SET", "k", value]), encode(["GET", "k"])].concat();
    client
        .send(&values.iter().flat_map(pair).collect::<Vec<_>>())
        .unwrap();
    for value in &values {
        assert_eq!(client.receive().unwrap(), "+OK");
        assert!(client.receive().unwrap() == *value);
    }
}

#[test]
fn reply_limit_applies_only_to_commands_that_return_the_values() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    let keys = (0..33).map(|n| format!("k{n}")).collect::<Vec<_>>();
    let value = "v".repeat(1 << 20);
    for key in &keys {
        assert_eq!(client.call(&format!("SET {key} {value}")).unwrap(), "+OK");
    }
    let all = keys.join(" ");
    assert_refused(
        &mut client,
        &format!("MGET {all}"),
        "-REFUSED the values have more than 33554432 bytes",
    );
    assert!(client.ask(&format!("GET {}", keys.join("; GET "))) == [&*value; 33].join("; "));
    assert_eq!(client.ask(&format!("EXISTS {all}; DEL {all}")), ":33; :33");
}

#[test]
fn full_database_refuses_only_the_puts_of_a_pipeline() {
    let node = alone(&[("KVDB_STORE_QUOTAS_MIB", "default=1")]);
    let mut client = Connection::to(&node);
    let value = "v".repeat(1 << 20);
    assert_eq!(
        client.ask(&format!("SET small 1; SET large {value}")),
        "+OK; +OK"
    );
    wait_for("the quota", || client.ask("SET more 1").starts_with("-OOM"));
    let replies = client.ask("SET more larger-than-small; DEL small");
    assert!(
        replies.starts_with("-OOM") && replies.ends_with("; :1"),
        "{replies}"
    );
}

#[test]
fn full_database_accepts_commands_that_do_not_grow_it() {
    let node = alone(&[
        ("KVDB_STORE_QUOTAS_MIB", "default=1"),
        ("KVDB_REDIS_LOCAL_CONDITIONS", "true"),
    ]);
    let mut client = Connection::to(&node);
    let value = "v".repeat(1 << 20);
    assert_eq!(client.ask("SET n 8 EX 600"), "+OK");
    assert_eq!(client.ask(&format!("SET large {value}")), "+OK");
    for (command, reply) in [
        ("EXPIRE n 900 GT", ":1"),
        ("INCR n", ":9"),
        ("PERSIST n", ":1"),
    ] {
        assert_eq!(client.ask(command), reply, "{command}");
    }
    assert_refused(&mut client, "INCR n", "-OOM");
}

#[test]
fn scan_returns_every_key_once_across_connections() {
    let node = alone(&[]);
    let keys: BTreeSet<_> = (0..1_000).map(|n| format!("user:{n}")).collect();
    let pairs: Vec<_> = keys.iter().map(|key| format!("{key} v")).collect();
    let others = format!("MSET user 1 user; 1 user:x/1 1 user9 1 {}", pairs.join(" "));
    assert_eq!(Connection::to(&node).call(&others).unwrap(), "+OK");
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    let mut pages = 0;
    while pages == 0 || cursor != "0" {
        let reply = Connection::to(&node).ask(&format!("SCAN {cursor} MATCH user:[0-9]* COUNT 10"));
        let mut words = reply
            .split(['[', ']', ' '])
            .filter(|it| !it.is_empty())
            .map(str::to_owned);
        cursor = words.next().unwrap();
        found.extend(words);
        pages += 1;
    }
    assert!(pages > 1 && found.iter().eq(&keys), "{found:?}");
    assert_eq!(
        Connection::to(&node)
            .ask("KEYS user:10?; FLUSHDB; DBSIZE")
            .matches("user:")
            .count(),
        10
    );
    assert_eq!(Connection::to(&node).ask("KEYS *"), "[]");
}

#[test]
fn subscribers_hear_of_writes_deletes_and_expiries_in_each_database() {
    let node = alone(&[("KVDB_REDIS_DATABASES", "default,b")]);
    let [mut writer, mut subscriber] = [(); 2].map(|()| Connection::to(&node));
    assert_eq!(
        subscriber.ask("PSUBSCRIBE __keyspace*:app*"),
        "[psubscribe __keyspace*:app* :1]"
    );
    assert_eq!(
        subscriber.ask("SUBSCRIBE __keyevent@1__:del"),
        "[subscribe __keyevent@1__:del :2]"
    );
    assert_refused(&mut subscriber, "GET a", "-ERR Can't execute 'get'");
    let mut expect = |commands, messages: &[&str]| {
        assert!(!writer.ask(commands).contains('-'));
        for message in messages {
            assert_eq!(
                subscriber
                    .receive()
                    .unwrap()
                    .replace("pmessage __keyspace*:app* ", ""),
                *message
            );
        }
    };
    expect(
        "SET other 1; SET app//x 1",
        &["[__keyspace@0__:app//x set]"],
    );
    expect("DEL app//x", &["[__keyspace@0__:app//x del]"]);
    expect("SELECT 1; SET app 1", &["[__keyspace@1__:app set]"]);
    expect("PEXPIRE app 50", &["[__keyspace@1__:app expired]"]);
    expect("SET app 2 EX 3600", &["[__keyspace@1__:app set]"]);
    expect(
        "DEL app",
        &[
            "[__keyspace@1__:app del]",
            "[message __keyevent@1__:del app]",
        ],
    );
    assert_eq!(
        subscriber.ask("PUNSUBSCRIBE; UNSUBSCRIBE; GET other"),
        "[punsubscribe __keyspace*:app* :1]; [unsubscribe __keyevent@1__:del :0]; 1"
    );
}

#[test]
fn standalone_peer_needs_a_setting_for_conditions() {
    let mut node = node();
    node.start();
    let mut client = Connection::to(&node);
    for command in [
        "INCR n",
        "SET n 1 NX",
        "GETDEL n",
        "HSET h f 1",
        "RENAME n m",
        "WATCH n",
    ] {
        assert!(client.ask(command).ends_with("set redis.local_conditions"));
    }
    assert!(
        client
            .ask("MULTI; SET n 1; EXEC")
            .ends_with("because WATCH failed.")
    );
    assert_refused(&mut client, "EVAL return(1) 1 n", "-LOADING");
    assert_eq!(client.ask("SET n 1; EXPIRE n 100; DEL n m"), "+OK; :1; :1");
    node.stop();
    node.set("KVDB_REDIS_LOCAL_CONDITIONS", "true").start();
    assert_eq!(
        Connection::to(&node).ask("SET n 1 NX; SET n 5 NX; INCR n"),
        "+OK; nil; :2"
    );
}

#[test]
fn failed_select_leaves_no_database_selected() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    assert_eq!(client.ask("SET session 1"), "+OK");
    for failure in ["SELECT 1", "MULTI; SELECT 1; EXEC"] {
        assert!(client.ask(failure).contains("-REFUSED"));
        for command in ["FLUSHDB", "DEL session", "GET session", "KEYS *"] {
            assert_refused(&mut client, command, "-REFUSED the last SELECT failed");
        }
        assert_eq!(client.ask("SELECT 0; GET session"), "+OK; 1");
    }
}

#[test]
fn oversized_keys_lifetimes_deletes_and_hashes_have_the_closest_result() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    let long = "k".repeat(1_024);
    assert!(
        client
            .ask("MULTI; SET a 1; EXPIRE a 9999999999; PERSIST a; EXEC")
            .ends_with("[+OK :1 :1]")
    );
    let commands =
        format!("GET {long}; MGET {long} a {long}; EXISTS a {long}; DEL {long}; DEL {long} a");
    assert_eq!(client.ask(&commands), "nil; [nil 1 nil]; :1; :0; :1");

    let keys: Vec<_> = (0..17_000).map(|n| n.to_string()).collect();
    let delete = format!("DEL {}", keys.join(" "));
    client.ask(&format!("MSET 0 a 16999 b; MULTI; {delete}"));
    assert_refused(
        &mut client,
        "EXEC",
        "-REFUSED the transaction is too large to be atomic",
    );
    assert_eq!(client.ask(&delete), ":2");

    let half = "v".repeat(1 << 19);
    assert_eq!(
        client.ask(&format!("HSET h a {half}; MULTI; SET b 1; HSET h b {half}")),
        ":1; +OK; +QUEUED; +QUEUED"
    );
    assert_refused(&mut client, "EXEC", "-REFUSED the hash would have");
    assert_eq!(client.ask("HKEYS h; DBSIZE"), "[a]; :1");
}

#[test]
fn watch_notices_every_change_that_the_client_could_have_used() {
    let node = alone(&[]);
    let [mut client, mut other] = [(); 2].map(|()| Connection::to(&node));
    for listing in ["KEYS *", "SCAN 0"] {
        client.ask("WATCH k");
        other.ask("SET k 1");
        client.ask(listing);
        other.ask("DEL k");
        assert_eq!(client.ask("MULTI; EXEC"), "+OK; nil");
    }
    for (before, after, reply) in [
        ("DEL k", "PING", "[+OK]"),
        ("SET k 1", "DEL k", "nil"),
        ("PING", "SET k 1", "nil"),
        ("PING", "SET k 1", "nil"),
        ("PING", "EXPIRE k 600", "nil"),
        ("PING", "SET k 2 NX", "[+OK]"),
    ] {
        assert_eq!(client.ask("WATCH k"), "+OK");
        other.ask(before);
        client.ask("GET k");
        other.ask(after);
        assert_eq!(
            client.ask("MULTI; SET copy 1; EXEC"),
            format!("+OK; +QUEUED; {reply}"),
            "{before}; {after}"
        );
    }
}

#[test]
fn transaction_fills_reads_and_empties_a_hash_field_by_field() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for (command, reply, length) in [
        ("HSET h # v; EXPIRE h 600", ":1 :1", ":8000"),
        ("HGET h #", "v", ":8000"),
        ("HDEL h #", ":1", ":0"),
    ] {
        let commands: Vec<_> = (0..8_000)
            .map(|n| command.replace('#', &n.to_string()))
            .collect();
        client.ask(&format!("MULTI; {}", commands.join("; ")));
        let replies = client.ask("EXEC; HLEN h");
        let expected = format!("[{}]; {length}", vec![reply; commands.len()].join(" "));
        assert!(replies == expected, "{command}: {replies:.200}");
    }
}

#[test]
fn other_commands_of_a_transaction_see_its_changes_to_hashes() {
    let node = alone(&[]);
    let mut client = Connection::to(&node);
    for (commands, fields) in [
        ("RENAME h g; RENAME g h", "[a b]"),
        ("DEL h", "[]"),
        ("DEL h; HSET h c 1", "[c]"),
        ("HSET g c 1; RENAME g h", "[c]"),
        ("HDEL h a; HSET h a 1 b 2", "[b a]"),
        ("SET h 1", "-WRONGTYPE"),
        ("SET h 1; HSET h c 1", "-WRONGTYPE"),
    ] {
        client.ask(&format!(
            "DEL h; MULTI; HSET h a 1; HSET h b 1; {commands}; EXEC"
        ));
        let reply = client.ask("HKEYS h");
        assert!(reply.starts_with(fields), "{commands}: {reply}");
    }
    // Together, these exceed what a job keeps decoded.
    for key in ["x", "y", "z"] {
        client.ask(&format!("HSET {key} a {}", "v".repeat(900_000)));
    }
    client.ask("MULTI; HSET x b 1; HSET y b 1; HSET z b 1; HSET x c 1; EXEC");
    assert_eq!(
        client.ask("HKEYS x; HKEYS y; HKEYS z"),
        "[a b c]; [a b]; [a b]"
    );
}
