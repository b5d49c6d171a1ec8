//! Members of a fleet.

use std::time::{Duration, Instant};

use harness::http::Response;

use crate::support::{TestNode, holder_and_other, until};

#[test]
fn create_with_different_settings_is_a_conflict() {
    let fleet = TestNode::fleet(1);
    let make = |settings: &str| fleet[0].send("PUT", "/v1/databases/new", &[], settings.as_bytes());
    let local = r#"{"durability": "local"}"#;
    until(|| make(local), |response| response.status < 300);
    for (settings, status) in [
        (local, 200),
        ("", 200),
        (r#"{"holders": 1}"#, 200),
        (r#"{"durability": "require(1)"}"#, 409),
        (r#"{"holders": 1, "durability": "prefer(1)"}"#, 409),
    ] {
        let response = make(settings);
        assert_eq!(response.status, status, "{settings}: {}", response.text());
        if status == 409 {
            assert_eq!(response.json()["code"], "database_exists");
            assert!(
                response.text().contains("durability local, not "),
                "{response:?}"
            );
        }
    }
}

#[test]
fn durability_can_be_changed_online() {
    let fleet = TestNode::fleet(1);
    let change = |word: &str| {
        let body = format!("{{\"durability\": \"{word}\"}}");
        fleet[0].send("PATCH", "/v1/databases/d", &[], body.as_bytes())
    };
    until(|| change("local"), |response| response.status == 200);
    for (word, status) in [
        ("require(2)", 400),
        ("sync", 400),
        ("prefer(1)", 200),
        ("prefer(0)", 400),
    ] {
        assert_eq!(change(word).status, status, "{word}");
    }
    let view = fleet[0].send("GET", "/v1/fleet/placement/d", &[], b"");
    assert_eq!(view.json()["durability"], "prefer(1)", "{}", view.text());
    let changed = fleet[0].kvdb(&["db", "durability", "d", "require(1)"], b"");
    assert_eq!(
        String::from_utf8(changed.stdout).unwrap(),
        "database d has durability require(1)\n"
    );
    assert_eq!(
        fleet[0]
            .send(
                "PATCH",
                "/v1/databases/d",
                &[],
                br#"{"holders": 1, "durability": "require(2)"}"#
            )
            .status,
        400
    );
    assert!(
        fleet[0]
            .kvdb(&["db", "holders", "d", "1", "--durability", "local"], b"")
            .status
            .success()
    );
    assert_eq!(
        fleet[0]
            .send("GET", "/v1/fleet/placement/d", &[], b"")
            .json()["durability"],
        "local"
    );
}

#[test]
fn read_honors_its_deadline() {
    let [mut holder, node] = holder_and_other();
    assert_eq!(
        node.db("GET", "keys/a?deadline_ms=60001", b"").json()["code"],
        "bad_request"
    );
    holder.stop();
    for read in ["keys/a", "list"] {
        let began = Instant::now();
        let late = node.db("GET", &format!("{read}?deadline_ms=500"), b"");
        assert_eq!(
            (late.status, late.json()["code"].as_str()),
            (503, Some("not_ready")),
            "{read}: {}",
            late.text()
        );
        // The node's default deadline is 30 s.
        assert!(
            began.elapsed() < Duration::from_secs(15),
            "{read}: {:?}",
            began.elapsed()
        );
    }
}

#[test]
fn forwarded_read_at_a_dot_honors_its_wait() {
    let [holder, node] = holder_and_other();
    let holder = holder.node().peer_id().to_string();
    let holder = holder.as_str();
    let put = until(
        || node.db("PUT", "keys/a", b"v"),
        |response| response.status == 200,
    );
    let dot = put.json()["dot"].as_str().unwrap().to_owned();
    let read = node.db("GET", &format!("keys/a?at={dot}"), b"");
    assert_eq!(
        (
            read.status,
            read.body.as_slice(),
            read.header("kvdb-served-by")
        ),
        (200, &b"v"[..], Some(holder))
    );
    let head = node.db("HEAD", &format!("keys/a?at={dot}"), b"");
    assert_eq!(
        (head.status, head.body.len(), head.header("content-length")),
        (200, 0, Some("1"))
    );
    let began = Instant::now();
    let late = node.db("GET", &format!("keys/a?at={dot}9&wait=100"), b"");
    assert_eq!(
        (late.status, late.json()["code"].as_str()),
        (503, Some("not_covered")),
        "{late:?}"
    );
    // The fleet's deadline of 30 s applies only to reaching a holder.
    assert!(
        began.elapsed() < Duration::from_secs(15),
        "{:?}",
        began.elapsed()
    );
}

#[test]
fn metrics_count_members_claims_and_writes() {
    let fleet = TestNode::fleet(1);
    until(
        || fleet[0].db("PUT", "keys/a?durability=require(1)", b"v"),
        |response| response.status == 200,
    );
    let lines = [
        "kvdb_fleet_members 1",
        "kvdb_fleet_members_live 1",
        "kvdb_fleet_frozen 0",
        "kvdb_fleet_draining 0",
        "kvdb_fleet_databases 1",
        "kvdb_fleet_serving 1",
        "kvdb_fleet_claims{state=\"joining\"} 0",
        "kvdb_fleet_claims{state=\"ready\"} 1",
        "kvdb_fleet_refused_records_total 0",
        "kvdb_fleet_writes_total{outcome=\"confirmed\"} 1",
    ];
    let has_all = |response: &Response| {
        lines
            .iter()
            .all(|line| response.text().lines().any(|other| other == *line))
    };
    until(|| fleet[0].send("GET", "/metrics", &[], b""), has_all);
}

#[test]
fn heartbeats_of_other_members_are_counted() {
    let fleet = TestNode::fleet(2);
    let heard = |response: &Response| {
        let text = response.text();
        let count = text
            .lines()
            .find_map(|line| line.strip_prefix("kvdb_fleet_heartbeats_total{worth=\"counted\"} "));
        count.is_some_and(|count| count != "0")
    };
    until(|| fleet[0].send("GET", "/metrics", &[], b""), heard);
}

#[test]
fn placement_list_is_paged() {
    let fleet = TestNode::fleet(1);
    for name in ["a", "d", "e"] {
        until(
            || fleet[0].send("PUT", &format!("/v1/databases/{name}"), &[], b""),
            |response| response.status < 300,
        );
    }
    for (query, names, next) in [
        ("limit=3", &["a", "d", "e"][..], None),
        ("limit=2", &["a", "d"], Some("d")),
        ("limit=2&after=d", &["e"], None),
    ] {
        let page = fleet[0]
            .send("GET", &format!("/v1/fleet/placement?{query}"), &[], b"")
            .json();
        let found: Vec<&str> = page["databases"]
            .as_array()
            .unwrap()
            .iter()
            .map(|view| view["name"].as_str().unwrap())
            .collect();
        assert_eq!(
            (found.as_slice(), page["next"].as_str()),
            (names, next),
            "{query}"
        );
    }
}

#[test]
fn members_on_one_host_get_distinct_names_that_replace_peer_ids() {
    let fleet = TestNode::fleet(2);
    let get = |path| fleet[0].send("GET", path, &[], b"");
    let all_named =
        |response: &Response| (0..2).all(|n| response.json()["members"][n]["name"].is_string());
    let listed = until(|| get("/v1/fleet/members"), all_named).json();
    let drain = |name: &str| {
        let body = format!(r#"{{"peer_id": "{name}", "draining": false}}"#);
        fleet[0].send("POST", "/v1/fleet/drain", &[], body.as_bytes())
    };
    for member in listed["members"].as_array().unwrap() {
        let name = member["name"].as_str().unwrap();
        let peer = member["peer_id"].as_str().unwrap();
        let drained = until(|| drain(name), |response| response.status != 503);
        assert_eq!(drained.json()["peer_id"], peer);
        let ambiguous = drain(name.split_once('~').unwrap().0);
        assert!(ambiguous.status == 400 && ambiguous.text().contains(name));
    }
    let placed = |response: &Response| response.json()["claims"][0].is_object();
    let placement = until(|| get("/v1/fleet/placement/d"), placed).json();
    let claim = &placement["claims"][0];
    assert_eq!(
        placement["member_names"][claim["peer_id"].as_str().unwrap()],
        claim["member_name"].as_str().unwrap()
    );
    assert_eq!(drain("no-such-member").status, 400);
}

#[test]
fn peers_name_the_fleet_databases_that_they_replicate() {
    let fleet = TestNode::fleet(2);
    let create = || fleet[0].send("PUT", "/v1/databases/both", &[], br#"{"holders": 2}"#);
    let id = until(create, |response| response.status < 300).json()["id"].clone();
    let shared = |response: &Response| {
        let document = response.json();
        let databases = document["peers"][0]["databases"].as_array()?;
        databases.iter().find(|one| one["id"] == id).cloned()
    };
    let peers = || fleet[0].send("GET", "/v1/peers", &[], b"");
    let listed = until(peers, |response| shared(response).is_some());
    assert_eq!(shared(&listed).unwrap()["name"], "both");
}
