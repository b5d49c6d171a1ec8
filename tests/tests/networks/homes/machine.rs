//! A user's machine, which runs `kvdb` with the default ports and directories and shares the database `notes`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use harness::{Attempt, output, wait_for};
use serde_json::Value;

use crate::networks::Host;

pub(super) const API: &str = "http://127.0.0.1:7070/v1";
/// A write must arrive this soon after a machine gets a new address or its link returns.
const RECOVERY: Duration = Duration::from_secs(5);

pub(super) struct Machine {
    pub(super) host: Host,
    /// The peer id, from the first start.
    pub(super) id: String,
    /// The server's variables.
    pub(super) env: BTreeMap<&'static str, OsString>,
}

/// The output of a command.
pub(super) struct Printed {
    pub(super) out: String,
    pub(super) err: String,
}

impl Machine {
    pub(super) fn new(host: Host) -> Self {
        Self {
            host,
            id: String::new(),
            env: BTreeMap::new(),
        }
    }

    pub(super) fn offline() -> Self {
        Self::new(Host::new(""))
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let words: Vec<_> = line.split_whitespace().collect();
        let mut command = self.host.node.cli(&words);
        command.env_remove("KVDB_SERVER");
        command
    }

    /// Runs a command, and checks its exit code.
    #[track_caller]
    pub(super) fn exits(&self, code: i32, line: &str) -> Printed {
        let result = output(&mut self.command(line), "");
        let [out, err] = [result.stdout, result.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
        assert_eq!(result.status.code(), Some(code), "kvdb {line}: {out}{err}");
        Printed { out, err }
    }

    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        self.exits(0, line).out
    }

    /// Starts a server command without waiting.
    pub(super) fn spawn(&mut self, line: &str) {
        let mut command = self.command(line);
        let filter = std::env::var("KVDB_LOG");
        let filter = filter.as_deref().unwrap_or("info,kvdb::transport=debug");
        command.env("KVDB_LOG", filter).envs(&self.env);
        self.host.node.spawn_command(&mut command);
    }

    /// Starts `kvdb peer` or `kvdb run`.
    #[track_caller]
    pub(super) fn start(&mut self, line: &str) {
        self.spawn(line);
        self.wait_started();
    }

    #[track_caller]
    pub(super) fn wait_started(&mut self) {
        let status = poll("the node to start", || {
            assert_eq!(self.host.node.exit_status(), None, "the node has exited");
            self.json("status")
        });
        self.id = status["peer_id"].as_str().unwrap().into();
    }

    #[track_caller]
    pub(super) fn running(mut self, line: &str) -> Self {
        self.start(line);
        self
    }

    /// Starts `kvdb relay`, and returns the address that it prints.
    pub(super) fn start_relay(&mut self) -> String {
        self.start_relay_with("")
    }

    pub(super) fn start_relay_with(&mut self, flags: &str) -> String {
        let file = self.host.node.path("address");
        std::fs::write(&file, "").unwrap();
        let launcher = self.host.node.launcher.clone();
        let redirect = ["sh", "-c", r#"exec "$0" "$@" >address"#];
        self.host.node.launcher.extend(redirect.map(String::from));
        self.spawn(&format!("relay {flags}"));
        self.host.node.launcher = launcher;
        poll("the relay's address", || {
            assert_eq!(self.host.node.exit_status(), None, "the relay has exited");
            let text = std::fs::read_to_string(&file).unwrap();
            text.strip_suffix('\n').map(String::from)
        })
    }

    #[track_caller]
    pub(super) fn stop(&mut self) {
        self.host.node.stop();
    }

    pub(super) fn json(&self, path: &str) -> Option<Value> {
        serde_json::from_str(&self.host.get(&format!("{API}/{path}"))?).ok()
    }

    /// Drops the incoming packets that match an nftables expression.
    pub(super) fn block(&self, packets: &str) {
        self.host.shell(&format!(
            "nft 'table inet firewall {{ chain input {{ type filter hook input priority 0; iif != lo {packets} drop; }}; }}'"
        ));
    }

    #[track_caller]
    pub(super) fn subscribe(&self, ticket: &str) {
        self.run(&format!("subscribe --timeout 60s {ticket}"));
    }

    /// Issues a ticket, which the others use. Returns what `kvdb share` printed.
    #[track_caller]
    pub(super) fn share_with(&self, others: &[&Self]) -> Printed {
        let ticket = self.exits(0, &format!("share notes --uses {}", others.len().max(1)));
        for other in others {
            other.subscribe(&ticket.out);
        }
        ticket
    }

    /// The address that other machines can dial if this one is a server, with its peer id.
    pub(super) fn public_address(&self) -> String {
        format!("/ip4/{}/tcp/7071/p2p/{}", self.host.address, self.id)
    }

    /// Writes a new key, and returns it.
    #[track_caller]
    pub(super) fn write(&self) -> String {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let key = format!("/key/{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        self.run(&format!("put {key} value --db notes"));
        key
    }

    pub(super) fn has(&self, key: &str) -> bool {
        let url = format!("{API}/databases/notes/keys{key}");
        self.host.get(&url).is_some()
    }

    #[track_caller]
    pub(super) fn receives(&self, key: &str) {
        poll(&format!("{key} on {}", self.host.address), || self.has(key));
    }

    /// Checks that `count` nodes confirm a write.
    #[track_caller]
    pub(super) fn confirm(&self, count: usize) {
        self.run(&format!(
            "put /confirmed yes --db notes --require {count} --deadline 1m"
        ));
    }

    /// Waits until `kvdb peers` shows a path to the other that contains this text.
    #[track_caller]
    pub(super) fn wait_path(&self, other: &Self, text: &str) {
        poll(&format!("a path with {text}"), || {
            let peers: Value = serde_json::from_str(&self.run("peers --json")).unwrap();
            let mut list = peers["peers"].as_array().unwrap().iter();
            let peer = list.find(|peer| peer["peer_id"] == other.id);
            let found = peer.is_some_and(|peer| peer["path"].to_string().contains(text));
            found.then_some(()).ok_or(peers.to_string())
        });
    }

    #[track_caller]
    pub(super) fn wait_condition(&self, text: &str) {
        poll(text, || self.exits(0, "status").err.contains(text));
    }

    #[track_caller]
    pub(super) fn wait_healthy(&self) {
        poll("a healthy node", || match self.json("health") {
            Some(health) if health["state"] == "ok" => Ok(()),
            health => Err(health),
        });
    }
}

/// As [`wait_for`], with longer pauses, because each attempt starts a process.
#[track_caller]
pub(super) fn poll<A: Attempt>(goal: &str, mut attempt: impl FnMut() -> A) -> A::Value {
    let mut pause = Duration::ZERO;
    wait_for(goal, || {
        std::thread::sleep(pause);
        pause += Duration::from_millis(20);
        attempt()
    })
}

pub(super) fn idle(seconds: u64) {
    std::thread::sleep(Duration::from_secs(seconds));
}

/// Sends a write from `a` to `b`, and only then one back, so that the second cannot repair a stall of the first.
#[track_caller]
pub(super) fn exchange(a: &Machine, b: &Machine) {
    b.receives(&a.write());
    a.receives(&b.write());
}

/// The time from now until a write has arrived. It does not poll, since starting processes takes long on a busy machine.
pub(super) fn time_write(from: &Machine, to: &Machine) -> Duration {
    let start = Instant::now();
    let curl = format!("curl -sS --fail-with-body --noproxy '*' {API}/databases/notes/keys/timed");
    let written = from.host.shell_output(&format!("{curl} -X PUT -d value"));
    let dot = &serde_json::from_str::<Value>(&written).unwrap()["dot"];
    to.host
        .shell(&format!("{curl} -G -d at={dot} -d wait=60000"));
    start.elapsed()
}

/// As [`exchange`]. Prints the time of each write, and returns the longer one.
#[track_caller]
pub(super) fn time_exchange(event: &str, a: &Machine, b: &Machine) -> Duration {
    let [first, back] = [time_write(a, b), time_write(b, a)];
    println!("{event}: writes arrived after {first:.1?}, and back after {back:.1?}");
    first.max(back)
}

/// Checks the required time, right after an event. `moved` writes last, so only the event can make it redial.
#[track_caller]
pub(super) fn assert_recovers(event: &str, moved: &Machine, other: &Machine) {
    let time = time_exchange(event, other, moved);
    assert!(time <= RECOVERY, "{event}: writes took {time:.1?}");
}

#[track_caller]
pub(super) fn assert_says(text: &str, phrase: &str) {
    assert!(text.contains(phrase), "no {phrase:?} in: {text}");
}
