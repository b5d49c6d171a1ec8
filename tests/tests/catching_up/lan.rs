//! A switch with one node behind each port, and the operations that the tests share.

use std::cell::Cell;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use harness::{Attempt, Node, TIMEOUT, output, program, stdout};
use serde_json::Value;

use crate::networks::Host;

pub(super) const TCP: &str = "/ip4/0.0.0.0/tcp/7071";
const TCP_AND_QUIC: &str = "/ip4/0.0.0.0/tcp/7071,/ip4/0.0.0.0/udp/7071/quic-v1";

/// Repeats an attempt until it succeeds. Unlike [`harness::wait_for`], it polls slowly, because each attempt starts processes.
#[track_caller]
pub(super) fn poll<A: Attempt>(
    goal: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> A,
) -> A::Value {
    let start = Instant::now();
    loop {
        match attempt().into_result() {
            Ok(value) => return value,
            Err(last) => assert!(start.elapsed() < timeout, "timed out: {goal}{last}"),
        }
        std::thread::sleep((start.elapsed() / 20).clamp(FAST_POLL, SLOW_POLL));
    }
}

pub(super) const FAST_POLL: Duration = Duration::from_millis(50);
const SLOW_POLL: Duration = Duration::from_secs(1);

/// Random base64 digits.
fn digits(count: usize) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut bytes = vec![0_u8; count];
    rand::fill(&mut bytes[..]);
    for byte in &mut bytes {
        *byte = DIGITS[usize::from(*byte % 64)];
    }
    String::from_utf8(bytes).unwrap()
}

/// The keys `PREFIX/000007` with these numbers.
pub(super) fn keys(
    prefix: &str,
    numbers: impl Iterator<Item = usize>,
) -> impl Iterator<Item = String> {
    numbers.map(move |number| format!("{prefix}/{number:06}"))
}

pub(super) struct Lan {
    switch: Host,
    ports: Cell<u8>,
}

impl Lan {
    pub(super) fn new() -> Self {
        let switch = Host::new("");
        switch.shell("ip link add name br0 type bridge; ip link set br0 up");
        Self {
            switch,
            ports: Cell::new(0),
        }
    }

    /// A machine with a stopped node.
    pub(super) fn machine(&self) -> Machine {
        let number = self.ports.get() + 1;
        self.ports.set(number);
        let host = Host::new(&format!("10.79.0.{number}"));
        let port = format!("port{number}");
        self.switch.cable(&port, &host, &host.address);
        // Without segmentation offload, the counters include the headers of every packet.
        self.switch
            .shell(&format!("ip link set {port} master br0 gso_max_segs 1"));
        host.shell("ip link set eth0 gso_max_segs 1");
        let mut node = Node::new(program());
        node.launcher.clone_from(&host.node.launcher);
        node.set("KVDB_P2P_LISTEN", TCP_AND_QUIC);
        Machine { node, host, port }
    }

    /// Limits both directions of a machine's link.
    pub(super) fn limit(&self, machine: &Machine, rate: &str) {
        self.switch.limit(&machine.port, rate);
        machine.host.limit("eth0", rate);
    }

    /// A running standalone peer. It has no trash, so that its disk holds only the database.
    pub(super) fn peer(&self, seed: Option<&Machine>) -> Machine {
        let mut peer = self.machine();
        peer.node
            .set("KVDB_DATABASES", "default")
            .set("KVDB_P2P_NETWORK_KEY", harness::NETWORK_KEY)
            .set("KVDB_STORE_TRASH", "false");
        if let Some(seed) = seed {
            let address = format!("/ip4/{}/tcp/7071", seed.host.address);
            peer.node.set("KVDB_P2P_BOOTSTRAP", address);
        }
        peer.start("run");
        peer
    }

    /// Three connected standalone peers.
    pub(super) fn peers(&self) -> [Machine; 3] {
        let first = self.peer(None);
        let [second, third] = [(); 2].map(|()| self.peer(Some(&first)));
        first.retry("put /met 1");
        second.wait_equal(&first);
        third.wait_equal(&first);
        [first, second, third]
    }

    /// A fleet in which every member holds the default database.
    pub(super) fn fleet<const N: usize>(&self) -> [Machine; N] {
        let mut members = [(); N].map(|()| self.machine());
        let (founder, others) = members.split_first_mut().unwrap();
        founder.found();
        for member in others {
            member.join(founder, "");
        }
        poll("all members are holders", TIMEOUT, || {
            let placement = founder.json("/v1/fleet/placement/default")?;
            (placement["ready"].as_array()?.len() == N).then_some(())
        });
        members
    }
}

pub(super) struct Machine {
    pub(super) node: Node,
    pub(super) host: Host,
    port: String,
}

impl Machine {
    /// Starts `kvdb run` or `kvdb up`, and waits until the node responds.
    pub(super) fn start(&mut self, command: &str) {
        self.node.spawn_command(&mut self.node.server(&[command]));
        poll("the node responds", TIMEOUT, || {
            assert_eq!(self.node.exit_status(), None);
            self.get("/healthz")
        });
    }

    /// Founds a fleet.
    pub(super) fn found(&mut self) {
        self.start("up");
        self.retry("put /met 1");
    }

    /// Joins with an invitation that has these flags.
    pub(super) fn join(&mut self, member: &Self, flags: &str) {
        let token = member.retry(&format!("invite {flags}"));
        self.node.set("KVDB_FLEET_JOIN", token);
        self.start("up");
    }

    /// Runs a CLI command that must succeed.
    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        let text = stdout(self.node.cli(&[]).args(line.split_whitespace()));
        text.trim().to_owned()
    }

    /// Repeats a CLI command until it succeeds.
    #[track_caller]
    pub(super) fn retry(&self, line: &str) -> String {
        poll(line, TIMEOUT, || {
            let result = output(self.node.cli(&[]).args(line.split_whitespace()), "");
            let text = String::from_utf8_lossy(&result.stdout).trim().to_owned();
            result.status.success().then_some(text).ok_or(result)
        })
    }

    fn get(&self, path: &str) -> Option<String> {
        self.host.get(&(self.node.url() + path))
    }

    pub(super) fn json(&self, path: &str) -> Option<Value> {
        serde_json::from_str(&self.get(path)?).ok()
    }

    /// Puts random values in batches.
    pub(super) fn import(&self, keys: impl Iterator<Item = String>, value_bytes: usize) {
        let tail = ["", "AA==", "AAA="][value_bytes % 3];
        let line = |key| {
            let value = digits(value_bytes / 3 * 4) + tail;
            format!(r#"{{"key":"{key}","encoding":"base64","value":"{value}"}}"#) + "\n"
        };
        let lines: String = keys.map(line).collect();
        let result = output(&mut self.node.cli(&["import"]), lines);
        assert!(result.status.success(), "{result:?}");
    }

    /// Puts random text values in one atomic batch, on which a fleet agrees.
    pub(super) fn batch(&self, keys: impl Iterator<Item = String>, value_bytes: usize) {
        let line = |key| {
            let value = digits(value_bytes);
            format!(r#"{{"put":"{key}","value":"{value}"}}"#) + "\n"
        };
        let lines: String = keys.map(line).collect();
        let result = output(&mut self.node.cli(&["batch"]), lines);
        assert!(result.status.success(), "{result:?}");
    }

    /// Puts random text values one after another, each with a request id, as the clients do.
    pub(super) fn put_each(&self, keys: impl Iterator<Item = String>, value_bytes: usize) {
        let url = self.node.url();
        let mut config = String::new();
        for key in keys {
            let request = rand::random::<u128>();
            let value = digits(value_bytes);
            let path = format!("/v1/databases/default/keys{key}?request={request:032x}");
            let options = "next\nfail\nnoproxy *\nrequest PUT";
            writeln!(config, "{options}\nurl {url}{path}\ndata-raw {value}").unwrap();
        }
        let config = config.strip_prefix("next\n").unwrap();
        std::fs::write(self.host.node.path("puts"), config).unwrap();
        let directory = self.host.node.dir.path().display();
        self.host
            .shell(&format!("curl -sS --fail-early -K {directory}/puts"));
    }

    /// The digest of the node's own copy.
    pub(super) fn digest(&self) -> Option<String> {
        let catalog = self.json("/v1/databases")?;
        let mut entries = catalog["databases"].as_array()?.iter();
        let entry = entries.find(|entry| entry["name"] == "default")?;
        Some(entry["digest"].as_str()?.to_owned())
    }

    pub(super) fn history_bytes(&self) -> u64 {
        let stats = self.json("/v1/databases/default").unwrap();
        stats["history_bytes"].as_u64().unwrap()
    }

    /// Waits until this node's copy equals the other's.
    #[track_caller]
    pub(super) fn wait_equal(&self, other: &Self) {
        poll("equal copies", TIMEOUT, || {
            self.digest().is_some_and(|own| Some(own) == other.digest())
        });
    }

    #[track_caller]
    pub(super) fn discard_history(&self) {
        poll("no history is left", TIMEOUT, || {
            self.retry("compact --min-age-seconds 0 --max-bytes 0 --alone");
            self.history_bytes() == 0
        });
    }

    /// The IP bytes on the link so far.
    pub(super) fn bytes(&self) -> u64 {
        self.host.traffic("eth0").iter().sum()
    }

    pub(super) fn bytes_sent(&self) -> u64 {
        self.host.traffic("eth0")[1]
    }

    /// As [`Self::bytes`], once the link is nearly idle, so that duplicates which are still queued count too.
    pub(super) fn bytes_when_idle(&self) -> u64 {
        poll("the link is idle", TIMEOUT, || {
            let before = self.bytes();
            std::thread::sleep(Duration::from_secs(2));
            Some(self.bytes()).filter(|after| after - before < 6_000)
        })
    }
}

/// Waits until the nodes have equal copies, and discards their history, as an hour's wait would.
pub(super) fn age(machines: &[Machine]) {
    for machine in machines {
        machine.wait_equal(&machines[0]);
    }
    machines.iter().for_each(Machine::discard_history);
}
