//! A till on a metered link to three members, with default settings. Traffic is counted in IP packets, in both directions.

use std::time::{Duration, Instant};

use harness::{Node, output, program, stdout, wait_for};
use serde_json::Value;

use super::{DEVICE, Net};

/// The size of the values of [`load`].
const VALUE_BYTES: u64 = 2_000;

struct Chain {
    members: Vec<Node>,
    till: Node,
    /// Dropped last.
    net: Net,
}

fn sh(node: &Node, line: &str) -> String {
    stdout(&mut node.cli(&line.split(' ').collect::<Vec<_>>()))
        .trim()
        .to_owned()
}

fn succeeds(node: &Node, line: &str) -> bool {
    let mut command = node.cli(&line.split(' ').collect::<Vec<_>>());
    command.output().unwrap().status.success()
}

fn load(node: &Node, prefix: &str, count: u64) -> u64 {
    load_by("batch", node, prefix, count)
}

/// Puts values that do not compress, 20 for each run of `kvdb batch` or `kvdb import`, and returns their size.
fn load_by(command: &str, node: &Node, prefix: &str, count: u64) -> u64 {
    let field = if command == "batch" { "put" } else { "key" };
    let line = |number| {
        let value: String = (0..VALUE_BYTES)
            .map(|_| char::from(rand::random_range(b'a'..=b'z')))
            .collect();
        format!(r#"{{"{field}":"{prefix}/{number}","value":"{value}"}}"#) + "\n"
    };
    for batch in 0..count / 20 {
        let lines: String = (batch * 20..batch * 20 + 20).map(line).collect();
        assert!(output(&mut node.cli(&[command]), lines).status.success());
    }
    count * VALUE_BYTES
}

impl Chain {
    /// The till has yet to join.
    fn new() -> Self {
        let net = Net::build();
        let node = |side: usize| {
            let mut node = Node::new(program());
            node.launcher.clone_from(&net.hosts[side].node.launcher);
            let address = &net.hosts[side].address;
            let port = node.peer;
            node.set(
                "KVDB_P2P_LISTEN",
                format!("/ip4/{address}/tcp/{port},/ip4/{address}/udp/{port}/quic-v1"),
            );
            node
        };
        let mut members: Vec<Node> = Vec::new();
        for _ in 0..3 {
            let mut member = node(0);
            if let Some(first) = members.first() {
                member.set("KVDB_FLEET_JOIN", sh(first, "invite"));
            }
            member.spawn_command(&mut member.server(&["up"]));
            wait_for("a member", || succeeds(&member, "put /price 1"));
            members.push(member);
        }
        wait_for("three holders", || {
            let placement: Value =
                serde_json::from_str(&sh(&members[0], "placement default --json")).unwrap();
            placement["databases"][0]["ready"]
                .as_array()
                .is_some_and(|it| it.len() == 3)
        });
        Self {
            till: node(1),
            members,
            net,
        }
    }

    fn join(&mut self, grant: &str) {
        self.till.set(
            "KVDB_FLEET_JOIN",
            sh(&self.members[0], &format!("invite {grant} --site shop")),
        );
        self.start_till();
    }

    fn start_till(&mut self) {
        self.till.spawn_command(&mut self.till.server(&["up"]));
        wait_for("the till to respond", || self.till_get("/healthz"));
    }

    /// The body of a successful response.
    fn till_get(&self, path: &str) -> Option<String> {
        self.net.hosts[1].get(&(self.till.url() + path))
    }

    fn limit(&self, rate: &str) {
        for host in &self.net.hosts {
            host.limit(DEVICE, rate);
        }
    }

    fn bytes(&self) -> u64 {
        self.net.hosts[1].traffic(DEVICE).iter().sum()
    }

    /// Returns the bytes that cross the link meanwhile.
    fn count(&self, run: impl FnOnce()) -> u64 {
        let before = self.bytes();
        run();
        self.bytes() - before
    }

    fn till_has(&self, prefix: &str, keys: u64) -> bool {
        let output = self.till.cli(&["count", prefix]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim() == keys.to_string()
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn idle_till_uses_under_300_kb_an_hour_and_still_hears_of_changes() {
    let mut chain = Chain::new();
    sh(
        &chain.members[0],
        "db create sales --partitions 16 --partition-depth 1",
    );
    chain.join("--replica default,sales");
    sh(&chain.till, "wait --wait 1m");
    // The first comparisons of the clock are more frequent.
    std::thread::sleep(Duration::from_secs(20));
    let began = Instant::now();
    let bytes = chain.count(|| std::thread::sleep(Duration::from_secs(240)));
    let hourly = bytes * 3_600 / began.elapsed().as_secs();
    println!("{hourly} bytes an hour");
    assert!(hourly < 300_000, "{hourly} bytes an hour");
    sh(&chain.members[1], "put /a/price 2 --db sales");
    wait_for("the price", || {
        succeeds(&chain.till, "get /a/price --db sales")
    });
    sh(&chain.members[2], "replicas grant shop --read-only");
    wait_for("the grant", || !succeeds(&chain.till, "put /a v"));
}

#[test]
#[ignore = "needs root for network namespaces"]
fn data_crosses_the_link_once() {
    let mut chain = Chain::new();
    let office = 0;
    let mut ratios = Vec::new();
    let payload = load(&chain.members[office], "/first", 1_000);
    let before = chain.bytes();
    chain.join("--replica default");
    wait_for("the first copy", || chain.till_get("/readyz"));
    assert!(chain.till_has("/first", 1_000));
    ratios.push((chain.bytes() - before) * 100 / payload);
    let [down, agreed] = ["import", "batch"].map(|command| {
        let prefix = format!("/{command}");
        chain.count(|| {
            load_by(command, &chain.members[office], &prefix, 1_000);
            wait_for("the download", || chain.till_has(&prefix, 1_000));
            sh(&chain.till, "wait --wait 1m");
        })
    });
    let up = chain.count(|| {
        load(&chain.till, "/up", 1_000);
        sh(&chain.till, "wait --wait 1m");
    });
    ratios.extend([down, agreed, up].map(|it| it * 100 / payload));
    println!("{ratios:?} percent of the payload");
    assert!(
        ratios.iter().all(|it| (100..=130).contains(it)),
        "{ratios:?} percent of the payload"
    );
}

#[test]
#[ignore = "needs root for network namespaces"]
fn till_is_online_but_not_ready_while_its_first_copy_arrives_at_64_kbit() {
    let mut chain = Chain::new();
    load(&chain.members[0], "/first", 200);
    chain.limit("64kbit");
    chain.join("--replica default");
    assert!(!succeeds(&chain.till, "wait --wait 2s"));
    wait_for("the first copy", || {
        let is_ready = chain.till_get("/readyz").is_some();
        assert!(
            !is_ready || chain.till_has("/first", 200),
            "ready too early"
        );
        let status = chain.till_get("/v1/replica").unwrap();
        assert!(status.contains(r#""offline_seconds":null"#), "{status}");
        is_ready
    });
}

#[test]
#[ignore = "needs root for network namespaces"]
fn second_database_is_rebased_after_the_first_was_slow_to_send() {
    let mut chain = Chain::new();
    sh(&chain.members[0], "db create other");
    chain.join("--replica default,other");
    sh(&chain.till, "wait --wait 1m");
    chain.net.wire.set(super::Faults::cut([true; 2]));
    for database in ["default", "other"] {
        sh(&chain.till, &format!("put /prices/tea 1 --db {database}"));
        for number in 0..5 {
            let value = "v".repeat(100_000);
            sh(
                &chain.till,
                &format!("put /sales/{number} {value} --db {database}"),
            );
        }
    }
    chain.till.kill();
    sh(
        &chain.members[0],
        "replicas grant shop --writable default:/sales,other:/sales",
    );
    chain.net.wire.set(super::Faults::default());
    chain.limit("600kbit");
    chain.start_till();
    for database in ["default", "other"] {
        wait_for("the sales", || {
            sh(&chain.members[0], &format!("count /sales --db {database}")) == "5"
        });
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn till_sells_through_a_rebase_that_resumes_after_every_interruption() {
    let mut chain = Chain::new();
    load(&chain.members[0], "/old", 1_500);
    chain.join("--replica default");
    sh(&chain.till, "wait --wait 1m");
    chain.net.wire.set(super::Faults::cut([true; 2]));
    sh(&chain.till, "put /prices/tea 1");
    chain.till.kill();
    // Only these cross the link.
    let payload = load(&chain.members[0], "/new", 1_500);
    for member in &chain.members {
        sh(member, "count /new");
        sh(member, "compact --min-age-seconds 0 --max-bytes 0 --alone");
    }
    sh(
        &chain.members[0],
        "replicas grant shop --writable default:/sales",
    );
    chain.net.wire.set(super::Faults::default());
    chain.limit("1mbit");
    let before = chain.bytes();
    let mut sales = 0;
    let mut kills = 0;
    chain.start_till();
    wait_for("the rebase", || {
        sales += 1;
        sh(&chain.till, &format!("put /sales/{sales} tea"));
        sh(&chain.till, &format!("get /sales/{sales}"));
        if kills < 2 && chain.bytes() - before > (kills + 1) * payload / 3 {
            kills += 1;
            chain.till.kill();
            chain.start_till();
        }
        !sh(&chain.till, "replicas excluded").is_empty()
    });
    let bytes = chain.bytes() - before;
    assert!(
        kills == 2 && bytes < payload * 16 / 10,
        "{bytes} bytes, {kills} kills"
    );
    sh(&chain.till, "replicas excluded --discard 1");
    sh(&chain.till, "wait --wait 1m");
    assert_eq!(sh(&chain.members[1], "count /sales"), sales.to_string());
    crate::assert_one_sibling_each(&sh(&chain.members[1], "export --siblings"));
}
