//! Metrics, request spans, and the alert rules and dashboard in `monitoring/`.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use regex::Regex;
use serde_json::{Value, json};

use crate::process::run;
use crate::support::{Mode, kvdb, send, until};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../monitoring");

fn read(name: &str) -> String {
    fs::read_to_string(format!("{DIRECTORY}/{name}")).unwrap()
}

fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read("dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    targets
        .map(|target| target["expr"].as_str().unwrap().to_owned())
        .collect()
}

/// The metrics of a holder that has a peer and has served a write and a read.
fn member_metrics() -> String {
    let fleet = Mode::Fleet.start();
    let node = fleet.holder();
    assert_eq!(node.db("PUT", "keys/a", b"v").status, 200);
    assert_eq!(
        node.db("POST", "get-many", br#"{"keys": ["/a"]}"#).status,
        200
    );
    let invited = node
        .send(
            "POST",
            "/v1/fleet/invitations",
            &[],
            br#"{"replica": ["d"]}"#,
        )
        .json();
    let dir = tempfile::tempdir().unwrap();
    let _replica = run(
        &["--data-dir", dir.path().to_str().unwrap()],
        &[("KVDB_FLEET_JOIN", invited["token"].as_str().unwrap())],
    );
    let scrape = || node.send("GET", "/metrics", &[], b"");
    until(scrape, |response| {
        response.text().contains("kvdb_peer_last_sync_seconds{")
    })
    .text()
}

fn value(metrics: &str, series: &str) -> f64 {
    let found = metrics
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    found.expect(series).parse().unwrap()
}

#[test]
fn rules_and_dashboard_select_series_that_a_node_exports() {
    let dir = tempfile::tempdir().unwrap();
    let env = [("KVDB_DATABASES", "d"), ("KVDB_STORE_QUOTAS_MIB", "d=1")];
    let limited = run(&["--data-dir", dir.path().to_str().unwrap()], &env);
    let scrape = || send(&limited.url, "GET", "/metrics", &[], b"").text();
    let metrics = member_metrics() + &until(scrape, |text| text.contains("kvdb_quota_used_bytes{"));
    let selector = Regex::new(r"(kvdb_\w+)(\{[^}]*\}|)").unwrap();
    let matcher = Regex::new(r#"(\w+)(=~|!~|!=|=)("[^"]*")"#).unwrap();
    for text in dashboard_queries().into_iter().chain([read("alerts.yml")]) {
        assert!(selector.is_match(&text), "{text}");
        for (whole, [name, labels]) in selector.captures_iter(&text).map(|found| found.extract()) {
            let has_labels = |line: &str| {
                matcher
                    .captures_iter(labels)
                    .all(|found| match found.extract::<3>().1 {
                        // Prometheus adds these.
                        ["job" | "instance", ..] => true,
                        [label, "=", value] => line.contains(&format!("{label}={value}")),
                        [label, ..] => line.contains(&format!("{label}=")),
                    })
            };
            let mut series = metrics
                .lines()
                .filter(|line| line.split([' ', '{']).next() == Some(name));
            assert!(series.any(has_labels), "no series matches {whole}");
        }
    }
}

#[test]
fn write_is_counted_in_request_fsync_and_barrier_time() {
    let metrics = member_metrics();
    for series in [
        r#"kvdb_http_request_seconds_sum{route="put"}"#,
        r#"kvdb_fsync_seconds_sum{directory="0"}"#,
        r#"kvdb_disk_free_bytes{directory="0"}"#,
        r#"kvdb_fleet_barrier_seconds_bucket{le="+Inf"}"#,
    ] {
        assert!(value(&metrics, series) > 0.0, "{series}");
    }
}

/// `make lint-alerts` runs those tests.
#[test]
fn every_alert_has_a_test_in_which_it_fires() {
    let rules = read("alerts.yml");
    let tests = read("alerts.test.yml");
    let names = |pattern: &str, text: &str| -> std::collections::BTreeSet<String> {
        let pattern = Regex::new(pattern).unwrap();
        pattern
            .captures_iter(text)
            .map(|it| it[1].to_owned())
            .collect()
    };
    let firing = r"(?m)^ +- alertname: (\w+)\s+eval_time: \w+\s+exp_alerts:\s+- exp_labels:";
    let alerts = names(r"\balert: *(\S+)", &rules);
    assert!(!alerts.is_empty());
    assert_eq!(alerts, names(firing, &tests));
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_queries_and_the_metrics() {
    let promtool = |args: &[&str], input: Stdio| {
        let output = Command::new("promtool")
            .args(args)
            .current_dir(DIRECTORY)
            .stdin(input)
            .output()
            .expect("install promtool");
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    let rule = |(at, query): (usize, &String)| json!({"record": format!("query{at}"), "expr": query.replace("$__rate_interval", "1m")});
    let rules: Vec<_> = dashboard_queries().iter().enumerate().map(rule).collect();
    let groups = json!({"groups": [{"name": "dashboard", "rules": rules}]});
    fs::write(&file, groups.to_string()).unwrap();
    promtool(
        &["check", "rules", file.path().to_str().unwrap()],
        Stdio::null(),
    );
    fs::write(&file, member_metrics()).unwrap();
    promtool(&["check", "metrics"], File::open(&file).unwrap().into());
}

#[test]
fn databases_beyond_the_label_limit_are_summed() {
    let dir = tempfile::tempdir().unwrap();
    let env = [
        ("KVDB_DATABASES", "a,b,c"),
        ("KVDB_HTTP_METRICS_DATABASES", "1"),
    ];
    let node = run(&["--data-dir", dir.path().to_str().unwrap()], &env);
    for name in ["a", "b", "c"] {
        assert!(
            kvdb(&node.url, &["put", "/k", "v", "--db", name], b"")
                .status
                .success()
        );
    }
    let metrics = send(&node.url, "GET", "/metrics", &[], b"").text();
    node.stop();
    let keys: Vec<_> = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("kvdb_keys"))
        .collect();
    assert_eq!(keys, [r#"{database="(other)"} 2"#, r#"{database="a"} 1"#]);
}

#[test]
fn request_span_has_the_client_id_and_no_key_or_value() {
    let dir = tempfile::tempdir().unwrap();
    let env = [
        ("KVDB_LOG_FORMAT", "json"),
        ("KVDB_LOG", "info,daemon::http=debug"),
    ];
    let node = run(&["--data-dir", dir.path().to_str().unwrap()], &env);
    let path = "/v1/databases/default/keys/hush";
    let id = r#"a"quoted\id"#;
    send(&node.url, "PUT", path, &[("x-request-id", id)], b"hush");
    let log = node.stop();
    let mut events = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let event = events
        .find(|event| event["fields"]["route"] == "put")
        .expect(&log);
    assert_eq!(
        event["span"],
        json!({"name": "request", "id": 1, "method": "PUT", "x_request_id": id})
    );
    assert_eq!(event["fields"]["status"], 200);
    assert!(!log.contains("hush"), "{log}");
}
