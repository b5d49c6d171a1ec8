//! Requests to a member that does not hold the database.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;

use harness::{http, wait_for, wait_ok};

use super::{DemoFleet, STABLE};

fn fill(fleet: &DemoFleet, at: usize, count: usize) {
    fleet.fill(
        at,
        (0..count).map(|n| (format!("/k/{n:04}"), format!("value {n}"))),
    );
}

/// Returns a member without a copy, and the holders.
fn outsider(fleet: &DemoFleet) -> (usize, Vec<usize>) {
    let holders = fleet.wait_settled(2);
    (
        (0..fleet.nodes.len())
            .find(|at| !holders.contains(at))
            .unwrap(),
        holders,
    )
}

#[test]
fn non_holder_forwards_every_read_and_names_the_holder() {
    let fleet = DemoFleet::start(3, 2, STABLE);
    let (at, holders) = outsider(&fleet);
    fill(&fleet, at, 600);
    let ids: Vec<&String> = holders.iter().map(|at| &fleet.ids[*at]).collect();
    let ask = |method: &str, path: &str| {
        let response = fleet[at]
            .request(method, &format!("/v1/databases/demo{path}"), "")
            .unwrap();
        let by = response.header("kvdb-served-by").map(str::to_owned);
        assert!(
            by.as_ref().is_some_and(|by| ids.contains(&by)),
            "{path}: {response:?}"
        );
        response
    };
    let listed = ask("GET", "/list?keys_only=true");
    assert_eq!(listed.text().lines().count(), 601, "600 keys and an end");
    assert!(
        listed
            .text()
            .ends_with("{\"end\":{\"count\":600,\"next\":null}}\n")
    );
    let got = ask("GET", "/keys/k/0007");
    assert_eq!((got.status, got.text().as_str()), (200, "value 7"));
    // Forwarding did not duplicate the write.
    let dot = got.header("kvdb-dot").unwrap().to_owned();
    for holder in &holders {
        let there = fleet[*holder].read("/k/0007").unwrap();
        assert_eq!(
            (there.header("kvdb-dot"), there.header("kvdb-siblings")),
            (Some(dot.as_str()), Some("1"))
        );
    }
    assert_eq!(
        ask("HEAD", "/keys/k/0007").header("content-length"),
        Some("7")
    );
    assert_eq!(ask("GET", "/keys/none").code(), "key_not_found");
    assert_eq!(
        ask("GET", "/siblings?key=/k/0007").json()["siblings"][0]["dot"],
        dot.as_str()
    );
    assert_eq!(ask("GET", "/conflicts").text().lines().count(), 1);
    assert_eq!(ask("GET", "").json()["keys"], 600);
    assert_eq!(
        ask("GET", &format!("/wait?dot={dot}")).json()["covered"],
        true
    );
    assert_eq!(
        ask("GET", &format!("/keys/k/0007?at={dot}&confirmed=true")).text(),
        "value 7"
    );
    let invalid = fleet[at].get("/v1/databases/demo/list?limit=x");
    assert_eq!(invalid.unwrap().code(), "bad_request");
    // The CLI, and operations that are never forwarded.
    let exported = fleet[at].client(&["export", "/k"]);
    assert_eq!(
        (
            exported.status.code(),
            String::from_utf8(exported.stdout).unwrap().lines().count()
        ),
        (Some(0), 601)
    );
    assert_eq!(
        fleet[at].get("/v1/databases/demo/verify").unwrap().code(),
        "not_held_here"
    );
    assert_eq!(
        fleet[holders[0]].json("/v1/databases/demo/verify").unwrap()["sound"],
        true
    );
    assert_eq!(
        fleet[at].get("/v1/databases/nothing/list").unwrap().code(),
        "database_not_found"
    );
    // The registry is not accessible as a database.
    assert_eq!(
        fleet[at].get("/v1/databases/_fleet/list").unwrap().code(),
        "database_not_found"
    );
    assert_eq!(
        fleet[at]
            .request("PUT", "/v1/databases/_fleet/keys/a", b"x")
            .unwrap()
            .code(),
        "database_not_found"
    );
}

/// A streaming response.
struct Watch(BufReader<TcpStream>);

impl Watch {
    fn start(url: &str, path: &str, header: &str) -> Self {
        Self(BufReader::new(http::stream(url, path, header).unwrap()))
    }

    /// Returns the rest of the next line with this prefix, or `None` if the stream ends.
    fn read_to(&mut self, start: &str) -> Option<String> {
        loop {
            let mut line = String::new();
            if self.0.read_line(&mut line).ok()? == 0 {
                return None;
            }
            if let Some(rest) = line.strip_prefix(start) {
                return Some(rest.trim().to_owned());
            }
        }
    }
}

#[test]
fn forwarded_event_stream_and_its_tokens_survive_the_holder() {
    let mut fleet = DemoFleet::start(3, 2, STABLE);
    let (at, holders) = outsider(&fleet);
    fill(&fleet, at, 3);
    let url = &fleet[at].url();
    let path = "/v1/databases/demo/watch?from=list&keys_only=true";
    let mut watch = Watch::start(url, path, "");
    let served_by = fleet.index_of(&watch.read_to("kvdb-served-by: ").unwrap());
    assert!(holders.contains(&served_by));
    watch.read_to("event: listed").unwrap();
    watch.read_to("data: ").unwrap();
    // Written at the holder: a forwarded put could fail over and produce two events.
    let response = fleet[served_by].put("/live", "1", "").unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    assert!(watch.read_to("data: ").unwrap().contains("/live"));
    let token = watch.read_to("id: ").unwrap();
    assert!(
        token.ends_with(&format!("@{}", fleet.ids[served_by])),
        "{token}"
    );
    fleet[served_by].kill();
    fleet[at].confirm("/later", "2", "?durability=local");
    let resumed = |token: &str| Watch::start(url, path, &format!("Last-Event-ID: {token}\r\n"));
    // The token format of earlier releases, without writers.
    let bare = format!(
        "{}@{}",
        token.split('@').next().unwrap(),
        fleet.ids[served_by]
    );
    for mut watch in [watch, resumed(&token), resumed(&bare)] {
        assert!(watch.read_to("data: ").unwrap().contains("/later"));
    }
    let token = format!(
        "1-{}-1-00000000000000ff@{}",
        "7".repeat(32),
        fleet.ids[served_by]
    );
    assert_eq!(resumed(&token).read_to("event: ").as_deref(), Some("reset"));
    let query = format!(
        "/v1/databases/demo/watch?from={}",
        token.replace('@', "%40")
    );
    let refused = wait_for("a response", || {
        fleet[at]
            .get(&query)
            .filter(|response| response.status != 503)
    });
    assert_eq!((refused.status, refused.code().as_str()), (410, "too_old"));
}

/// The number of forwarded requests with this outcome.
fn counted(fleet: &DemoFleet, at: usize, outcome: &str) -> usize {
    let series = format!("kvdb_fleet_member_requests_total{{outcome={outcome:?}}}");
    usize::try_from(fleet[at].metric(&series)).unwrap()
}

#[test]
#[ignore = "slow"]
fn forwarded_reads_beyond_the_limit_are_rejected() {
    let fleet = DemoFleet::start(4, 1, STABLE);
    let holder = fleet.wait_settled(1)[0];
    let others = [1, 2, 3].map(|step| &fleet[(holder + step) % 4]);
    // Each waits for a write that never comes.
    let path = format!(
        "/v1/databases/demo/wait?dot={}-1&timeout_ms=60000",
        "7".repeat(32)
    );
    let wait = |n: usize| Watch::start(&others[n % 3].url(), &path, "");
    // A wait is not resent before its own timeout, so each is counted once.
    let before = counted(&fleet, holder, "member");
    let began = std::time::Instant::now();
    let mut waiting: Vec<Watch> = Vec::new();
    while waiting.len() < hoarder::limits::MAX_READERS {
        waiting.extend((0..64).map(wait));
        wait_for("every request to get a slot", || {
            counted(&fleet, holder, "member") >= before + waiting.len()
        });
    }
    assert_eq!(counted(&fleet, holder, "no_place"), 0);
    waiting.push(wait(0));
    wait_for("a rejected request", || {
        counted(&fleet, holder, "no_place") > 0
    });
    assert_eq!(
        counted(&fleet, holder, "member"),
        before + hoarder::limits::MAX_READERS
    );
    // Disconnecting frees the slots.
    drop(waiting);
    wait_ok("a listing", || others[0].get("/v1/databases/demo/list"));
    assert!(
        began.elapsed().as_secs() < 60,
        "the waits ended only by their timeout"
    );
}
