//! The multi-key routes.

use kvdb_client::limits::{MAX_MANY_ITEMS, MAX_VALUE_BYTES};
use kvdb_client::{Client, Key, ReadOptions};
use serde_json::{Value, json};

use crate::support::{Mode, TestNode, in_both_modes};

fn results(node: &TestNode, route: &str, body: &Value) -> Value {
    let response = node.db("POST", route, body.to_string().as_bytes());
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["results"].take()
}

in_both_modes!(each_item_has_its_own_result);
fn each_item_has_its_own_result(mode: Mode) {
    let node = mode.start();
    assert_eq!(node.db("PUT", "keys/taken", b"\xff").status, 200);
    let writes = json!({"writes": [
        {"op": {"put": "/a", "value": "1"}, "request": "ab".repeat(16)},
        {"op": {"put": "/taken", "value": "2", "if_absent": true}},
        {"op": {"put": "/..", "value": "3"}},
        {"op": {"delete": "/taken"}, "request": "short"},
        {"op": {"put": "/b", "value": "4", "ttl_ms": 600_000}},
    ]});
    let first = results(&node, "write-many", &writes);
    assert_eq!(first[0]["written"]["op"], "put");
    assert_eq!(first[1]["error"]["code"], "condition_failed");
    assert_eq!(first[2]["error"]["code"], "bad_key");
    assert_eq!(first[3]["error"]["code"], "bad_request");
    let retry = results(&node, "write-many", &writes);
    assert_eq!(retry[0]["written"]["op"], "repeated");
    assert_eq!(retry[4]["written"]["op"], "put");

    let keys = json!({"keys": ["/a", "/..", "/none", "/taken", "/b", "/a"]});
    let found = results(&node, "get-many", &keys);
    assert_eq!(found[0]["found"]["dot"], first[0]["written"]["dot"]);
    assert_eq!(found[1]["error"]["code"], "bad_key");
    assert_eq!(found[2], json!({"absent": {}}));
    assert_eq!(found[3]["found"]["value"], "/w==");
    assert!(found[4]["found"]["expires_ms"].is_u64());
    assert_eq!(found[5], found[0]);
    assert_eq!(results(&node, "get-many", &json!({"keys": []})), json!([]));

    let metrics = node.send("GET", "/metrics", &[], b"").text();
    for (route, status, count) in [("get_many", 200, 4), ("write_many", 412, 2)] {
        let line =
            format!("kvdb_http_items_total{{route=\"{route}\",status=\"{status}\"}} {count}\n");
        assert!(metrics.contains(&line), "{metrics}");
    }
}

in_both_modes!(responses_are_bounded_and_clients_fetch_the_rest);
fn responses_are_bounded_and_clients_fetch_the_rest(mode: Mode) {
    let node = mode.start();
    let names = ["/1", "/2", "/3", "/299"];
    let mut expected = vec![None; 300];
    for name in names {
        let value = name.repeat(MAX_VALUE_BYTES / 4).into_bytes();
        assert_eq!(node.db("PUT", &format!("keys{name}"), &value).status, 200);
        expected[name[1..].parse::<usize>().unwrap()] = Some(value);
    }
    let page = results(&node, "get-many", &json!({"keys": names}));
    assert_eq!(page.as_array().unwrap().len(), 2);

    let keys: Vec<Key> = (0..300).map(|n| n.to_string().parse().unwrap()).collect();
    let name = "d".parse().unwrap();
    let options = ReadOptions::default();
    let client = Client::new([node.url()]).unwrap();
    let database = client.to_async().unwrap().database(&name);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for values in [
        client.database(&name).get_many(&keys, &options),
        runtime.block_on(database.get_many(&keys, &options)),
    ] {
        let values = values.unwrap().into_iter().map(|value| Some(value?.bytes));
        assert!(values.eq(expected.clone()));
    }
}

#[test]
fn malformed_request_writes_nothing() {
    let node = TestNode::start();
    let put = json!({"op": {"put": "/a", "value": "secret"}});
    for (route, body, status) in [
        (
            "write-many",
            json!({"writes": vec![&put; MAX_MANY_ITEMS + 1]}),
            413,
        ),
        (
            "get-many",
            json!({"keys": vec!["/a"; MAX_MANY_ITEMS + 1]}),
            413,
        ),
        ("write-many", json!({"writes": [put, "secret"]}), 400),
    ] {
        let response = node.db("POST", route, body.to_string().as_bytes());
        assert_eq!(response.status, status);
        assert!(!response.text().contains("secret"));
    }
    let body = json!({"writes": [put]}).to_string();
    let header = [("kvdb-request", &*"ab".repeat(16))];
    let response = node.send(
        "POST",
        "/v1/databases/d/write-many",
        &header,
        body.as_bytes(),
    );
    assert_eq!(response.status, 400);
    assert_eq!(node.db("GET", "keys/a", b"").status, 404);
}
