//! Handoffs while clients read from the departing holder.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use harness::{Process, http, wait_for};
use serde_json::{Value, json};

use super::{DemoFleet, Times, Writers, drain, times};

const TIMES: Times = times(5_000, 500);

/// With values of 1,000 bytes, several times what the socket buffers take.
const KEYS: usize = 15_000;

/// The state of a member's claim to `demo`, in its own view.
fn claim(fleet: &DemoFleet, at: usize) -> Option<String> {
    let placement = fleet.placement(at)?;
    let own = placement["claims"]
        .as_array()?
        .iter()
        .find(|claim| claim["peer_id"] == fleet.ids[at].as_str())?;
    own["state"].as_str().map(str::to_owned)
}

/// Waits until a member has neither a claim nor a copy.
fn wait_released(fleet: &DemoFleet, at: usize) {
    wait_for("the copy to be released", || {
        let all = fleet[at].json("/v1/databases")?;
        let demo = all["databases"]
            .as_array()?
            .iter()
            .find(|database| database["name"] == "demo")?;
        (demo["keys"].is_null() && fleet.placement(at).is_some() && claim(fleet, at).is_none())
            .then_some(())
    });
}

/// Starts a listing and returns its first bytes, if the member serves it from its own copy.
fn begin_listing(fleet: &DemoFleet, at: usize) -> Option<(TcpStream, Vec<u8>)> {
    let mut socket = http::stream(&fleet[at].url(), "/v1/databases/demo/list", "").ok()?;
    let mut text = vec![0; 16 << 10];
    socket.read_exact(&mut text).ok()?;
    let served_by = format!("kvdb-served-by: {}\r\n", fleet.ids[at]);
    String::from_utf8_lossy(&text)
        .contains(&served_by)
        .then_some((socket, text))
}

#[test]
#[ignore = "slow"]
fn listing_completes_while_its_holder_hands_off() {
    let fleet = DemoFleet::start(3, 2, TIMES);
    let [left, other] = fleet.wait_settled(2)[..] else {
        panic!("expected two holders")
    };
    fleet.fill(
        left,
        (0..KEYS).map(|n| (format!("/k/{n:05}"), "x".repeat(1_000))),
    );
    let (mut socket, mut text) = wait_for("a listing", || begin_listing(&fleet, left));
    let response = drain(&fleet, left, &json!({}));
    assert_eq!(response.status, 200, "{response:?}");
    // Now only the reader keeps the database open.
    wait_for("the handoff to start", || {
        claim(&fleet, left).filter(|state| state == "leaving")
    });
    // Reads slowly, so that the holder checks for readers several times.
    while (&mut socket).take(1 << 20).read_to_end(&mut text).unwrap() > 0 {
        std::thread::sleep(Duration::from_millis(100));
    }
    let text = String::from_utf8(text).unwrap();
    let (_, records) = text.split_once("\r\n\r\n").unwrap();
    let last = records.lines().last().unwrap();
    assert_eq!(
        last,
        json!({ "end": { "count": KEYS, "next": null } }).to_string()
    );
    let key = |line: &str| {
        serde_json::from_str::<Value>(line).unwrap()["key"]
            .as_str()
            .map(str::to_owned)
    };
    let keys: BTreeSet<String> = records.lines().filter_map(key).collect();
    assert!(
        keys.into_iter().eq((0..KEYS).map(|n| format!("/k/{n:05}"))),
        "a key is missing"
    );
    wait_released(&fleet, left);
    assert_eq!(fleet.all(other).len(), KEYS);
}

/// A `kvdb watch --list` process.
struct Watch {
    _process: Process,
    seen: Arc<Mutex<Seen>>,
}

/// The events since the last reset.
#[derive(Default)]
struct Seen {
    keys: BTreeSet<String>,
    /// The member that issued the last token.
    by: Option<String>,
}

impl Watch {
    fn start(fleet: &DemoFleet, at: usize) -> Self {
        let (output, pipe) = std::io::pipe().unwrap();
        let process = Process::spawn(
            fleet[at]
                .cli(&["watch", "--list", "--json", "--db", "demo"])
                .stdout(pipe)
                .stderr(Stdio::null()),
        );
        let lines = BufReader::new(output).lines();
        let seen = Arc::<Mutex<Seen>>::default();
        let watch = Self {
            _process: process,
            seen: Arc::clone(&seen),
        };
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let event: Value = serde_json::from_str(&line).unwrap();
                let mut seen = seen.lock().unwrap();
                if event["event"] == "reset" {
                    *seen = Seen::default();
                }
                seen.keys.extend(event["key"].as_str().map(str::to_owned));
                if let Some((_, by)) = event["token"]
                    .as_str()
                    .and_then(|token| token.rsplit_once('@'))
                {
                    seen.by = Some(by.to_owned());
                }
            }
        });
        watch
    }

    fn by(&self) -> Option<String> {
        self.seen.lock().unwrap().by.clone()
    }

    fn wait_seen(&self, keys: &[String]) {
        wait_for("an event for every confirmed write", || {
            let seen = self.seen.lock().unwrap();
            keys.iter().all(|key| seen.keys.contains(key)).then_some(())
        });
    }
}

#[test]
fn watch_moves_to_another_holder_during_a_handoff() {
    let fleet = DemoFleet::start(3, 2, TIMES);
    let left = fleet.wait_settled(2)[0];
    let writers = Writers::start(&fleet);
    writers.wait_more(20);
    // A holder that is not ready would forward the watch, which would test nothing.
    let watch = wait_for("a watch at the holder itself", || {
        let watch = Watch::start(&fleet, left);
        let by = wait_for("a token", || watch.by());
        (by == fleet.ids[left]).then_some(watch)
    });
    watch.wait_seen(&writers.confirmed());
    let response = drain(&fleet, left, &json!({}));
    assert_eq!(response.status, 200, "{response:?}");
    wait_for("the handoff to start", || {
        claim(&fleet, left).filter(|state| state == "leaving")
    });
    writers.wait_more(20);
    watch.wait_seen(&writers.confirmed());
    wait_released(&fleet, left);
    writers.wait_more(20);
    watch.wait_seen(&writers.stop());
    assert_ne!(watch.by().as_ref(), Some(&fleet.ids[left]));
}
