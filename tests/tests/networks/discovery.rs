//! Discovery across network namespaces: NAT, DNS, IPv6 and changing addresses.

use harness::wait_for;

use super::Host;

const SEED: &str = "/ip4/10.78.0.1/tcp/7071";

impl Host {
    fn wait_peers(&self, count: usize) {
        wait_for("the expected peers", || {
            let peers = self.kvdb(&["peers", "--json"]).unwrap();
            peers.matches("\"peer_id\"").count() == count
        });
    }

    fn wait_keys(&self, keys: u64) {
        wait_for("the keys to replicate", || {
            self.state().is_some_and(|state| state.0 == keys)
        });
    }

    /// Gives `other` an interface `eth0` whose far end is `name` on this host.
    pub(crate) fn cable(&self, name: &str, other: &Self, address: &str) {
        let space = &other.space;
        self.shell(&format!(
            "ip link add name {name} type veth peer name eth0 netns {space}; ip link set {name} up"
        ));
        other.shell(&format!(
            "ip addr add {address}/24 dev eth0; ip link set eth0 up"
        ));
    }

    /// Turns this host into a NAT router with a firewall, and returns a host behind it. All such hosts have the same address.
    fn nat(&self, flags: &str) -> Self {
        let mut host = Self::new("192.168.1.2");
        self.cable("lan0", &host, &host.address);
        self.shell(&format!(
            "ip addr add 192.168.1.1/24 dev lan0
            echo 1 > /proc/sys/net/ipv4/ip_forward
            nft 'add table ip t
                add chain ip t out {{ type nat hook postrouting priority 100; }}
                add rule ip t out oifname eth0 masquerade {flags}
                add chain ip t self {{ type filter hook input priority 0; policy drop; }}'"
        ));
        host.shell("ip route add default via 192.168.1.1");
        host.node.set(
            "KVDB_P2P_LISTEN",
            "/ip4/0.0.0.0/tcp/7071,/ip4/0.0.0.0/udp/7071/quic-v1",
        );
        host
    }
}

/// A switch and three hosts, 10.78.0.1 to 10.78.0.3.
pub(super) fn lan() -> (Host, [Host; 3]) {
    let switch = Host::new("");
    switch.shell("ip link add name br0 type bridge; ip link set br0 up");
    let hosts = [1, 2, 3].map(|n| {
        let host = Host::new(&format!("10.78.0.{n}"));
        switch.cable(&format!("port{n}"), &host, &host.address);
        switch.shell(&format!("ip link set port{n} master br0"));
        host
    });
    (switch, hosts)
}

#[test]
#[ignore = "needs root for network namespaces, and nft"]
fn nodes_behind_symmetric_nat_replicate_megabytes_over_one_circuit() {
    let (_switch, [mut relay, routers @ ..]) = lan();
    relay.run_with_key(&[]);
    // The relay cannot pass on the blocks as a replica.
    relay.kvdb(&["database", "drop", "demo", "--yes"]).unwrap();
    let mut hosts = routers.each_ref().map(|router| router.nat("fully-random"));
    for host in &mut hosts {
        host.run_with_key(&["--p2p-bootstrap", SEED]);
    }
    hosts[1].put("/first");
    hosts[0].wait_keys(1);
    hosts[0].import("/bulk", 40, 100_000);
    hosts[1].wait_keys(41);
    // Both nodes may have dialled at once.
    let log = hosts[1].node.log();
    let circuits = log.matches("connected through a relay").count();
    assert!((1..=2).contains(&circuits), "{log}");
}

#[test]
#[ignore = "needs root for network namespaces, and nft"]
fn members_behind_nat_punch_a_hole_and_confirm_writes_without_the_relay() {
    let (_switch, [relay, routers @ ..]) = lan();
    let mut hosts = [relay, routers[0].nat(""), routers[1].nat("")];
    let members = hosts.each_ref().map(|host| host.node.init());
    for host in &mut hosts {
        host.run(&[
            "--p2p-bootstrap",
            SEED,
            "--fleet-members",
            &members.join(","),
        ]);
    }
    let [relay, a, b] = &mut hosts;
    let confirm = |durability| {
        let put = ["put", "/k", "v", "--require", durability];
        wait_for("a confirmed write", || a.kvdb(&put).is_some());
    };
    confirm("3");
    wait_for("a direct connection", || {
        (a.node.log() + &b.node.log()).contains("with a direct one")
    });
    relay.node.kill();
    confirm("2");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn dns_seed_leads_to_every_record_without_a_name_server() {
    let (_switch, [mut a, mut b, mut c]) = lan();
    b.run_with_key(&[]);
    c.run_with_key(&[]);
    let hosts = a.node.path("hosts");
    std::fs::write(a.node.path("resolv.conf"), "").unwrap();
    std::fs::write(&hosts, "").unwrap();
    a.run_with_key(&["--p2p-bootstrap", "/dns4/seed.test/tcp/7071"]);
    wait_for("a DNS error", || {
        a.node.log().contains("cannot resolve the host name")
    });
    let records = [&a, &b, &c].map(|host| format!("{} seed.test\n", host.address));
    std::fs::write(&hosts, records.concat()).unwrap();
    a.wait_peers(2);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn ipv6_nodes_discover_each_other_over_tcp_and_quic() {
    let (_switch, mut hosts) = lan();
    let ids = hosts.each_ref().map(|host| host.node.init());
    for (n, host) in (1..).zip(&mut hosts) {
        host.shell(&format!(
            "ip -4 addr flush dev eth0; ip addr add fd78::{n}/64 dev eth0 nodad"
        ));
        host.node.set(
            "KVDB_P2P_LISTEN",
            match n {
                1 => "/ip4/0.0.0.0/tcp/7071,/ip6/::/tcp/7071",
                _ => "/ip6/::/udp/7071/quic-v1",
            },
        );
        host.run(&[
            "--p2p-bootstrap",
            "/ip6/fd78::1/tcp/7071",
            "--p2p-relay",
            "false",
            "--p2p-allow",
            &ids.join(","),
        ]);
    }
    hosts[2].wait_peers(2);
    hosts[0].node.kill();
    hosts[1].put("/over/quic");
    hosts[2].wait_keys(1);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn running_node_that_changes_its_ip_address_reconnects() {
    let (_switch, [mut a, mut b, _]) = lan();
    a.run_with_key(&[]);
    b.run_with_key(&["--p2p-bootstrap", SEED]);
    b.put("/before");
    a.wait_keys(1);
    let saved = a.node.path("data/peers");
    wait_for("saved peers", || saved.exists());
    a.shell("ip -4 addr flush dev eth0; ip addr add 10.78.0.9/24 dev eth0");
    b.put("/after");
    a.wait_keys(2);
}

#[test]
#[ignore = "needs root"]
fn offline_replicas_of_a_site_find_each_others_new_addresses() {
    let mut net = super::Net::build();
    let mut office = harness::Node::new(harness::program());
    office.launcher.clone_from(&net.hosts[0].node.launcher);
    office.set("KVDB_P2P_LISTEN", "/ip4/10.77.0.1/tcp/7000");
    office.spawn_command(&mut office.server(&["up"]));
    let start = |host: &mut super::Host| {
        host.node.spawn_command(&mut host.node.server(&["up"]));
        wait_for("the replica", || host.status());
    };
    for host in &mut net.hosts {
        let token = wait_for("an invitation", || {
            let output = office.client(&["invite", "--replica", "default", "--site", "shop"]);
            String::from_utf8(output.stdout)
                .ok()
                .filter(|it| !it.is_empty())
        });
        host.node.set("KVDB_FLEET_JOIN", token.trim());
        start(host);
    }
    for host in &net.hosts {
        wait_for("the other till", || {
            host.kvdb(&["peers"])
                .is_some_and(|output| output.matches("synced=1/1").count() == 2)
        });
    }
    office.kill();
    net.hosts.iter_mut().for_each(|it| it.node.kill());
    for host in &mut net.hosts {
        host.node
            .set("KVDB_P2P_LISTEN", "/ip4/0.0.0.0/tcp/7072")
            .set("KVDB_P2P_MDNS", "true");
        start(host);
    }
    net.hosts[0]
        .kvdb(&["put", "/sale", "v", "--db", "default"])
        .unwrap();
    wait_for("the sale", || {
        net.hosts[1].kvdb(&["get", "/sale", "--db", "default"])
    });
}
