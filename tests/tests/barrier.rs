//! `require(k)` and `prefer(k)` on standalone peers and edge replicas, on real processes.

use harness::{Node, output, program, redis, stdout, strings, wait_ok};
use serde_json::Value;

const DB: &str = "/v1/databases/default";
const SHORT: &str = "deadline_ms=1500";
const LONG: &str = "deadline_ms=50000";

fn pair(durability: &str) -> [Node; 2] {
    let [mut a, mut b] = [(); 2].map(|()| Node::new(program()).keyed());
    redis::enable(&mut a);
    a.set("KVDB_DURABILITY", durability).start();
    b.bootstrap(&[a.peer]).start();
    [a, b]
}

fn send(node: &Node, method: &str, path: &str, body: &str) -> Value {
    node.request(method, path, body).unwrap().json()
}

/// The exit code and all output.
fn run(node: &Node, line: &str) -> (i32, String) {
    let done = output(&mut node.cli(&line.split(' ').collect::<Vec<_>>()), "");
    let text = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
    (done.status.code().unwrap(), text)
}

#[test]
fn confirmed_write_survives_the_loss_of_its_peer() {
    let [mut a, mut b] = pair("buffered");
    let (code, text) = run(&a, "put /k v --require 2 --deadline 50s --json");
    assert_eq!(code, 0, "{text}");
    let written: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(strings(&written["holders"]), [a.peer_id(), b.peer_id()]);
    assert_eq!(written["confirmed"], true);
    a.kill();
    b.kill();
    b.spawn();
    b.wait_up();
    assert_eq!(run(&b, "get /k"), (0, "v".to_owned()));

    let (code, text) = run(&b, "put /k w --require 2 --deadline 2s");
    assert!(code == 4 && text.contains("--request"), "{text}");
    let (code, text) = run(&b, "put /k x --prefer 2 --deadline 2s --json");
    assert!(code == 0 && text.contains(r#""confirmed":false"#), "{text}");
    for options in ["--local", "--attempt", "--deadline 50s"] {
        assert_eq!(run(&b, &format!("put /k y {options}")), (0, String::new()));
    }
}

#[test]
fn every_kind_of_write_is_unconfirmed_without_a_peer_and_its_retry_waits_again() {
    let [a, mut b] = pair("require(2)");
    for node in [&a, &b] {
        let layout = r#"{"partitions": 4, "partition_depth": 1}"#;
        wait_ok("the database", || {
            node.request("PUT", "/v1/databases/p", layout)
        });
    }
    send(&a, "PUT", &format!("{DB}/keys/old?{LONG}"), "v");
    b.kill();
    let ops = r#"{"ops": [{"put": "/a/1", "value": ""}, {"put": "/b/1", "value": ""}, {"put": "/c/1", "value": ""}]}"#;
    let writes = [
        ("PUT", format!("{DB}/keys/k?"), "v"),
        ("PATCH", format!("{DB}/keys/k?ttl_ms=3600000&"), ""),
        ("DELETE", format!("{DB}/keys/old?"), ""),
        ("DELETE", format!("{DB}/keys/absent?"), ""),
        ("POST", format!("{DB}/batch?"), ops),
        ("POST", format!("{DB}/counters/n?"), r#"{"add": 5}"#),
        ("PUT", "/v1/databases/p/keys/x/1?".to_owned(), "v"),
        ("POST", "/v1/databases/p/batch?split=true&".to_owned(), ops),
    ];
    let retries = writes.map(|(method, path, body)| {
        let first = send(&a, method, &format!("{path}{SHORT}"), body);
        assert_eq!(first["code"], "unconfirmed", "{path}: {first}");
        assert_eq!(strings(&first["write"]["holders"]), [a.peer_id()]);
        let request = first["write"]["request"].as_str().unwrap().to_owned();
        let retry = format!("{path}request={request}&");
        let again = send(&a, method, &format!("{retry}{SHORT}"), body);
        assert_eq!(again["code"], "unconfirmed", "{path}: {again}");
        assert_eq!(again["write"]["dot"], first["write"]["dot"], "{path}");
        (method, retry, body, request)
    });
    let many = r#"{"writes": [{"op": {"put": "/m", "value": ""}}]}"#;
    let results = send(&a, "POST", &format!("{DB}/write-many?{SHORT}"), many);
    assert_eq!(results["results"][0]["error"]["code"], "unconfirmed");
    // A write's own durability overrides the node's.
    for durability in ["sync", "buffered", "local"] {
        let path = format!("{DB}/counters/m?durability={durability}");
        let added = send(&a, "POST", &path, r#"{"add": 1}"#);
        assert!(
            added["op"] == "put" && added["holders"].is_null(),
            "{added}"
        );
    }

    b.start();
    for (method, retry, body, request) in retries {
        let done = send(&a, method, &format!("{retry}{LONG}"), body);
        assert_eq!(done["confirmed"], true, "{retry}: {done}");
        assert_eq!(done["durability"], "require(2)");
        assert_eq!(done["request"], request);
    }
    assert_eq!(run(&b, "counter get /n"), (0, "5\n".to_owned()));
    assert_eq!(run(&b, "count --db p"), (0, "4\n".to_owned()));
}

#[test]
fn node_default_covers_redis_and_prefix_deletions() {
    let [a, mut b] = pair("require(2)");
    send(&a, "PUT", &format!("{DB}/keys/p/1?{LONG}"), "v");
    let mut client = redis::Connection::to(&a);
    assert!(client.ask("SET k v").contains("OK"));
    assert_eq!(run(&b, "count"), (0, "2\n".to_owned()));
    b.kill();
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(client.ask("SET k w").contains("UNCONFIRMED")));
        let deleted = send(&a, "POST", &format!("{DB}/delete-prefix?prefix=/p"), "");
        assert_eq!(deleted["code"], "unconfirmed", "{deleted}");
    });
    b.start();
    wait_ok("the deletion", || {
        a.request("POST", &format!("{DB}/delete-prefix?prefix=/p"), "")
    });
    assert_eq!(run(&b, "get /p/1").0, 1);
}

#[test]
fn recursive_rm_waits_for_the_required_peers() {
    let [a, mut b] = pair("sync");
    for key in ["/p/1", "/q/1", "/r/1"] {
        assert_eq!(
            run(&a, &format!("put {key} v --require 2 --deadline 50s")).0,
            0
        );
    }
    let deleted = (0, "deleted=1\n".to_owned());
    assert_eq!(run(&a, "rm -r /p --require 2 --deadline 50s"), deleted);
    assert_eq!(run(&b, "get /p/1").0, 1);
    b.kill();
    // The second call finds no keys, but their deletion is still unconfirmed.
    for _ in 0..2 {
        let (code, text) = run(&a, "rm -r /q --require 2 --deadline 1s");
        assert!(code == 4 && !text.contains("--request"), "{text}");
    }
    assert_eq!(run(&a, "rm -r /r --prefer 2 --deadline 2s"), deleted);
}

#[test]
fn edge_replica_waits_for_a_holder() {
    let [mut member, mut edge] = [(); 2].map(|()| Node::new(program()));
    member.spawn_command(&mut member.server(&["up"]));
    member.wait_ready();
    let token = stdout(&mut member.cli(&["invite", "--replica", "default"]));
    edge.set("KVDB_DURABILITY", "require(2)");
    edge.spawn_command(&mut edge.server(&["up", "--join", token.trim()]));
    edge.wait_ready();
    let written = send(&edge, "PUT", &format!("{DB}/keys/k?{LONG}"), "v");
    let both = [edge.peer_id(), member.peer_id()];
    assert_eq!(strings(&written["holders"]), both, "{written}");
    assert_eq!(run(&member, "get /k"), (0, "v".to_owned()));
    member.kill();
    assert_eq!(run(&edge, "put /k w --deadline 2s").0, 4);
    assert_eq!(run(&edge, "put /k x --local").0, 0);
}

#[test]
fn default_that_cannot_apply_stops_the_start() {
    for (line, cause) in [
        ("up --durability require(2)", "kvdb db durability"),
        (
            "run --durability prefer(2) --p2p-enabled false",
            "no network",
        ),
        ("run --durability require(6)", "from 1 to 5"),
    ] {
        let mut node = Node::new(program());
        node.spawn_command(&mut node.server(&line.split(' ').collect::<Vec<_>>()));
        assert_eq!(node.wait_exit().code(), Some(2), "{line}");
        assert!(node.log().contains(cause) && !node.path("data").exists());
    }
}
