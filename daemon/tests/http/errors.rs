//! Bad input over HTTP: each error is a problem document with its code.

use harness::http::Response;
use serde_json::{Value, json};

use crate::support::{Mode, TestNode, failed, in_both_modes};

fn check(response: &Response, status: u16, code: &str) -> Value {
    assert_eq!(response.status, status, "{code}: {}", response.text());
    assert_eq!(
        response.header("content-type"),
        Some("application/problem+json"),
        "{code}"
    );
    let problem = response.json();
    assert_eq!(
        (problem["code"].as_str(), problem["status"].as_u64()),
        (Some(code), Some(u64::from(status))),
        "{problem}"
    );
    assert!(
        problem["detail"]
            .as_str()
            .is_some_and(|detail| !detail.is_empty())
    );
    assert_eq!(problem["outcome"], "not_written");
    assert!(problem["retry"].is_boolean());
    problem
}

/// Status, code, method, path and body. `…` is the path of the database.
const BAD_REQUESTS: &str = r#"
404 route_not_found GET /v1/nothing
404 route_not_found GET //v1/status
404 route_not_found GET …/
400 bad_database_name GET /v1/databases/.d
400 bad_database_name PUT /v1/databases/a%2Fb
400 bad_request PUT /v1/databases/new a value whose key was cut off
404 database_not_found GET /v1/databases/none
404 database_not_found PUT /v1/databases/none/keys/a v
404 key_not_found GET …/keys/none
405 method_not_allowed POST …/keys/a
405 method_not_allowed POST /v1/databases/d
409 no_fleet PATCH /v1/databases/d
409 no_fleet GET /v1/fleet/members
409 no_fleet POST /v1/fleet/drain
405 method_not_allowed GET /v1/fleet/drain
400 bad_request POST /v1/fleet/members/x/forget
400 bad_request GET /v1/fleet/members/x/can-stop
409 no_network PUT …/keys/a?durability=require(2) v
400 bad_request PUT …/keys/a?durability=require(9) v
404 key_not_found GET …/keys/a?stale=true
404 key_not_found GET …/keys/a?deadline_ms=500
405 method_not_allowed DELETE /v1/status
400 bad_request PUT …/keys v
400 bad_request PUT …/keys/a?key=b v
400 bad_request PUT …/keys/a?durability=maybe v
400 bad_request PUT …/keys/a?durabilty=sync v
400 bad_request PUT …/keys/a?durability=sync&durability=sync v
400 bad_key PUT …/keys/%2f v
400 bad_key PUT …/keys/a%00 v
400 bad_encoding PUT …/keys/%zz v
400 bad_request GET …/list?limit=0
400 bad_request GET …/list?limit=-1
400 bad_request GET …/list?limit=99999999999999999999
400 bad_request GET …/list?reverse=maybe
400 bad_request GET …/list?delimiter=-
400 bad_request GET …/list?regexp=a
400 bad_pattern GET …/list?regex=%28
400 bad_request GET …/watch?from=0-x
400 bad_key GET …/list?prefix=..
400 bad_key GET …/list?after=
400 bad_request GET …/wait
400 bad_request GET …/wait?dot=1
400 bad_request GET …/wait?dot=1&timeout_ms=60001
400 bad_request GET …/siblings
400 bad_request POST …/batch {"ops": [
400 bad_request POST …/batch {"ops": [{"put": "/a"}]}
400 bad_request POST …/batch {"ops": [{"put": "/a", "delete": "/a"}]}
400 bad_request POST …/batch {"ops": [{"put": "/a", "value": "", "vlaue": ""}]}
400 bad_key POST …/batch {"ops": [{"put": "/ok", "value": ""}, {"delete": ".."}]}
400 bad_request POST …/batch {"ops": [], "durability": "no"}
400 bad_request POST /v1/peers {}
400 bad_request POST /v1/peers {"address": "here"}
502 dial_failed POST /v1/peers {"address": "/ip4/127.0.0.1/tcp/1"}
"#;

in_both_modes!(bad_requests_return_problems_and_change_nothing);
fn bad_requests_return_problems_and_change_nothing(mode: Mode) {
    let node = mode.start();
    let before = node.send("GET", "/v1/databases/d", &[], b"").json();
    let long_key = format!("/v1/databases/d/keys/{}", "k".repeat(1025));
    let long_query = format!("/v1/databases/d/list?prefix={}", "k".repeat(9_000));
    let many = json!({"ops": (0..16_385).map(|n| json!({"put": format!("/{n}"), "value": ""})).collect::<Vec<_>>()}).to_string();
    let many = many.as_bytes();
    let db = "/v1/databases/d";
    let blank = vec![b' '; 20_000];
    let table = BAD_REQUESTS.replace('…', db);
    let listed = table.trim().lines().map(|line| {
        let mut fields = line.splitn(5, ' ');
        let [status, code, method, path, body] =
            std::array::from_fn(|_| fields.next().unwrap_or(""));
        (method, path, body.as_bytes(), status.parse().unwrap(), code)
    });
    for (method, path, body, status, code) in listed.chain([
        ("HEAD", "/v1/databases/d/nothing", &b""[..], 404, ""),
        ("PUT", &long_key, b"v", 413, "key_too_long"),
        ("GET", &long_query, b"", 414, "query_too_long"),
        ("POST", "/v1/databases/d/batch", b"\xff", 400, "bad_request"),
        (
            "POST",
            "/v1/databases/d/batch",
            many,
            413,
            "batch_too_large",
        ),
        ("POST", "/v1/peers", &blank, 413, "body_too_long"),
    ]) {
        // These errors arise only without a fleet or a network.
        if mode == Mode::Fleet && ["no_fleet", "no_network", "dial_failed"].contains(&code) {
            continue;
        }
        let response = node.send(method, path, &[], body);
        if method == "HEAD" {
            assert_eq!((response.status, response.body.len()), (status, 0));
        } else {
            check(&response, status, code);
        }
    }
    for (name, value) in [
        ("if-match", "*"),
        ("if-none-match", "\"x\""),
        ("if-unmodified-since", "*"),
    ] {
        for method in ["PUT", "DELETE"] {
            let response = node.send(method, "/v1/databases/d/keys/a", &[(name, value)], b"");
            check(&response, 501, "condition_unsupported");
        }
    }
    let form = node.send(
        "POST",
        "/v1/databases/d/batch",
        &[("content-type", "application/x-www-form-urlencoded")],
        b"ops=1",
    );
    check(&form, 400, "bad_request");
    assert_eq!(node.send("GET", "/v1/databases/d", &[], b"").json(), before);
    let names = node.send("GET", "/v1/databases", &[], b"").json();
    assert_eq!(
        names["databases"].as_array().unwrap().len(),
        1,
        "no database was made by the way"
    );
}

in_both_modes!(oversized_batch_is_rejected_before_validation);
fn oversized_batch_is_rejected_before_validation(mode: Mode) {
    let node = mode.start();
    let document = json!({ "ops": vec![json!({}); 16_385] }).to_string();
    let problem = check(
        &node.db("POST", "batch", document.as_bytes()),
        413,
        "batch_too_large",
    );
    assert_eq!(problem["limit"], 16_384);
    let lines = "{}\n".repeat(16_385);
    let kind = ("content-type", "application/x-ndjson");
    check(
        &node.send("POST", "/v1/databases/d/batch", &[kind], lines.as_bytes()),
        413,
        "batch_too_large",
    );
}

in_both_modes!(conflicting_durability_and_partial_puts_are_rejected);
fn conflicting_durability_and_partial_puts_are_rejected(mode: Mode) {
    let node = mode.start();
    let buffered = b"{\"ops\": [], \"durability\": \"buffered\"}";
    assert_eq!(
        node.db("POST", "batch?durability=buffered", buffered)
            .status,
        200
    );
    check(
        &node.db("POST", "batch?durability=sync", buffered),
        400,
        "bad_request",
    );
    // As `curl -C 3` continues an upload.
    assert_eq!(node.db("PUT", "keys/a", b"abc").status, 200);
    check(
        &node.send(
            "PUT",
            "/v1/databases/d/keys/a",
            &[("content-range", "bytes 3-5/6")],
            b"def",
        ),
        400,
        "bad_request",
    );
    assert_eq!(node.db("GET", "keys/a", b"").body, b"abc");
}

in_both_modes!(error_reaches_a_client_sending_a_long_body);
fn error_reaches_a_client_sending_a_long_body(mode: Mode) {
    let node = mode.start();
    let value = vec![7; 1 << 20];
    for _ in 0..20 {
        let (code, line) = failed(&node.kvdb(&["put", "/a", "-", "--db", "none"], &value));
        assert!(
            code == 2 && line.contains("no database none"),
            "{code} {line}"
        );
    }
}

#[test]
fn tokens_scopes_hosts_and_origins_are_enforced() {
    let open = TestNode::start();
    check(
        &open.send("GET", "/v1/status", &[("host", "evil.example")], b""),
        403,
        "host_refused",
    );
    check(
        &open.send(
            "POST",
            "/v1/databases/d/batch",
            &[("origin", "http://evil.example")],
            b"{\"ops\":[]}",
        ),
        403,
        "origin_refused",
    );
    assert_eq!(
        open.send("GET", "/v1/status", &[("host", "localhost:1")], b"")
            .status,
        200
    );
    let node = TestNode::with(
        "[[http.tokens]]\ntoken = \"reader-reader-reader\"\nscopes = [\"read\"]\n[[http.tokens]]\ntoken = \"writer-writer-writer\"\nscopes = [\"write\"]\n",
    );
    let ask = |token: &str, method: &str, path: &str| {
        node.send(
            method,
            path,
            &[("authorization", &format!("Bearer {token}"))],
            b"",
        )
    };
    let unknown = node.send("GET", "/v1/status", &[], b"");
    check(&unknown, 401, "unauthorized");
    assert_eq!(unknown.header("www-authenticate"), Some("Bearer"));
    check(
        &node.send("GET", "/v1/nothing", &[], b""),
        401,
        "unauthorized",
    );
    assert_eq!(node.send("GET", "/healthz", &[], b"").status, 200);
    assert_eq!(node.send("GET", "/readyz", &[], b"").status, 200);
    let reader = "reader-reader-reader";
    let writer = "writer-writer-writer";
    check(
        &ask("reader-reader-readeR", "GET", "/v1/status"),
        401,
        "unauthorized",
    );
    assert_eq!(ask(reader, "GET", "/v1/databases/d/list").status, 200);
    check(
        &ask(reader, "PUT", "/v1/databases/d/keys/a"),
        403,
        "forbidden",
    );
    check(
        &ask(reader, "POST", "/v1/databases/d/batch"),
        403,
        "forbidden",
    );
    check(&ask(reader, "PUT", "/v1/databases/new"), 403, "forbidden");
    check(&ask(reader, "POST", "/v1/peers"), 403, "forbidden");
    assert_eq!(ask(writer, "PUT", "/v1/databases/d/keys/a").status, 200);
    check(
        &ask(writer, "GET", "/v1/databases/d/keys/a"),
        403,
        "forbidden",
    );
    let value = node.kvdb(&["get", "/a", "--token", reader], b"");
    assert!(value.status.success() && value.stdout.is_empty());
}

#[test]
fn metrics_status_and_health_reflect_requests() {
    let node = TestNode::start();
    node.db("PUT", "keys/a", b"v");
    node.db("GET", "keys/none", b"");
    let metrics = node.send("GET", "/metrics", &[], b"").text();
    for line in [
        "kvdb_http_requests_total{route=\"put\",status=\"200\"} 1",
        "kvdb_http_requests_total{route=\"get\",status=\"404\"} 1",
        "kvdb_keys{database=\"d\"} 1",
        "kvdb_poisoned 0",
    ] {
        assert!(
            metrics.lines().any(|other| other == line),
            "{line}\n{metrics}"
        );
    }
    let status = node.send("GET", "/v1/status", &[], b"").json();
    assert_eq!(
        (
            status["databases"][0]["keys"].as_u64(),
            status["poisoned"].is_null()
        ),
        (Some(1), true)
    );
    assert_eq!(
        node.send("GET", "/v1/peers", &[], b"").json(),
        json!({ "peers": [] })
    );
    let shown = String::from_utf8(node.kvdb(&["status"], b"").stdout).unwrap();
    assert!(shown.contains("database d keys=1 digest="), "{shown}");
}
