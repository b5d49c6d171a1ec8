//! The client library against a daemon.

use kvdb_client::api::BatchOp;
use kvdb_client::problem::{Code, Outcome};
use kvdb_client::{Client, Condition, Key, Op, ReadOptions, Told, WriteOptions, new_request};

use crate::support::{Mode, TestNode, holder_and_other, in_both_modes, until};

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

in_both_modes!(client_reads_writes_lists_and_watches);
fn client_reads_writes_lists_and_watches(mode: Mode) {
    let node = mode.start();
    // The first server is down.
    let client = Client::new(["http://127.0.0.1:1".to_owned(), node.url()]).unwrap();
    let database = client.database(&"d".parse().unwrap());
    let read = ReadOptions::default();
    let write = WriteOptions::default();
    assert_eq!(database.get(&key("/a"), &read).unwrap(), None);
    let mut watch = database.watch("/a", "now", false);
    let bytes = [0, 0xff, b'x'];
    let told = std::thread::scope(|scope| {
        let told = scope.spawn(|| watch.next().unwrap());
        // Writes until the watch has started and reports one of the puts.
        while !told.is_finished() {
            database.put(&key("/a/b"), &bytes, &write).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        told.join().unwrap()
    });
    assert!(
        matches!(&told, Told::Event { kind, token, .. } if kind == "put" && !token.is_empty()),
        "{told:?}"
    );
    assert_eq!(
        told.record()
            .and_then(kvdb_client::Record::entry)
            .unwrap()
            .value,
        bytes
    );
    let found = database.get(&key("/a/b"), &read).unwrap().unwrap();
    assert_eq!(found.bytes, bytes);

    // A failed condition reports that nothing was written, and a repeated request writes once.
    let absent = WriteOptions {
        condition: Some(Condition::IfAbsent),
        ..write.clone()
    };
    let refused = database.put(&key("/a/b"), b"2", &absent).unwrap_err();
    assert_eq!(
        (refused.code(), refused.outcome, refused.retry),
        (Some(Code::ConditionFailed), Outcome::NotWritten, false)
    );
    let there = Condition::IfMatch(found.dot.parse().unwrap());
    let named = WriteOptions {
        condition: Some(there),
        request: Some(new_request()),
        ..write.clone()
    };
    let first = database.put(&key("/a/b"), b"2", &named).unwrap();
    assert_eq!(
        database.put(&key("/a/b"), b"2", &named).unwrap().dot,
        first.dot
    );

    let ops = [
        Op::Put(key("/a/c"), bytes.to_vec()),
        Op::Delete(key("/a/none")),
    ];
    assert!(
        database.batch(&ops, &absent).is_err(),
        "a condition that nobody looks at is refused"
    );
    let written = database.batch(&ops, &write).unwrap();
    assert_eq!(written.ops.unwrap(), ["put", "absent"]);
    let all: Vec<_> = database
        .list("/a")
        .unwrap()
        .map(|entry| entry.map(|entry| (entry.key, entry.value)).unwrap())
        .collect();
    assert_eq!(
        all,
        [
            ("/a/b".to_owned(), b"2".to_vec()),
            ("/a/c".to_owned(), bytes.to_vec())
        ]
    );
    assert_eq!(
        database.delete(&key("/a/b"), &write).unwrap().op.as_deref(),
        Some("deleted")
    );
    assert_eq!(database.delete(&key("/a/b"), &write).unwrap().dot, None);
}

#[test]
fn unreachable_node_is_an_error_not_a_missing_key() {
    let mut node = TestNode::start();
    let client = Client::new([node.url()]).unwrap();
    node.stop();
    let database = client.database(&"d".parse().unwrap());
    let error = database
        .get(&key("/a"), &ReadOptions::default())
        .unwrap_err();
    assert!(error.retry && error.problem.is_none(), "{error:?}");
    let error = database
        .put(&key("/a"), b"1", &WriteOptions::default())
        .unwrap_err();
    assert_eq!(
        (error.outcome, error.retry),
        (Outcome::NotWritten, true),
        "{error}"
    );
    assert!(database.list("").is_err() && database.watch("", "now", true).next().is_err());
    assert!(Client::new(["ftp://localhost"]).is_err() && Client::new([""; 0]).is_err());
}

#[test]
fn writes_move_to_the_holder() {
    let [holder, other] = holder_and_other();
    let name = "d".parse().unwrap();
    let options = WriteOptions::default();
    let op: BatchOp = serde_json::from_str(r#"{"put": "/a", "value": ""}"#).unwrap();
    for route in ["put", "write_many"] {
        let client = Client::new([other.url(), holder.url()]).unwrap();
        let database = client.database(&name);
        let was_called = |node: &TestNode| {
            let metrics = node.send("GET", "/metrics", &[], b"").text();
            metrics.contains(&format!("route=\"{route}\",status=\"200\""))
        };
        let write = || match route {
            "put" => database.put(&key("/a"), b"", &options),
            _ => database
                .write_many(std::slice::from_ref(&op), &options)
                .map(|mut written| written.remove(0)),
        };
        until(|| write().unwrap(), |_| was_called(&holder));
        assert!(was_called(&other));
    }
}

#[test]
fn member_does_not_attract_a_client_whose_token_it_refuses() {
    let [mut node] = TestNode::fleet(1).try_into().ok().unwrap();
    node.restart_with("[[http.tokens]]\ntoken = 'known-token-for-tests'\nscopes = ['read']");
    for (token, is_named) in [("known", true), ("other", false)] {
        let token = format!("Bearer {token}-token-for-tests");
        let response = until(
            || node.send("GET", "/readyz", &[("authorization", &token)], b""),
            |response| response.status == 200,
        );
        assert_eq!(response.header("kvdb-served-by").is_some(), is_named);
    }
}
