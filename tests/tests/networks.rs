//! Daemons in network namespaces, linked with loss, delay, reordering, cuts and address changes.
//! Needs Linux, root and a C compiler.

mod discovery;
mod homes;
mod https_only;
mod mobile;

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use harness::{Node, Process, compile_c, stdout, wait_for};
use serde_json::Value;

pub(crate) const DEVICE: &str = "wire0";

/// Loss in percent; delay and jitter in milliseconds.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    loss: u32,
    delay: u32,
    jitter: u32,
    cut: [bool; 2],
}

impl Faults {
    /// Drops all packets from the first host to the second, or from the second to the first.
    pub(crate) fn cut(cut: [bool; 2]) -> Self {
        Self {
            cut,
            ..Self::default()
        }
    }
}

/// The process of `tests/c/wire.c`, which links two namespaces.
pub(crate) struct Wire(Process);

impl Wire {
    fn connect(spaces: [&str; 2]) -> Self {
        let program = compile_c("faulty-wire", include_str!("../c/wire.c"), &[]);
        let mut process = Process::piped(Command::new(program).args(spaces).arg(DEVICE));
        assert_eq!(
            process.read_line().as_deref(),
            Some("ready"),
            "cannot create TAP devices"
        );
        Self(process)
    }

    pub(crate) fn set(&mut self, faults: Faults) {
        let [a, b] = faults.cut.map(u8::from);
        let line = format!("{} {} {} {a} {b}", faults.loss, faults.delay, faults.jitter);
        assert_eq!(self.0.exchange(&line), "done");
    }
}

/// One daemon in its own namespace. Only its CLI can reach it.
pub(crate) struct Host {
    space: String,
    pub(crate) node: Node,
    pub(crate) address: String,
}

impl Host {
    pub(crate) fn new(address: &str) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let space = format!("kvdb{}-{number}", std::process::id());
        stdout(Command::new("ip").args(["netns", "add", &space]));
        // Files in the node's directory replace those of /etc, in the private mount namespace of `ip netns exec`.
        let script = r#"for f in hosts resolv.conf; do [ ! -e $f ] || mount --bind $f /etc/$f; done; exec "$0" "$@""#;
        let mut node = Node::demo();
        node.launcher = ["ip", "netns", "exec", &space, "sh", "-ec", script]
            .map(String::from)
            .into();
        node.set("RESOLV_MULTI", "on")
            .set("KVDB_P2P_LISTEN", "/ip4/0.0.0.0/tcp/7071")
            .set("KVDB_P2P_REBROADCAST_SECONDS", "1");
        let address = address.to_owned();
        let host = Self {
            space,
            node,
            address,
        };
        host.shell("ip link set lo up");
        host
    }

    pub(crate) fn shell(&self, script: &str) {
        self.shell_output(script);
    }

    fn shell_output(&self, script: &str) -> String {
        stdout(Command::new("ip").args(["netns", "exec", &self.space, "sh", "-ec", script]))
    }

    /// The body of a successful response from a server in this namespace.
    pub(crate) fn get(&self, url: &str) -> Option<String> {
        let mut curl = Command::new("ip");
        curl.args(["netns", "exec", &self.space]);
        let output = curl.args(["curl", "-sf", "--noproxy", "*", url]).output();
        let output = output.unwrap();
        output
            .status
            .success()
            .then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// Limits what a device sends.
    pub(crate) fn limit(&self, device: &str, rate: &str) {
        self.shell(&format!(
            "tc qdisc replace dev {device} root tbf rate {rate} burst 4000 latency 1s"
        ));
    }

    /// The IP bytes that a device has received and sent.
    pub(crate) fn traffic(&self, device: &str) -> [u64; 2] {
        let show = ["-n", &self.space, "-s", "-j", "link", "show", device];
        let link: Value = serde_json::from_str(&stdout(Command::new("ip").args(show))).unwrap();
        let count = |direction, field| link[0]["stats64"][direction][field].as_u64().unwrap();
        // Without the Ethernet headers.
        ["rx", "tx"].map(|direction| count(direction, "bytes") - 14 * count(direction, "packets"))
    }

    /// The output of a CLI command, if it succeeds.
    pub(crate) fn kvdb(&self, args: &[&str]) -> Option<String> {
        let output = self.node.client(args);
        output
            .status
            .success()
            .then(|| String::from_utf8(output.stdout).unwrap())
    }

    fn start(&mut self, bootstrap: &str) {
        self.run_with_key(&["--p2p-bootstrap", &format!("/ip4/{bootstrap}/tcp/7071")]);
    }

    fn run_with_key(&mut self, args: &[&str]) {
        self.node.set("KVDB_P2P_NETWORK_KEY", harness::NETWORK_KEY);
        self.run(args);
    }

    pub(crate) fn run(&mut self, args: &[&str]) {
        self.node
            .spawn_command(self.node.server(&["run"]).args(args));
        wait_for("the node to respond", || self.status());
    }

    fn status(&self) -> Option<Value> {
        serde_json::from_slice(&self.node.client(&["status", "--json"]).stdout).ok()
    }

    fn state(&self) -> Option<(u64, String)> {
        let stats = &self.status()?["databases"][0];
        Some((stats["keys"].as_u64()?, stats["digest"].as_str()?.into()))
    }

    fn put(&self, key: &str) {
        stdout(&mut self.node.cli(&["put", key, "value", "--db", "demo"]));
    }

    fn import(&self, prefix: &str, count: usize, len: usize) {
        let entry = |n| (format!("{prefix}/{n:06}"), "v".repeat(len));
        self.node.import_entries((0..count).map(entry));
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.node.kill();
        drop(
            Command::new("ip")
                .args(["netns", "del", &self.space])
                .status(),
        );
    }
}

/// Two hosts and their link.
pub(crate) struct Net {
    pub(crate) hosts: [Host; 2],
    pub(crate) wire: Wire,
}

impl Net {
    pub(crate) fn build() -> Self {
        let hosts = ["10.77.0.1", "10.77.0.2"].map(Host::new);
        let wire = Wire::connect(hosts.each_ref().map(|host| host.space.as_str()));
        let this = Self { hosts, wire };
        for host in &this.hosts {
            let address = &host.address;
            host.shell(&format!(
                "ip addr add {address}/24 dev {DEVICE}; ip link set {DEVICE} up"
            ));
        }
        this
    }

    /// Builds the net and starts both daemons, each with the other as bootstrap peer.
    fn started() -> Self {
        let mut this = Self::build();
        let addresses = this.hosts.each_ref().map(|host| host.address.clone());
        this.hosts[0].start(&addresses[1]);
        this.hosts[1].start(&addresses[0]);
        this.hosts[0].put("/met");
        this.wait_equal("the first meeting", 1);
        this
    }

    fn wait_equal(&self, when: &str, keys: u64) {
        wait_for(&format!("equal copies: {when}"), || {
            match self.hosts.each_ref().map(Host::state) {
                [Some(a), Some(b)] if a == b && a.0 >= keys => Ok(()),
                states => Err(states),
            }
        });
    }

    /// Writes on both hosts and waits until they converge.
    fn exchange(&self, when: &str, keys: &mut u64) {
        for (side, host) in self.hosts.iter().enumerate() {
            host.put(&format!("/{}/{side}", when.replace(' ', "/")));
            *keys += 1;
        }
        self.wait_equal(when, *keys);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn replicas_converge_despite_loss_delay_and_reordering() {
    let mut net = Net::started();
    let mut keys = 1;
    let link = |loss, delay, jitter| Faults {
        loss,
        delay,
        jitter,
        cut: [false; 2],
    };
    for (when, faults) in [
        ("loss", link(10, 0, 0)),
        ("delay", link(0, 200, 0)),
        ("reordering", link(0, 5, 40)),
        ("all faults", link(5, 50, 50)),
    ] {
        net.wire.set(faults);
        net.hosts[0].import(&format!("/bulk/{}", when.replace(' ', "-")), 300, 1_000);
        keys += 300;
        net.exchange(when, &mut keys);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn replicas_converge_after_one_way_cuts_and_flapping() {
    let mut net = Net::started();
    let mut keys = 1;
    for cut in [[true, false], [false, true], [true, true]] {
        net.wire.set(Faults::cut(cut));
        for (side, host) in net.hosts.iter().enumerate() {
            host.put(&format!("/cut/{}{}/{side}", cut[0], cut[1]));
            keys += 1;
        }
        std::thread::sleep(Duration::from_secs(3));
        let states = net.hosts.each_ref().map(Host::state);
        assert_ne!(states[0], states[1], "the wire is not cut");
        net.wire.set(Faults::default());
        // No further write triggers the repair.
        net.wait_equal(&format!("after the cut {cut:?}"), keys);
    }
    for round in 0..10 {
        net.wire.set(Faults::cut([round % 2 == 0; 2]));
        net.hosts[round % 2].put(&format!("/flap/{round}"));
        keys += 1;
        std::thread::sleep(Duration::from_millis(700));
    }
    net.wire.set(Faults::default());
    net.wait_equal("after flapping", keys);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn restarted_node_replaces_its_half_open_connection() {
    let mut net = Net::started();
    let mut keys = 1;
    for round in 0..3 {
        // The other host never sees the connection close.
        net.wire.set(Faults::cut([true; 2]));
        net.hosts[1].node.kill();
        net.hosts[0].put(&format!("/restart/{round}"));
        keys += 1;
        net.wire.set(Faults::default());
        let bootstrap = net.hosts[0].address.clone();
        net.hosts[1].start(&bootstrap);
        net.exchange(&format!("restart {round}"), &mut keys);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn nodes_find_each_other_by_mdns() {
    let mut net = Net::build();
    for host in &mut net.hosts {
        host.run_with_key(&["--p2p-mdns", "true"]);
    }
    net.hosts[0].put("/found");
    net.wait_equal("without seeds", 1);
}
