//! Nodes that do not replicate say why, in their status, metrics and log.

use serde_json::{Value, json};

use crate::process::run;
use crate::support::{TestNode, failed, kvdb, send, until};

const LISTEN: &str = "listen = ['/ip4/127.0.0.1/tcp/0']";

fn health_when(url: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let ask = || send(url, "GET", "/v1/health", &[], b"");
    until(ask, |response| wanted(&response.json())).json()
}

/// Waits for a condition, checks that the metrics and the CLI report it, and returns its message.
fn condition(url: &str, reason: &str) -> String {
    let health = health_when(url, |health| health["counts"][reason].is_u64());
    let mut all = health["conditions"].as_array().unwrap().iter();
    let found = all.find(|one| one["reason"] == reason).unwrap();
    let series = format!(
        "kvdb_health_conditions{{reason={reason:?},severity={}}} ",
        found["severity"]
    );
    let metrics = send(url, "GET", "/metrics", &[], b"").text();
    let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
    assert_ne!(value.unwrap(), "0", "{series}");
    let status = kvdb(url, &["status"], b"");
    assert!(status.status.success());
    assert!(
        String::from_utf8_lossy(&status.stderr).contains(reason),
        "{status:?}"
    );
    assert!(
        !String::from_utf8_lossy(&status.stdout).contains(reason),
        "piped output must not change"
    );
    found["message"].as_str().unwrap().to_owned()
}

fn seeded_by(seed: &TestNode) -> TestNode {
    let address = &seed.node().listen_addresses()[0];
    TestNode::with_network_and(&format!("bootstrap = ['{address}']"))
}

fn wait_until_in_sync(url: &str) {
    health_when(url, |health| {
        let peer = &health["peers"][0];
        health["state"] == "ok" && peer["last_sync_seconds"] == 0.0 && peer["ahead_blocks"] == 0
    });
}

#[test]
fn node_that_loses_its_seed_still_serves_and_reports_its_lag() {
    let mut seed = TestNode::with_network();
    let node = seeded_by(&seed);
    wait_until_in_sync(&node.url());
    let address = seed.node().listen_addresses()[0].to_string();
    seed.stop();
    for key in ["keys/a", "keys/b", "keys/c"] {
        assert_eq!(node.db("PUT", key, b"v").status, 200);
    }
    assert!(condition(&node.url(), "seed_unreachable").contains(&address));
    assert!(condition(&node.url(), "isolated").contains(&address));
    let health = health_when(&node.url(), |health| {
        health["peers"][0]["lag_seconds"].as_f64() > Some(1.0)
    });
    let peer = &health["peers"][0];
    assert_eq!(
        (&peer["connected"], &peer["ahead_blocks"]),
        (&json!(false), &json!(3))
    );
    assert!(peer["last_sync_seconds"].as_f64() > peer["lag_seconds"].as_f64());
    assert_eq!(
        node.node().health().count(kvdb::health::Reason::Isolated),
        1
    );
}

#[test]
fn only_an_absent_peer_can_be_forgotten() {
    let seed = TestNode::with_network();
    let mut node = seeded_by(&seed);
    let id = node.node().peer_id().to_string();
    let forget = || seed.kvdb(&["known-peers", "d", "--forget", &id], b"");
    // After the restart, the seed also has a record of the peer's absence.
    for _ in 0..2 {
        wait_until_in_sync(&node.url());
        let (code, line) = failed(&forget());
        assert!(code == 1 && line.contains("it is connected"), "{line}");
        assert!(line.contains("or remove it from p2p.allow"), "{line}");
        node.restart();
    }
    wait_until_in_sync(&node.url());
    node.stop();
    until(forget, |output| output.status.success());
    assert!(failed(&forget()).1.contains("nothing to forget"));
}

#[test]
fn buffered_write_of_the_peer_is_not_lag() {
    let seed = TestNode::with_network();
    let node = seeded_by(&seed);
    wait_until_in_sync(&node.url());
    seed.db("PUT", "keys/a", b"v");
    until(
        || node.db("GET", "keys/a", b""),
        |response| response.status == 200,
    );
    // A report that lists a later peer was sampled after the write.
    let _later = seeded_by(&node);
    let peers = until(|| node.node().health().peers, |peers| peers.len() == 2);
    let author = peers.iter().find(|peer| peer.peer == seed.node().peer_id());
    assert_eq!(author.unwrap().ahead_blocks, 0);
}

#[test]
fn refused_node_names_the_allow_list() {
    let seed = TestNode::with_network_and("allow = []");
    let node = seeded_by(&seed);
    assert!(condition(&node.url(), "refused").contains("p2p.allow"));
    condition(&node.url(), "isolated");
    assert_eq!(seed.node().health().severity(), None);
}

#[test]
#[ignore = "slow"]
fn wrong_network_key_is_named() {
    let other_key = "1".repeat(64);
    let seed = TestNode::make("", &format!("{LISTEN}\nnetwork_key = '{other_key}'"));
    let node = seeded_by(&seed);
    assert!(condition(&node.url(), "handshake_failed").contains("network key"));
    assert!(condition(&node.url(), "isolated").contains("network key"));
}

#[test]
fn unshared_database_is_logged_once_and_cleared_once() {
    let seed = TestNode::with_network();
    let dir = tempfile::tempdir().unwrap();
    let address = seed.node().listen_addresses()[0].to_string();
    let args = [
        "--data-dir",
        dir.path().to_str().unwrap(),
        "--p2p-bootstrap",
        &address,
        "--p2p-network-key",
        harness::NETWORK_KEY,
    ];
    let node = run(
        &args,
        &[("KVDB_DATABASES", "mine"), ("KVDB_LOG_FORMAT", "json")],
    );
    assert!(condition(&node.url, "database_unshared").contains("mine"));
    assert!(condition(&node.url, "isolated").contains("mine"));
    assert!(seed.kvdb(&["db", "create", "mine"], b"").status.success());
    wait_until_in_sync(&node.url);
    let log = node.stop();
    let changes: Vec<_> = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["fields"].take())
        .filter(|fields| fields["reason"] == "database_unshared" && fields["database"] == "mine")
        .map(|mut fields| fields["message"].take())
        .collect();
    assert_eq!(
        changes,
        ["health condition raised", "health condition cleared"]
    );
}

#[test]
fn member_reports_a_lost_holder_and_quorum() {
    let mut cluster = daemon::testing::Cluster::start(3).unwrap();
    cluster.database("d").unwrap();
    let url = cluster.urls().remove(0);
    wait_until_in_sync(&url);
    cluster.kill(2).unwrap();
    condition(&url, "member_down");
    let message = condition(&url, "under_replicated");
    assert!(
        message.contains("of 3 holders") && !message.contains("12D3Koo"),
        "{message}"
    );
    health_when(&url, |health| health["state"] == "warning");
    cluster.kill(1).unwrap();
    assert!(condition(&url, "no_quorum").contains("kvdb fleet recover"));
    condition(&url, "isolated");
}
