//! Counters over HTTP and in the CLI.

use serde_json::json;

use crate::support::{Mode, TestNode, failed, in_both_modes, written};

const REQUEST: &str = "0123456789abcdef0123456789abcdef";

in_both_modes!(adds_sum_up_and_a_retry_after_a_restart_counts_once);
fn adds_sum_up_and_a_retry_after_a_restart_counts_once(mode: Mode) {
    let mut node = mode.start();
    let value = |node: &TestNode| node.db("GET", "counters/stock/tea", b"").json();
    assert_eq!(value(&node), json!({ "value": 0 }));
    let stocked = node.db("POST", "counters?key=/stock/tea", br#"{"add": 97}"#);
    assert_eq!(stocked.status, 200, "{}", stocked.text());
    let path = format!("counters/stock/tea?request={REQUEST}");
    let first = written(&node.db("POST", &path, br#"{"add": -5}"#));
    assert_eq!(first["op"], "put");
    node.restart();
    let retry = written(&node.db("POST", &path, br#"{"add": -5}"#));
    assert_eq!(retry, json!({ "dot": first["dot"], "op": "repeated" }));
    assert_eq!(value(&node), json!({ "value": 92 }));
    assert_eq!(node.list("prefix=/stock/tea").0.len(), 1);
}

in_both_modes!(bad_adds_are_refused_with_their_cause);
fn bad_adds_are_refused_with_their_cause(mode: Mode) {
    let node = mode.start();
    node.db("PUT", "keys/other/note", b"text");
    node.db("POST", "counters/n", br#"{"add": 9223372036854775807}"#);
    let one = r#"{"add": 1}"#;
    for (path, body, status, cause) in [
        ("counters/n", "", 400, "signed 64-bit"),
        ("counters/n", r#"{"add": 1.5}"#, 400, "signed 64-bit"),
        (
            "counters/n",
            r#"{"add": 9223372036854775808}"#,
            400,
            "signed 64-bit",
        ),
        (
            "counters/n",
            r#"{"add": -1, "set": 1}"#,
            400,
            "unknown field",
        ),
        ("counters/n", one, 400, "would overflow"),
        ("counters/other", one, 400, "/other/note is not one of its"),
        ("counters/m?ttl_ms=5", one, 400, "unknown parameter"),
        ("counters", one, 400, "no key"),
    ] {
        let response = node.db("POST", path, body.as_bytes());
        let text = response.text();
        let outcome = &response.json()["outcome"];
        assert_eq!((response.status, outcome), (status, &json!("not_written")));
        assert!(text.contains(cause), "{path} {body}: {text}");
    }
    assert_eq!(node.db("GET", "counters/other", b"").status, 400);
    assert_eq!(node.db("GET", "counters/n", b"").json()["value"], i64::MAX);
    let (path, cause) = match mode {
        Mode::Standalone => ("counters/m?durability=require(2)", "has no network"),
        Mode::Fleet => ("counters/m?durability=local", "needs the write quorum"),
    };
    let refused = node.db("POST", path, one.as_bytes());
    assert!(refused.text().contains(cause), "{}", refused.text());
    for method in ["GET", "POST"] {
        let missing = node.send(method, "/v1/databases/x/counters/n", &[], one.as_bytes());
        assert_eq!(missing.json()["code"], "database_not_found");
        assert!(missing.text().contains("database x"), "{}", missing.text());
    }
}

#[test]
fn standalone_node_refuses_a_failed_over_add_unless_it_has_the_first_attempt() {
    let [first, other] = [(); 2].map(|()| TestNode::start());
    let path = format!("/v1/databases/d/counters/n?request={REQUEST}");
    let add =
        |node: &TestNode, headers: &[_]| node.send("POST", &path, headers, br#"{"add": 1}"#).json();
    let several = ("kvdb-fleet", "any");
    let retry = ("kvdb-retry-age-ms", "10");
    assert_eq!(add(&first, &[several])["op"], "put");
    assert_eq!(add(&other, &[several, retry])["code"], "not_ready");
    assert_eq!(add(&first, &[several, retry])["op"], "repeated");
    // A client with one server has tried nowhere else.
    assert_eq!(add(&other, &[retry])["op"], "put");
}

in_both_modes!(cli_adds_and_prints_a_counter);
fn cli_adds_and_prints_a_counter(mode: Mode) {
    let node = mode.start();
    let kvdb = |line: &str| node.kvdb(&line.split(' ').collect::<Vec<_>>(), b"");
    let sale = format!("counter add /stock/tea -5 --request {REQUEST}");
    for line in ["counter add /stock/tea 97", &sale, &sale] {
        assert!(kvdb(line).status.success(), "{line}");
    }
    assert_eq!(kvdb("counter get /stock/tea").stdout, b"92\n");
    let printed = kvdb("counter get /stock/tea --json").stdout;
    assert_eq!(printed, b"{\"value\":92}\n");
    for (line, cause) in [
        ("counter add /stock/tea 1.5", "invalid value '1.5'"),
        ("counter get /stock", "/stock is not a counter"),
    ] {
        let (code, message) = failed(&kvdb(line));
        assert!(code == 2 && message.contains(cause), "{code} {message}");
    }
}
