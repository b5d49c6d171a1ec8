//! Exit codes and one-line errors of the client commands.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use axum::Router;
use axum::http::{StatusCode, Uri};
use daemon::problem::{Code, Problem};
use serde_json::json;

use crate::support::{TestNode, command, failed, kvdb};

#[test]
fn exit_codes_distinguish_absent_invalid_and_unreachable() {
    let node = TestNode::start();
    assert_eq!(failed(&node.kvdb(&["get", "/none"], b"")).0, 1);
    assert_eq!(failed(&node.kvdb(&["rm", "/none"], b"")).0, 1);
    let file = node.path("none");
    for args in [
        &["get", ".."][..],
        &["put", "/", "v"],
        &["put", "/a", "v", "--durability", "maybe"],
        &["put", "/a", "--file", file.to_str().unwrap()],
        &["put", "/a", "v", "--file", "f"],
        &["ls", "/a/../b"],
        &["ls", "--limit", "0"],
        &["ls", "--after", ".."],
        &["get", "/a", "--db", ".bad"],
        &["get", "/a", "--db", "none"],
        &["get", "/a", "--server", "ftp://localhost"],
        &["get", "/a", "--server", "http://"],
        &["get"],
        &["frobnicate"],
        &["import", file.to_str().unwrap()],
        &["peers", "--dial", "nowhere"],
    ] {
        let (code, line) = failed(&node.kvdb(args, b""));
        assert!(
            code == 2 && line.starts_with("kvdb: "),
            "{args:?}: {code} {line}"
        );
    }
    for bad in [
        "{\"key\":\"/a\",\"encoding\":\"hex\",\"value\":\"00\"}",
        "{\"key\":\"..\",\"encoding\":\"utf8\",\"value\":\"\"}",
        "nothing",
        "{}",
        "{\"key\":\"/a\",\"encoding\":\"base64\",\"value\":\"?\"}",
        "{\"key\":\"/a\",\"encoding\":\"utf8\",\"value\":\"\",\"expires_ms\":99999999999999999}",
    ] {
        let good = "{\"key\":\"/good\",\"encoding\":\"utf8\",\"value\":\"\"}";
        let (code, line) = failed(&node.kvdb(&["import"], format!("{good}\n\n{bad}\n").as_bytes()));
        assert!(
            code == 2 && line.contains("line 3") && line.contains("0 keys were imported"),
            "{bad}: {line}"
        );
    }
    assert_eq!(node.list("").0.len(), 0);
    assert!(node.kvdb(&["--help"], b"").status.success());
    let made = node.kvdb(&["db", "create", "new"], b"");
    assert!(String::from_utf8_lossy(&made.stdout).contains("made"));
    assert_eq!(node.kvdb(&["db", "list"], b"").stdout, b"d\nnew\n");
    assert!(
        node.kvdb(&["put", "/a", "--db", "new", "--", "-x"], b"")
            .status
            .success()
    );
    assert_eq!(node.kvdb(&["get", "/a", "--db", "new"], b"").stdout, b"-x");
    for args in [
        &["get", "/a"][..],
        &["put", "/a", "v"],
        &["ls"],
        &["status"],
    ] {
        let (code, line) = failed(&kvdb(NOBODY, args, b""));
        assert!(
            code == 3 && line.contains("cannot reach"),
            "{args:?}: {code} {line}"
        );
    }
}

/// A port that is never assigned.
const NOBODY: &str = "http://127.0.0.1:1";

/// Reads one request and responds with these bytes.
fn answer_once(response: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut some = [0; 4_096];
            let _ = stream.read(&mut some).unwrap();
            // The CLI first asks each of several servers for its fleet.
            if !some.starts_with(b"GET /healthz") {
                return stream.write_all(response).unwrap();
            }
        }
    });
    url
}

#[test]
fn lost_response_leaves_only_a_write_unknown() {
    for response in [
        &b""[..],
        b"HTTP/1.1 200 OK\r\ncontent-le",
        b"HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\n{",
    ] {
        assert_eq!(
            failed(&kvdb(&answer_once(response), &["rm", "/a"], b"")).0,
            4
        );
        assert_eq!(
            failed(&kvdb(&answer_once(response), &["get", "/a"], b"")).0,
            3
        );
    }
    assert_eq!(
        failed(&kvdb(&answer_once(b""), &["put", "/a", "v"], b"")).0,
        4
    );
    assert_eq!(
        failed(&kvdb(
            &answer_once(b"HTTP/1.1 302 Found\r\nlocation: /x\r\ncontent-length: 0\r\n\r\n"),
            &["get", "/a"],
            b""
        ))
        .0,
        3
    );
}

#[test]
fn cli_fails_over_without_writing_twice() {
    let node = TestNode::start();
    let url = node.url();
    let gone = NOBODY.to_owned();
    // One server is down, and one never responds.
    for (number, first) in [gone.clone(), answer_once(b""), format!("{gone},{gone}")]
        .into_iter()
        .enumerate()
    {
        let key = format!("/several/{number}");
        let put = kvdb(&format!("{first},{url}"), &["put", &key, "v"], b"");
        assert!(
            put.status.success(),
            "{}",
            String::from_utf8_lossy(&put.stderr)
        );
    }
    assert_eq!(
        kvdb(&format!("{gone}, {url}/"), &["get", "/several/1"], b"").stdout,
        b"v"
    );
    // A response from the first server is final, even if it is an error.
    assert_eq!(
        failed(&kvdb(&format!("{url},{gone}"), &["get", "/none"], b"")).0,
        1
    );
    assert_eq!(
        failed(&kvdb(&format!("{gone},{gone}"), &["put", "/a", "v"], b"")).0,
        3
    );
    // An unreachable second server does not make the first attempt "not written".
    let (code, line) = failed(&kvdb(
        &format!("{},{gone}", answer_once(b"")),
        &["put", "/a", "v"],
        b"",
    ));
    assert!(
        code == 4 && line.contains("may have been written") && line.contains("--request"),
        "{line}"
    );
    // Nor does a second server that rejects the write.
    for more in [&["--if-absent"][..], &["--db", "none"]] {
        let args = [&["put", "/several/1", "v"], more].concat();
        let (code, line) = failed(&kvdb(&format!("{},{url}", answer_once(b"")), &args, b""));
        assert!(
            code == 4 && line.contains("may have been written") && line.contains("--request"),
            "{more:?}: {line}"
        );
    }
    assert_eq!(
        failed(&kvdb(&format!("{url},localhost"), &["get", "/a"], b"")).0,
        2
    );
    // Commands for one node do not fail over.
    let peer = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA";
    for args in [
        &["compact"][..],
        &["quarantine", "d", "--all"],
        &[
            "quarantine",
            "d",
            "--forget",
            "bafyreihyrpefhacm6kkp4ql6j6udakdit7g3dmkzfriqfykhjw6cad5lrm",
        ],
        &["known-peers", "d", "--forget", peer],
        &["peers", "--dial", "/ip4/127.0.0.1/tcp/1"],
    ] {
        let (code, line) = failed(&kvdb(&format!("{gone},{url}"), args, b""));
        assert!(
            code == 2 && line.contains("pass a single URL"),
            "{args:?}: {code} {line}"
        );
    }
}

#[test]
fn unknown_write_reports_the_request_id_for_a_retry() {
    // The response of a standalone node.
    let problem = json!(Problem::new(Code::CommitFailed, "bad sector")).to_string();
    let url =
        serve(Router::new().fallback(move |_body: String| async move {
            (StatusCode::SERVICE_UNAVAILABLE, problem)
        }));
    let id = "00112233445566778899aabbccddeeff";
    for args in [
        &["put", "/a", "v", "--request", id][..],
        &["rm", "/a", "--request", id],
        &["batch", "--request", id],
    ] {
        let (code, line) = failed(&kvdb(&url, args, b"{\"delete\":\"/a\"}\n"));
        assert!(
            code == 4 && line.contains("bad sector"),
            "{args:?}: {code} {line}"
        );
        assert_eq!(
            line.matches(&format!("--request {id}")).count(),
            1,
            "{line}"
        );
    }
    // An import takes no request id and is simply repeated.
    let (code, line) = failed(&kvdb(
        &url,
        &["import"],
        b"{\"key\":\"/a\",\"encoding\":\"utf8\",\"value\":\"v\"}\n",
    ));
    assert!(
        code == 4 && line.contains("bad sector") && !line.contains("--request"),
        "{code} {line}"
    );
}

#[test]
fn closed_stderr_stops_no_command() {
    let node = TestNode::start();
    let records =
        b"{\"key\":\"/a\",\"encoding\":\"utf8\",\"value\":\"\"}\n{\"key\":\"/b\",\"encoding\":\"utf8\",\"value\":\"\"}\n";
    for (args, input) in [
        (&["import", "--progress"][..], &records[..]),
        (&["ls", "--limit", "1"], b""),
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = command(args);
        command
            .env("KVDB_SERVER", node.url())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(writer);
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(0), "{args:?}");
    }
    assert_eq!(node.list("").0.len(), 2);
}

#[test]
fn truncated_listing_is_detected() {
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/x-ndjson\r\ntransfer-encoding: chunked\r\n\r\n";
    let record = "{\"key\":\"/a\",\"encoding\":\"utf8\",\"value\":\"v\"}\n";
    let chunk = |text: &str| format!("{:x}\r\n{text}\r\n", text.len());
    for cut in [
        format!("{head}{}", chunk(record)),
        format!("{head}{}0\r\n\r\n", chunk(record)),
        format!("{head}{}0\r\n\r\n", chunk("{\"key\":\"/a")),
        format!(
            "{head}{}{}0\r\n\r\n",
            chunk(record),
            chunk(
                "{\"error\":{\"type\":\"\",\"title\":\"\",\"status\":500,\"code\":\"read_failed\",\"detail\":\"bad\",\"outcome\":\"not_written\",\"retry\":false}}\n"
            )
        ),
    ] {
        let response: &'static str = Box::leak(cut.into_boxed_str());
        for args in [&["ls"][..], &["ls", "--json"], &["export"]] {
            let (code, line) = failed(&kvdb(&answer_once(response.as_bytes()), args, b""));
            assert!(
                code == 3 && line.contains("is incomplete"),
                "{args:?}: {line}"
            );
        }
    }
}

#[test]
fn cli_pages_databases_and_waits_name_the_holders() {
    let node = TestNode::start();
    let mut names = vec!["d".to_owned()];
    for n in 0..7 {
        names.push(format!("more-{n}"));
        assert_eq!(
            node.send("PUT", &format!("/v1/databases/more-{n}"), &[], b"")
                .status,
            201
        );
    }
    let page = node.send("GET", "/v1/databases?limit=3", &[], b"").json();
    assert_eq!(
        (
            page["databases"].as_array().unwrap().len(),
            page["next"].as_str()
        ),
        (3, Some("more-1"))
    );
    let rest = node
        .send("GET", "/v1/databases?after=more-1&limit=1000", &[], b"")
        .json();
    assert_eq!(
        (
            rest["databases"].as_array().unwrap().len(),
            rest["next"].is_null()
        ),
        (5, true)
    );
    for bad in ["limit=0", "limit=1001", "after=.x", "page=2"] {
        assert_eq!(
            node.send("GET", &format!("/v1/databases?{bad}"), &[], b"")
                .status,
            400,
            "{bad}"
        );
    }
    let put = node.db("PUT", "keys/a", b"1");
    let shown = String::from_utf8(node.kvdb(&["databases"], b"").stdout).unwrap();
    assert_eq!(
        shown
            .lines()
            .filter_map(|line| line.split(' ').nth(1))
            .collect::<Vec<_>>(),
        names
    );
    let figures = node.send("GET", "/v1/databases/d", &[], b"").json();
    let digest = figures["digest"].as_str().unwrap();
    assert!(
        shown.lines().next().unwrap().starts_with(&format!(
            "database d open keys=1 digest={digest} revision=1 id="
        )),
        "{shown}"
    );
    let dot = put.header("kvdb-dot").unwrap();
    let held = node.kvdb(&["wait", dot, "--holders", "1"], b"");
    let peer = node.send("GET", "/v1/status", &[], b"").json()["peer_id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        (held.status.code(), String::from_utf8(held.stdout).unwrap()),
        (Some(0), format!("{peer}\n"))
    );
    assert_eq!(node.kvdb(&["wait", dot], b"").status.code(), Some(0));
    // Without a network, no other node can get the write.
    let refused = node.db("GET", &format!("wait?dot={dot}&holders=2"), b"");
    assert_eq!(
        (refused.status, refused.json()["code"].as_str()),
        (409, Some("no_network"))
    );
    let unknown = format!("{dot}9");
    let (code, line) =
        failed(&node.kvdb(&["wait", &unknown, "--holders", "1", "--wait", "50ms"], b""));
    assert!(code == 3 && line.contains("0 of 1"), "{line}");
    assert_eq!(
        node.db("GET", &format!("wait?dot={dot}&holders=0"), b"")
            .status,
        400
    );
    assert_eq!(
        node.db("GET", &format!("wait?dot={dot}&holders=513"), b"")
            .status,
        400
    );
}

/// Serves these responses and returns the URL.
pub(crate) fn serve(router: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            axum::serve(listener, router).await
        })
    });
    url
}

/// Imports a record into a node that rejects this many requests. Also returns the requests.
fn import_into_full(times: usize) -> JoinHandle<(Output, Vec<Uri>)> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let requests = Arc::clone(&seen);
    let response = move |uri: Uri, _body: String| async move {
        let mut requests = requests.lock().unwrap();
        requests.push(uri);
        if requests.len() > times {
            return (StatusCode::OK, "{}".to_owned());
        }
        let problem = json!({
            "type": "urn:kvdb:problem:queue_full", "title": "full", "status": 429, "code": "queue_full", "detail": "the queue is full",
            "outcome": "not_written", "retry": true,
        });
        (StatusCode::TOO_MANY_REQUESTS, problem.to_string())
    };
    let url = serve(Router::new().fallback(response));
    std::thread::spawn(move || {
        let output = kvdb(
            &url,
            &["import"],
            b"{\"key\":\"/a\",\"encoding\":\"utf8\",\"value\":\"v\"}\n",
        );
        (output, seen.lock().unwrap().clone())
    })
}

#[test]
#[ignore = "slow"]
fn import_retries_a_full_queue_twenty_times_with_one_request_id() {
    // In parallel, because each import sleeps between attempts.
    let [in_time, too_late] = [19, 20].map(import_into_full);
    let (output, requests) = in_time.join().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(requests.len(), 20);
    assert!(
        requests[0]
            .query()
            .is_some_and(|query| query.contains("request=")),
        "{requests:?}"
    );
    assert!(
        requests.iter().all(|request| *request == requests[0]),
        "a retry has the name of the first: {requests:?}"
    );
    let (output, requests) = too_late.join().unwrap();
    let (code, line) = failed(&output);
    assert!(
        code == 3
            && line.contains("the queue is full; tried 20 times")
            && line.contains("0 keys were imported"),
        "{code} {line}"
    );
    assert_eq!(requests.len(), 20);
}

/// Imports a record into a server that refuses atomic batches, and possibly the `split` parameter.
fn import_into_refusing(splits: bool) -> Output {
    let response = move |uri: Uri, _body: String| async move {
        let detail = match (uri.to_string().contains("split=true"), splits) {
            (true, true) => return (StatusCode::OK, "{}".to_owned()),
            (true, false) => "unknown parameter",
            (false, _) => "the batch is invalid",
        };
        let problem = json!({
            "type": "urn:kvdb:problem:bad_request", "title": "any", "status": 400, "code": "bad_request", "detail": detail,
            "outcome": "not_written", "retry": false,
        });
        (StatusCode::BAD_REQUEST, problem.to_string())
    };
    let url = serve(Router::new().fallback(response));
    kvdb(&url, &["import"], br#"{"key":"/a","value":"v"}"#)
}

#[test]
fn import_splits_a_refused_batch_only_if_the_server_can() {
    let output = import_into_refusing(true);
    assert!(output.status.success(), "{output:?}");
    let (_, line) = failed(&import_into_refusing(false));
    assert!(line.contains("the batch is invalid"), "{line}");
}

#[test]
fn dry_run_lists_every_error_and_writes_nothing() {
    let node = TestNode::start();
    let valid = b"key,value\napp,real\n";
    assert!(node.kvdb(&["import", "--dry-run"], valid).status.success());
    let output = node.kvdb(
        &["import", "--dry-run"],
        b"key,value\napp,real\napp/,\n..,x\n",
    );
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(
        text.contains("collides with line 2") && text.contains("line 4: key"),
        "{text}"
    );
    assert_eq!(node.list("").0.len(), 0);
    node.kvdb(&["import", "--prefix", "old"], valid);
    assert_eq!(node.kvdb(&["get", "/old/app"], b"").stdout, b"real");
}

#[test]
fn repeated_key_in_an_import_replaces_earlier_siblings() {
    let node = TestNode::start();
    let input = br#"{"key":"a","siblings":[{"value":1},{"value":2}]} {"key":"a","value":3}"#;
    assert!(node.kvdb(&["import"], input).status.success());
    assert_eq!(node.kvdb(&["get", "/a"], b"").stdout, b"3");
}

/// Imports an export of `/a` into a node whose response to the import's comparison is this one.
fn import_after_comparison(node: &TestNode, status: StatusCode, comparison: String) -> Output {
    let ops = Arc::new(Mutex::new(String::new()));
    let received = Arc::clone(&ops);
    let url = serve(
        Router::new().fallback(move |uri: Uri, body: String| async move {
            if uri.path().ends_with("/batch") {
                received.lock().unwrap().push_str(&body);
                return (StatusCode::OK, "{}".to_owned());
            }
            (status, comparison)
        }),
    );
    let export = br#"{"key":"/a","kvdb_export":true,"value":"old"} {"end":{"count":1}}"#;
    let output = kvdb(&url, &["import"], export);
    let ops = ops.lock().unwrap();
    if !ops.is_empty() {
        assert!(node.kvdb(&["batch"], ops.as_bytes()).status.success());
    }
    output
}

#[test]
fn import_of_an_export_replaces_no_value_that_it_has_not_compared() {
    let node = TestNode::start();
    stdout(&node, "put /a new");
    let forbidden = json!({
        "type": "urn:kvdb:problem:forbidden", "title": "any", "status": 403, "code": "forbidden", "detail": "the token may not read",
        "outcome": "not_written", "retry": false,
    });
    let refused = import_after_comparison(&node, StatusCode::FORBIDDEN, forbidden.to_string());
    let (code, line) = failed(&refused);
    assert!(code == 2 && line.contains("pass --overwrite"), "{line}");
    assert_eq!(stdout(&node, "get /a"), "new");
    // As if the put had come after the comparison.
    let absent = json!({"results": [{"absent": {}}]});
    let raced = import_after_comparison(&node, StatusCode::OK, absent.to_string());
    assert!(raced.status.success(), "{raced:?}");
    assert_eq!(stdout(&node, "conflicts"), "/a\n");
}

#[test]
fn import_fits_a_proxy_limit_of_one_mebibyte_unless_a_value_does_not() {
    let url = serve(Router::new().fallback(|body: String| async move {
        if body.len() < 1 << 20 {
            (StatusCode::OK, "{}")
        } else {
            (StatusCode::PAYLOAD_TOO_LARGE, "<html>")
        }
    }));
    let import = |count: usize, value: String| {
        let records: Vec<_> = (0..count)
            .map(|n| json!({"key": n.to_string(), "value": value}))
            .collect();
        kvdb(&url, &["import"], json!(records).to_string().as_bytes())
    };
    for (count, value) in [(300, "abc\"".repeat(1_000)), (2, "\u{1}".repeat(400_000))] {
        let output = import(count, value);
        assert!(output.status.success(), "{output:?}");
    }
    let (code, line) = failed(&import(1, "x".repeat(1 << 20)));
    assert!(code == 2 && line.contains("size limit"), "{line}");
}

pub(crate) fn stdout(node: &TestNode, line: &str) -> String {
    let output = node.kvdb(&line.split(' ').collect::<Vec<_>>(), b"");
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn tree_count_and_long_listing_describe_a_prefix() {
    let node = TestNode::start();
    for key in ["a", "a-1", "a/b/c", "a/d", "z/y"] {
        stdout(&node, &format!("put {key} value"));
    }
    assert_eq!(stdout(&node, "tree /a"), "/a\n├── b/\n│   └── c\n└── d\n");
    assert_eq!(
        stdout(&node, "tree -L 1"),
        "/\n├── a\n├── a-1\n├── a/ (2 keys)\n└── z/ (1 key)\n"
    );
    assert_eq!(stdout(&node, "tree --limit 1"), "/\n├── a\n");
    assert_eq!(stdout(&node, "count /a"), "2\n");
    assert_eq!(stdout(&node, "count --regex y$"), "1\n");
    let long = stdout(&node, "ls -l /a --delimiter");
    assert!(
        long.starts_with("-\t-\t-\t-\t/a/b/\n5\t1\t2") && long.ends_with("Z\t-\t/a/d\n"),
        "{long}"
    );
}

#[test]
fn resolve_keeps_the_chosen_value_and_its_expiry() {
    let node = TestNode::start();
    let siblings = || node.db("GET", "siblings?key=/k", b"").json()["siblings"].take();
    for (choice, value) in [
        ("--keep LOSER", "old"),
        ("--keep winner", "new"),
        ("--value both", "both"),
    ] {
        stdout(&node, "put /k old --ttl 1h30m");
        node.kvdb(&["batch"], br#"{"put":"/k","value":"new","seen":[]}"#);
        assert_eq!(failed(&node.kvdb(&["resolve", "/k"], b"")).0, 2);
        assert_eq!(failed(&node.kvdb(&["resolve", "/k", "--keep=x"], b"")).0, 1);
        let choice = choice.replace("LOSER", siblings()[1]["dot"].as_str().unwrap());
        stdout(&node, &format!("resolve /k {choice}"));
        let left = siblings();
        assert!(left[0]["value"] == value && left[1].is_null(), "{left}");
        assert_eq!(left[0]["expires_ms"].is_u64(), value == "old");
    }
    let (code, line) = failed(&node.kvdb(&["resolve", "/k", "--value=x"], b""));
    assert!(code == 1 && line.contains("no conflict"), "{line}");
}

#[test]
fn conflicts_are_counted_in_status_and_metrics() {
    let node = TestNode::start();
    let counts = || {
        let metrics = node.send("GET", "/metrics", &[], b"").text();
        let count = node.send("GET", "/v1/status", &[], b"").json()["conflicts"]["d"].take();
        assert!(metrics.contains(&format!("kvdb_conflicts{{database=\"d\"}} {count}\n")));
        count
    };
    assert_eq!(counts(), 0);
    for (value, key) in (0..).zip(["a", "a", "a", "b", "b", "c"]) {
        node.db("PUT", &format!("keys/{key}?seen="), &[value]);
    }
    assert_eq!(counts(), 2);
    let notes = String::from_utf8(node.kvdb(&["status"], b"").stderr).unwrap();
    assert!(notes.contains("2 keys have conflicting values"), "{notes}");
    stdout(&node, "put /a resolved");
    stdout(&node, "rm /b");
    assert_eq!(counts(), 0);
}

#[test]
fn batch_takes_an_array_and_names_a_bad_field() {
    let node = TestNode::start();
    node.kvdb(&["batch"], b"[\n{\"put\": \"/a\", \"value\": \"x\"}\n]");
    assert_eq!(stdout(&node, "get /a"), "x");
    assert!(stdout(&node, "watch --key /a --list --limit 1").starts_with("put /a "));
    for (input, cause) in [
        (
            r#"{"put": "/a", "value": 31337}"#,
            r#"field "value", expected a string"#,
        ),
        (
            r#"[{"put": "/a", "ttl": 31337}]"#,
            r#"field "[0].ttl" is unknown"#,
        ),
    ] {
        let (code, line) = failed(&node.kvdb(&["batch"], input.as_bytes()));
        assert!(
            code == 2 && line.contains(cause) && !line.contains("31337"),
            "{line}"
        );
    }
}

#[test]
fn drain_without_a_spare_member_fails_at_once() {
    let fleet = TestNode::fleet(1);
    stdout(&fleet[0], "db create new");
    let (code, line) = failed(&fleet[0].kvdb(&["drain", "--wait", "1m"], b""));
    assert!(code == 2 && line.contains("add a member"), "{line}");
    assert!(!stdout(&fleet[0], "members list").contains("draining"));
}

#[test]
fn shorthands_work_and_typos_get_suggestions() {
    let node = TestNode::start();
    let address = node.url().replace("http://", "");
    stdout(&node, &format!("put /a 1 --server {address}"));
    stdout(&node, "del /a");
    assert_eq!(node.list("").0.len(), 0);
    for (args, suggestion) in [
        (&["stauts"][..], "'status'"),
        (&["ls", "--jsno"], "'--json'"),
        (&["gte", "/a"], "did you mean 'get'?"),
        (&["db", "crate"], "did you mean 'create'?"),
        (&["del", "--prefix", "/a"], "`--recursive`"),
        (&["get", "/a", "--values"], "found; see `kvdb get --help`"),
        (&["subscribe", "d", "--timout", "1m"], "'--timeout'?"),
        (&["subscribe", "d", "--timeout", "10"], "such as 250ms"),
        (&["lease"], "`kvdb put --ttl`"),
        (&["version"], "`kvdb --version`"),
        (&["get", "/a", "--deadline", "2m"], "at most 60s"),
        (&["set", "/a", "b"], "`kvdb put`"),
        (&["get", "/a", "--db", "nope"], "`kvdb db create nope`"),
        (&["import"], "the input is empty"),
    ] {
        let (code, line) = failed(&node.kvdb(args, b""));
        assert!(code == 2 && line.contains(suggestion), "{line}");
    }
}

#[test]
#[ignore = "needs script from util-linux"]
fn terminal_gets_tables_escapes_and_a_prompt() {
    let node = TestNode::start();
    let terminal = |line: &str, input: &[u8]| {
        let line = format!("'{}' {line} --db d", env!("CARGO_BIN_EXE_kvdb"));
        let mut child = std::process::Command::new("script")
            .args(["-qec", &line, "/dev/null"])
            .env("KVDB_SERVER", node.url())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(
            output.status.success() && !output.stdout.contains(&0x1b),
            "{output:?}"
        );
        String::from_utf8(output.stdout).unwrap()
    };
    node.db("PUT", "keys/%1B", &[0; 2_048]);
    node.db("PUT", "keys/k", b"\x1b\n\xff");
    node.kvdb(&["batch"], br#"{"put":"/k","value":"\u001b","seen":[]}"#);
    for line in ["ls", "tree", "watch --list --limit 1", "siblings /k"] {
        assert!(terminal(line, b"").contains(r"\u{1b}"), "{line}");
    }
    assert!(terminal("ls -l", b"").contains("2.00 KiB"));
    assert!(terminal("get /k", b"").contains("2 concurrent values"));
    assert!(terminal("ls /k", b"").contains("/k is a key"));
    assert!(terminal("resolve /k", b"2\n").contains("Keep which value (1-2)?"));
    assert_eq!(terminal("get /k", b""), "\\u{1b}\r\n\\xff\r\n");
    assert_eq!(node.kvdb(&["get", "/k"], b"").stdout, b"\x1b\n\xff");
    let printed = terminal(
        "batch",
        b"{\"put\":\"/t/1\",\"value\":\"v\",\"expires_ms\":4000000000000}\n\x04\x04",
    );
    assert!(
        printed.ends_with("1 put\r\nOK (on this node)\r\n"),
        "{printed}"
    );
    assert!(terminal("get /t/1 --json", b"").contains("4000000000000"));
    assert_eq!(terminal("rm -r /t 2>/dev/null", b""), "deleted 1 key\r\n");
}

#[test]
fn flag_overrides_variable_under_either_name_of_a_setting() {
    for (variable, flag, error) in [
        ("BEAT", "--log=info", "fleet.beat_ms = 1:"),
        ("BEAT", "--fleet-heartbeat-ms=2", "fleet.heartbeat_ms = 2:"),
        ("HEARTBEAT", "--fleet-beat-ms=2", "fleet.beat_ms = 2:"),
    ] {
        let mut run = command(&["run", "--single", flag]);
        run.env(format!("KVDB_FLEET_{variable}_MS"), "1");
        let (_, line) = failed(&run.output().unwrap());
        assert!(line.contains(error), "{line}");
    }
}

#[test]
fn json_output_keeps_the_fields_of_a_newer_server() {
    let document = "{\"added\":1,\"peers\":[]}\n";
    let url = serve(Router::new().fallback(move || async move { document }));
    assert_eq!(
        kvdb(&url, &["peers", "--json"], b"").stdout,
        document.as_bytes()
    );
}
