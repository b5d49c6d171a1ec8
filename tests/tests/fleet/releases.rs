//! Holders that let go of a database while it is read from them.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use super::{Fleet, Times, Writers, drain, wait_for};
use crate::cluster::{PATIENCE, program};

const TIMES: Times = Times {
    dead: 5_000,
    quiet: 500,
};

/// Each with a value of 1,000 bytes: several times what a connection takes in that nobody reads from.
const KEYS: usize = 15_000;
/// A batch has at most 4 MiB.
const KEYS_OF_A_BATCH: usize = 3_000;

/// As [`Fleet::fill`], in several batches.
fn fill(fleet: &Fleet, at: usize) {
    for first in (0..KEYS).step_by(KEYS_OF_A_BATCH) {
        let put = |n: usize| json!({ "put": format!("/k/{n:05}"), "value": "x".repeat(1_000), "if_absent": true });
        let ops: Vec<Value> = (first..first + KEYS_OF_A_BATCH).map(put).collect();
        let (path, body) = (
            format!("/v1/databases/demo/batch?request=f{first:031}"),
            json!({ "ops": ops }).to_string(),
        );
        wait_for("it is filled", || {
            fleet
                .ask(at, "POST", &path, body.as_bytes())
                .filter(|answer| answer.status == 200)
        });
    }
}

/// How a member's claim to `demo` stands, by its own word; `None` without one.
fn claim(fleet: &Fleet, at: usize) -> Option<String> {
    let placement = fleet.placement(at)?;
    let own = placement["claims"]
        .as_array()?
        .iter()
        .find(|claim| claim["peer_id"] == fleet.ids[at].as_str())?;
    own["state"].as_str().map(str::to_owned)
}

/// Waits until a member has neither a claim to `demo` nor anything of it on its disk.
fn wait_let_go(fleet: &Fleet, at: usize) {
    wait_for("it has let go", || {
        let all = fleet.ask(at, "GET", "/v1/databases", &[])?.json();
        let demo = all["databases"]
            .as_array()?
            .iter()
            .find(|database| database["name"] == "demo")?;
        (demo["keys"].is_null() && fleet.placement(at).is_some() && claim(fleet, at).is_none())
            .then_some(())
    });
}

/// A listing of `demo` that has begun, with what was read of it, if it comes from the member's own disk.
fn begin_listing(fleet: &Fleet, at: usize) -> Option<(TcpStream, Vec<u8>)> {
    let port = fleet.nodes[at].http;
    let mut socket = TcpStream::connect(("127.0.0.1", port)).ok()?;
    socket.set_read_timeout(Some(PATIENCE)).ok()?;
    write!(
        socket,
        "GET /v1/databases/demo/list HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\n\r\n"
    )
    .ok()?;
    let mut text = vec![0; 16 << 10];
    socket.read_exact(&mut text).ok()?;
    let served_by = format!("kvdb-served-by: {}\r\n", fleet.ids[at]);
    String::from_utf8_lossy(&text)
        .contains(&served_by)
        .then_some((socket, text))
}

#[test]
#[ignore = "slow"]
fn situation_08_a_listing_that_is_being_read_gets_every_key_while_its_holder_lets_go() {
    let fleet = Fleet::start(3, 2, TIMES);
    let [left, other] = fleet.wait_settled(2)[..] else {
        panic!("two hold it")
    };
    fill(&fleet, left);
    let (mut socket, mut text) = wait_for("a listing", || begin_listing(&fleet, left));
    let answer = drain(&fleet, left, &json!({}));
    assert_eq!(answer.status, 200, "{answer:?}");
    // From now on only the reader keeps it from closing the database.
    wait_for("it lets go", || {
        claim(&fleet, left).filter(|state| state == "leaving")
    });
    // Slowly enough for the holder to look several times whether it is still read from.
    while (&mut socket).take(1 << 20).read_to_end(&mut text).unwrap() > 0 {
        std::thread::sleep(Duration::from_millis(100));
    }
    let text = String::from_utf8(text).unwrap();
    let (_, records) = text.split_once("\r\n\r\n").unwrap();
    let last = records.lines().last().unwrap();
    assert_eq!(
        last,
        json!({ "end": { "count": KEYS, "next": null } }).to_string(),
        "{}",
        fleet.logs()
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
    wait_let_go(&fleet, left);
    assert_eq!(fleet.all(other).len(), KEYS);
}

/// `kvdb watch`, with everything that is there first.
struct Watch {
    process: Child,
    told: Arc<Mutex<Told>>,
}

/// What it has told.
#[derive(Default)]
struct Told {
    keys: BTreeSet<String>,
    /// The member whose tokens it has.
    by: Option<String>,
}

impl Watch {
    fn start(fleet: &Fleet, at: usize) -> Self {
        let server = format!("http://127.0.0.1:{}", fleet.nodes[at].http);
        let mut command = Command::new(program());
        command.args([
            "watch", "--list", "--json", "--db", "demo", "--server", &server,
        ]);
        let mut process = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (lines, told) = (
            BufReader::new(process.stdout.take().unwrap()).lines(),
            Arc::new(Mutex::new(Told::default())),
        );
        let watch = Self {
            process,
            told: Arc::clone(&told),
        };
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let event: Value = serde_json::from_str(&line).unwrap();
                let mut told = told.lock().unwrap();
                if event["event"] == "reset" {
                    // All that was told before is void.
                    *told = Told::default();
                }
                told.keys.extend(event["key"].as_str().map(str::to_owned));
                if let Some((_, by)) = event["token"]
                    .as_str()
                    .and_then(|token| token.rsplit_once('@'))
                {
                    told.by = Some(by.to_owned());
                }
            }
        });
        watch
    }

    fn by(&self) -> Option<String> {
        self.told.lock().unwrap().by.clone()
    }

    fn wait_told(&self, keys: &[String]) {
        wait_for("it has told of all that was confirmed", || {
            let told = self.told.lock().unwrap();
            keys.iter().all(|key| told.keys.contains(key)).then_some(())
        });
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

#[test]
fn situation_08_a_watch_goes_on_elsewhere_when_its_holder_lets_go() {
    let fleet = Fleet::start(3, 2, TIMES);
    let left = fleet.wait_settled(2)[0];
    let writers = Writers::start(&fleet);
    writers.wait_more(20);
    // One that is not ready just then passes it on, and nothing would be shown.
    let watch = wait_for("a watch at the holder itself", || {
        let watch = Watch::start(&fleet, left);
        let by = wait_for("a token", || watch.by());
        (by == fleet.ids[left]).then_some(watch)
    });
    watch.wait_told(&writers.confirmed());
    let answer = drain(&fleet, left, &json!({}));
    assert_eq!(answer.status, 200, "{answer:?}");
    wait_for("it lets go", || {
        claim(&fleet, left).filter(|state| state == "leaving")
    });
    writers.wait_more(20);
    watch.wait_told(&writers.confirmed());
    wait_let_go(&fleet, left);
    writers.wait_more(20);
    watch.wait_told(&writers.stop());
    assert_ne!(watch.by().as_ref(), Some(&fleet.ids[left]));
}
