//! The command line's notes, questions and conveniences.

use std::io::Write as _;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::Router;
use axum::http::StatusCode;
use daemon::problem::{Code, Problem};
use harness::Process;
use serde_json::{Value, json};

use crate::cli::{serve, stdout};
use crate::support::{TestNode, command, failed, kvdb, until};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// The standard error of a command that succeeds.
#[track_caller]
fn notes(node: &TestNode, line: &str) -> String {
    let output = node.kvdb(&words(line), b"");
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Checks the exit code and a part of the error of a command that fails.
#[track_caller]
fn refuses(node: &TestNode, line: &str, code: i32, advice: &str) {
    let (exit, error) = failed(&node.kvdb(&words(line), b""));
    assert!(exit == code && error.contains(advice), "{line}: {error}");
}

fn peer() -> TestNode {
    TestNode::make("", "listen = [\"/ip4/127.0.0.1/tcp/0\"]\nallow = []")
}

#[test]
fn settings_that_tolerate_no_failure_warn_until_they_are_changed() {
    let fleet = TestNode::fleet(3);
    let node = &fleet[0];
    let remedy = "`kvdb db holders app 3 --durability 'require(2)'`";
    for (line, warns) in [
        ("db create app --holders 3", true),
        ("db holders app 3 --durability require(2)", false),
        ("db durability app require(1)", true),
    ] {
        let output = until(|| node.kvdb(&words(line), b""), |it| it.status.success());
        assert_eq!(
            String::from_utf8_lossy(&output.stderr).contains(remedy),
            warns,
            "{line}: {output:?}"
        );
        assert_eq!(notes(node, "status").contains(remedy), warns, "{line}");
    }
    let check = format!(
        "up --check --fleet-holders 3 --data-dir {}",
        node.path("new").display()
    );
    assert!(notes(node, &check).contains("tolerates no failure"));
}

#[test]
#[ignore = "slow"]
fn status_advises_forgetting_a_member_only_while_that_can_succeed() {
    let mut fleet = TestNode::fleet(3);
    for (stopped, can_forget) in [(2, true), (1, false)] {
        fleet[stopped].stop();
        until(
            || notes(&fleet[0], "status"),
            |output| {
                output.contains("member_down") && output.contains("members forget") == can_forget
            },
        );
    }
}

#[test]
fn commands_say_what_their_path_did_not_cover() {
    let node = TestNode::start();
    node.db("PUT", "keys/users/42/card", b"1");
    for (line, advice) in [
        ("export dump.ndjson", "`kvdb export > FILE`"),
        ("export /users/*", "no wildcards"),
        ("export /use", "whole path segments"),
        ("export /users/42/card", "/users/42/card is a key"),
    ] {
        refuses(&node, line, 1, advice);
    }
    for (line, note) in [
        ("rm -r /users/42", "/users/42 is a key"),
        ("purge -r /users/42", "/users/42 is a key"),
        ("purge /users/42", "the keys below /users/42 remain"),
        ("counter add /users/42/card 1", "also has a plain value"),
        ("counter get /users/42/card", "also has a plain value"),
    ] {
        node.db("PUT", "keys/users/42", b"1");
        node.db("PUT", "keys/users/42/card", b"1");
        let notes = notes(&node, line);
        assert!(notes.contains(note), "{line}: {notes}");
    }
    for line in ["export", "counter add /hits 1", "ls /none", "rm -r /"] {
        assert_eq!(notes(&node, line), "", "{line}");
    }
}

#[test]
#[ignore = "needs script from util-linux"]
fn terminal_gets_hints_and_a_question_before_all_keys_are_deleted() {
    let node = TestNode::start();
    let terminal = |launcher: &str, line: &str| {
        let line = format!(
            "{launcher} '{}' {line} --db d; exit",
            env!("CARGO_BIN_EXE_kvdb")
        );
        let mut script = harness::command("script");
        script
            .args(["-qec", &line, "/dev/null"])
            .env("KVDB_SERVER", node.url())
            .env("TERM", "xterm");
        script.stdin(Stdio::piped()).stdout(Stdio::piped());
        script
    };
    stdout(&node, "counter add /hits 1");
    node.db("PUT", "files/photo", b"v");
    for (line, input, code, text) in [
        ("get /photo", "", 1, "it is a file"),
        ("rm /photo", "", 1, "it is a file"),
        ("file rm /photo", "", 0, ""),
        ("get /hits", "", 1, "it is a counter"),
        ("ls user:", "", 0, "whole path segments"),
        ("count '/hits/*'", "", 0, "no wildcards"),
        ("rm -r /", "\n", 2, "nothing was deleted"),
        ("purge -r /", "n\n", 2, "nothing was deleted"),
        ("verify", "", 0, "database d keys=1"),
        ("rm -r /", "y\n", 0, "deleted 1 key"),
        ("rm -r / --yes", "", 1, "the database is empty"),
    ] {
        let mut child = terminal("exec", line).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(
            output.status.code() == Some(code)
                && String::from_utf8_lossy(&output.stdout).contains(text),
            "{line}: {output:?}"
        );
    }
    stdout(&node, "put /a v");
    let script = terminal("", "rm -r /").output().unwrap();
    assert!(script.status.success(), "{script:?}");
    let log = node.path("watch.log");
    let _watch = Process::logged(&mut terminal("exec", "watch /leader"), &log);
    until(
        || std::fs::read_to_string(&log).unwrap(),
        |it| it.contains("`kvdb watch --key`"),
    );
}

#[test]
fn lint_accepts_locks_only_in_a_fleet() {
    for (node, code) in [(TestNode::start(), 1), (TestNode::fleet(1).remove(0), 0)] {
        until(
            || node.db("PUT", "keys/locks/migrate", b"").status,
            |it| *it == 200,
        );
        assert_eq!(node.kvdb(&["lint"], b"").status.code(), Some(code));
    }
}

#[test]
fn flags_before_the_command_are_defaults() {
    let node = TestNode::start();
    let other = TestNode::start();
    let aliased = |line: &str| stdout(&other, &format!("--server {} --db=new {line}", node.url()));
    aliased("db create new");
    aliased("put /a -- --db");
    aliased("put /a 2 --db d");
    assert_eq!(stdout(&node, "get /a --db new"), "--db");
    assert_eq!(stdout(&node, "get /a"), "2");
    assert_eq!(failed(&node.kvdb(&["--server"], b"")).0, 2);
}

#[test]
fn help_shows_examples_first_and_only_common_settings() {
    for line in ["up --help", "peer --help", "db move --help"] {
        let help = harness::stdout(&mut command(&words(line)));
        assert!(
            help.contains("--data-dir <") && !help.contains("--fleet-quiet-ms"),
            "{help}"
        );
        assert!(help.find("Examples:") < help.find("Options:"), "{help}");
    }
}

#[test]
fn directory_of_a_stopped_node_lists_like_its_server() {
    let mut node = TestNode::start();
    stdout(&node, "db create p --partitions 4 --partition-depth 2");
    for key in words("a a-1 a/1 a/2 a/3/x a/4 a0 b/1?ttl_ms=3600000 b/%09") {
        let put = node.send(
            "PUT",
            &format!("/v1/databases/p/keys/{key}"),
            &[],
            b"\\\n\xff",
        );
        assert_eq!(put.status, 200, "{put:?}");
    }
    assert_eq!(
        stdout(&node, "ls /b --values --limit 1 --db p"),
        "/b/\\t\t\\\\\\n\\xff\n"
    );
    let url = node.url();
    let offline = format!(" --data-dir {}", node.path("data").display());
    let run = |line: &str, more: &str| kvdb(&url, &words(&format!("{line}{more}")), b"");
    let lines = [
        "ls",
        "ls --db p --json",
        "ls --db p --delimiter",
        "ls --db p --delimiter --reverse",
        "ls --db p -l --after /a-1 --limit 2",
        "count --db p /a --regex [12]",
        "export --db p",
    ];
    let served = lines.map(|line| run(line, ""));
    assert!(served.iter().all(|it| it.status.success()), "{served:?}");
    assert!(failed(&run("ls", &offline)).1.contains("running node"));
    node.stop();
    assert_eq!(lines.map(|line| run(line, &offline)), served);
    assert!(
        failed(&run("ls --db none", &offline))
            .1
            .contains("no database none")
    );
}

/// A server that refuses the first request.
fn refusing_once(code: Code, then: Value) -> String {
    let count = Arc::new(AtomicUsize::new(0));
    serve(Router::new().fallback(move |_body: String| async move {
        if count.fetch_add(1, Relaxed) == 0 {
            return (
                StatusCode::SERVICE_UNAVAILABLE,
                json!(Problem::new(code, "not yet")).to_string(),
            );
        }
        (StatusCode::OK, then.to_string())
    }))
}

#[test]
fn wait_can_exceed_the_limit_of_one_request() {
    let node = peer();
    stdout(&node, "share d");
    stdout(&node, "wait --wait 2m");
    let put = node.db("PUT", "keys/a", b"1");
    let line = format!("wait --wait 2m {}", put.header("kvdb-dot").unwrap());
    stdout(&node, &line);
    let url = refusing_once(Code::NotCovered, json!({"covered": true}));
    let output = kvdb(&url, &words(&line), b"");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn verification_streams_its_progress_before_the_report() {
    let node = TestNode::start();
    node.db("PUT", "keys/a", b"1");
    let text = node.db("GET", "verify?progress=true", b"").text();
    let lines: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
    let report = node.db("GET", "verify", b"").json();
    assert_eq!(
        lines,
        [
            json!({"checking": {"records": 0, "of": 2}}),
            json!({"end": report})
        ]
    );
}

#[test]
fn command_for_another_kind_of_node_gets_advice_for_this_one() {
    refuses(&TestNode::start(), "share d", 2, "p2p.enabled");
    refuses(&TestNode::fleet(1)[0], "share d", 2, "is a fleet member");
    let node = peer();
    refuses(&node, "invite", 2, "`kvdb share`");
    refuses(&node, "db create new --holders 3", 2, "omit those settings");
}

#[test]
fn wait_says_why_it_has_nothing_to_wait_for() {
    refuses(&TestNode::start(), "wait", 2, "has no network");
    let node = peer();
    refuses(&node, "wait --holders 2", 2, "give its dot");
    refuses(&node, "wait --wait 50ms", 3, "another database");
    stdout(&node, "share d");
    assert!(notes(&node, "wait --wait 2m").contains("no other node subscribes to d"));
}

#[test]
fn empty_prefix_is_explained_by_what_the_database_has() {
    let node = TestNode::start();
    assert!(notes(&node, "export").contains("the database is empty"));
    refuses(&node, "export /config", 1, "the database is empty");
    stdout(&node, "put /config/app.json 1");
    refuses(&node, "export /config/app.json", 1, "is a key");
    assert!(notes(&node, "lint /conf").contains("nothing was checked"));
}

#[test]
fn compaction_that_discards_nothing_names_the_flag_that_would() {
    let node = TestNode::start();
    assert_eq!(notes(&node, "compact"), "");
    stdout(&node, "put /a 1");
    assert!(notes(&node, "compact").contains("--min-age-seconds 0"));
    assert_eq!(notes(&node, "compact --min-age-seconds 0"), "");
}

#[test]
fn watch_names_the_flag_that_does_not_fit() {
    let node = TestNode::start();
    refuses(&node, "watch --db d* --stale", 2, "--stale needs a single");
    refuses(
        &node,
        "watch --key /a --cursors file",
        2,
        "--key cannot be used with --cursors",
    );
}

#[test]
fn refused_connection_to_a_named_server_advises_no_new_node() {
    let mut node = TestNode::start();
    let url = node.url();
    node.stop();
    let (_, error) = failed(&kvdb(&url, &["get", "/a"], b""));
    assert!(error.contains("start that node"), "{error}");
}

#[test]
fn import_names_a_flag_that_its_format_ignores() {
    let node = TestNode::start();
    let file = node.path("app.env");
    std::fs::write(&file, "NAME=\"tea\"\n").unwrap();
    let line = format!("import {} --keep-quotes", file.display());
    assert!(notes(&node, &line).contains("--keep-quotes has no effect"));
}
