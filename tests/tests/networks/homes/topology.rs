//! An internet of servers and home routers. None of its namespaces has a link to the host's network.

use std::cell::{Cell, RefCell};

use harness::{Process, command, wait_for};

use super::machine::Machine;
use crate::networks::{DEVICE, Faults, Host, Wire};

/// Routes between sites with 20 ms of delay in each direction.
///
/// Site `N` has the address `11.0.N.2`, because miniupnpd and libp2p refuse the ranges reserved for tests.
pub(super) struct Internet {
    core: Host,
    wires: RefCell<Vec<Wire>>,
}

impl Internet {
    pub(super) fn new() -> Self {
        let core = Host::new("");
        core.shell("sysctl -w net.ipv4.ip_forward=1; ip route add blackhole default");
        let wires = RefCell::default();
        Self { core, wires }
    }

    fn site(&self) -> Host {
        let mut wires = self.wires.borrow_mut();
        let n = wires.len() + 1;
        let host = Host::new(&format!("11.0.{n}.2"));
        let mut wire = Wire::connect([&self.core.space, &host.space]);
        wire.set(Faults {
            delay: 10,
            ..Faults::default()
        });
        wires.push(wire);
        self.core.shell(&format!(
            "ip link set {DEVICE} name site{n} up; ip addr add 11.0.{n}.1/24 dev site{n}"
        ));
        host.shell(&format!(
            "ip link set {DEVICE} up; ip addr add 11.0.{n}.2/24 dev {DEVICE}
            ip route add default via 11.0.{n}.1"
        ));
        host
    }

    /// A machine with a public address.
    pub(super) fn server(&self) -> Machine {
        Machine::new(self.site())
    }

    pub(super) fn home(&self) -> Home {
        let router = self.site();
        let site = self.wires.borrow().len();
        // The chains without a hook are those that miniupnpd fills.
        router.shell(&format!(
            "sysctl -w net.ipv4.ip_forward=1
            ip link add lan up address 02:00:00:00:00:{site:02x} type bridge mcast_snooping 0
            ip addr add 192.168.{site}.1/24 dev lan
            nft 'table inet filter {{
                chain miniupnpd {{ }}
                chain prerouting_miniupnpd {{ }}
                chain postrouting_miniupnpd {{ }}
                chain input {{ type filter hook input priority 0; iif {DEVICE} drop; }}
                chain forward {{ type filter hook forward priority 0; }}
                chain prerouting {{ type nat hook prerouting priority -100; jump prerouting_miniupnpd; }}
                chain postrouting {{ type nat hook postrouting priority 100; oif {DEVICE} masquerade; }}
            }}'"
        ));
        Home {
            router,
            site,
            last_lease: Cell::new(9),
        }
    }
}

impl Host {
    /// Runs a script in the node's directory and with a private `/run`, until the result is dropped. Its output goes to the file `log`.
    pub(super) fn background(&self, script: &str, log: &str) -> Process {
        let mut shell = command("ip");
        shell
            .args(["netns", "exec", &self.space])
            .args([
                "unshare",
                "--pid",
                "--mount-proc",
                "--kill-child",
                "sh",
                "-ec",
            ])
            .arg(format!("mount -t tmpfs tmpfs /run\n{script}"))
            .current_dir(self.node.dir.path());
        Process::logged(&mut shell, &self.node.path(log))
    }

    #[track_caller]
    pub(super) fn wait_listening(&self, port: u16) {
        wait_for("a server to listen", || {
            let sockets = self.shell_output(&format!("ss -Hlntu sport = {port}"));
            (!sockets.is_empty())
                .then_some(())
                .ok_or_else(|| self.node.log())
        });
    }
}

/// A LAN behind a router whose NAT preserves source ports and drops unsolicited packets.
pub(super) struct Home {
    pub(super) router: Host,
    site: usize,
    last_lease: Cell<u8>,
}

impl Home {
    pub(super) fn laptop(&self) -> Machine {
        let mut laptop = Machine::offline();
        self.attach(&mut laptop);
        laptop
    }

    /// Moves a machine's `eth0` to this LAN, with a new address.
    pub(super) fn attach(&self, machine: &mut Machine) {
        let port = &machine.host.space;
        let router = &self.router.space;
        machine.host.shell(&format!(
            "ip link del eth0 || true
            ip link add eth0 type veth peer name {port} netns {router}
            ip -n {router} link set {port} master lan up"
        ));
        self.renumber(machine);
    }

    pub(super) fn renumber(&self, machine: &mut Machine) {
        self.last_lease.set(self.last_lease.get() + 1);
        machine.host.address = format!("192.168.{}.{}", self.site, self.last_lease.get());
        machine.host.shell("ip -4 addr flush dev eth0");
        self.configure(machine);
    }

    /// Brings a machine's link up with its current address, as a DHCP client does.
    pub(super) fn configure(&self, machine: &Machine) {
        let address = &machine.host.address;
        let site = self.site;
        machine.host.shell(&format!(
            "ip link set eth0 up; ip addr add {address}/24 dev eth0 || true
            ip route replace default via 192.168.{site}.1"
        ));
    }

    /// Sets the router's end of a machine's link `up` or `down`. The machine keeps its address and routes.
    pub(super) fn set_carrier(&self, machine: &Machine, state: &str) {
        let port = &machine.host.space;
        self.router.shell(&format!("ip link set {port} {state}"));
    }

    pub(super) fn change_public_address(&self) {
        let site = self.site;
        self.router.shell(&format!(
            "ip -4 addr flush dev {DEVICE}; ip addr add 11.0.{site}.3/24 dev {DEVICE}
            ip route add default via 11.0.{site}.1"
        ));
        // The neighbour's ARP cache would keep established connections alive.
        self.router.shell(&format!(
            "nft 'table ip moved {{ chain old {{ type filter hook prerouting priority raw; ip daddr 11.0.{site}.2 drop; }}; }}'"
        ));
    }

    /// Puts a rule first in one of the router's chains.
    pub(super) fn rule(&self, chain: &str, rule: &str) {
        let script = format!("nft 'insert rule inet filter {chain} {rule}'");
        self.router.shell(&script);
    }

    /// Applies a rule to forwarded packets until [`Self::end_outage`].
    pub(super) fn begin_outage(&self, rule: &str) {
        self.router.shell(&format!(
            "nft 'table inet outage {{ chain forward {{ type filter hook forward priority 0; {rule}; }}; }}'"
        ));
    }

    pub(super) fn end_outage(&self) {
        self.router.shell("nft delete table inet outage");
    }

    pub(super) fn gateway(&self) -> String {
        format!("192.168.{}.1", self.site)
    }

    /// Defeats hole punching.
    pub(super) fn randomize_ports(&self) {
        let rule = format!("oif {DEVICE} masquerade fully-random");
        self.rule("postrouting", &rule);
    }

    /// In secure mode, a host can change only the mappings to its current address.
    pub(super) fn start_upnp(&self, is_secure: bool) -> Process {
        let secure = if is_secure { "yes" } else { "no" };
        let node = &self.router.node;
        let settings = format!(
            "ext_ifname={DEVICE}\nlistening_ip=lan\nhttp_port=5000\nsecure_mode={secure}\nipv6_disable=yes\n\
            minissdpdsocket=none.sock\nuuid=00000000-0000-4000-8000-000000000001\n"
        );
        std::fs::write(node.path("upnp.conf"), settings).unwrap();
        let mut daemon = command("ip");
        daemon
            .args(["netns", "exec", &self.router.space])
            .args(["miniupnpd", "-d", "-f", "upnp.conf", "-P", "upnp.pid"])
            .current_dir(node.dir.path());
        let mut process = Process::logged(&mut daemon, &node.path("log"));
        let url = format!("http://192.168.{}.1:5000/rootDesc.xml", self.site);
        wait_for("miniupnpd to respond", || {
            assert_eq!(process.exit_status(), None, "miniupnpd has exited");
            self.router.get(&url)
        });
        process
    }
}
