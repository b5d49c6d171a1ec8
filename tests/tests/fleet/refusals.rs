//! A write that was refused never takes effect, although one of its attempts is still in transit.

use std::thread::sleep;
use std::time::{Duration, Instant};

use harness::http::{self, Response};
use harness::{Links, Node, key_path, wait_for};

use super::DemoFleet;

/// Holds back bytes until the test shortens the delay.
const HELD: Duration = Duration::from_secs(3_600);

/// Five members, and `/lock` with an owner.
struct Locked {
    fleet: DemoFleet,
    links: Links,
    holders: Vec<usize>,
    /// Holds nothing, so it forwards its calls.
    outsider: usize,
    decider: usize,
    etag: String,
}

/// One attempt to take the lock. The value is the request's number.
fn acquire(node: &Node, request: u64, query: &str) -> Response {
    let path = format!("{}?request={request:032}{query}", key_path("/lock"));
    let absent = [("if-none-match", "*")];
    let value = request.to_string();
    http::request(&node.url(), "PUT", &path, &absent, value.as_bytes()).unwrap()
}

fn decided(mut attempt: impl FnMut() -> Response) -> Response {
    wait_for("a 200 or a 412", || {
        Some(attempt()).filter(|it| [200, 412].contains(&it.status))
    })
}

impl Locked {
    fn new() -> Self {
        let mut fleet = DemoFleet::with_defaults(5);
        let links = Links::install(&mut fleet);
        fleet.spawn_all();
        let holders = fleet.wait_settled(3);
        let outsider = fleet.members().find(|at| !holders.contains(at)).unwrap();
        let owner = decided(|| acquire(&fleet[outsider], 1, ""));
        Self {
            decider: fleet.index_of(owner.header("kvdb-served-by").unwrap()),
            etag: owner.header("etag").unwrap().to_owned(),
            fleet,
            links,
            holders,
            outsider,
        }
    }

    /// Returns the member that decided.
    fn release(&self, at: usize) -> usize {
        let url = self.fleet[at].url();
        let path = format!("{}?request={:032}", key_path("/lock"), 3);
        let owner = [("if-match", self.etag.as_str())];
        let released = decided(|| http::request(&url, "DELETE", &path, &owner, b"").unwrap());
        assert_eq!(released.status, 200, "{released:?}");
        self.fleet
            .index_of(released.header("kvdb-served-by").unwrap())
    }

    /// Delivers what the outsider has sent to these members since `held`, at its original pace. Then the lock is free, unless
    /// `response` said that request 2 may be written.
    fn assert_final(&self, response: &Response, held: Instant, receivers: &[usize]) {
        let delay = held.elapsed();
        for to in receivers {
            self.links.delay(self.outsider, *to, delay);
        }
        sleep(delay.min(Duration::from_secs(5)) + Duration::from_secs(1));
        self.links.heal();
        let node = &self.fleet[self.outsider];
        let rival = decided(|| acquire(node, 4, ""));
        assert!(
            rival.status == 200 || response.json()["outcome"] == "maybe_written",
            "the lock belongs to request {:?} after {response:?}",
            node.read("/lock"),
        );
    }
}

#[test]
#[ignore = "slow"]
fn write_that_was_refused_after_a_failover_never_takes_effect() {
    let mut it = Locked::new();
    let held = Instant::now();
    it.links.delay(it.outsider, it.decider, HELD);
    let response = acquire(&it.fleet[it.outsider], 2, "");
    assert_ne!(response.status, 200, "the lock has an owner");
    // Without the decider that refused the write, the first one takes over again.
    let other = it.holders.iter().find(|at| **at != it.decider).unwrap();
    let second = it.release(*other);
    if second != it.decider {
        it.fleet[second].kill();
    }
    it.assert_final(&response, held, &[it.decider]);
}

#[test]
#[ignore = "slow"]
fn write_whose_retry_was_refused_never_takes_effect() {
    let it = Locked::new();
    let held = Instant::now();
    for holder in &it.holders {
        it.links.delay(it.outsider, *holder, HELD);
    }
    let first = acquire(&it.fleet[it.outsider], 2, "&deadline_ms=2000");
    assert_eq!(first.status / 100, 5, "{first:?}");
    let retry = acquire(&it.fleet[it.decider], 2, "");
    assert_ne!(retry.status, 200, "the lock has an owner");
    it.release(it.decider);
    // Only a 412 speaks for the earlier attempt; other errors are about the retry alone.
    let response = if retry.status == 412 { retry } else { first };
    it.assert_final(&response, held, &it.holders);
}
