//! Peers on one network.

use serde_json::Value;

use super::machine::{API, Machine, assert_says, exchange, idle, poll};
use super::topology::Internet;

const MDNS: &str = "udp dport 5353";

#[test]
#[ignore = "needs root for network namespaces"]
fn ticket_has_the_lan_address_despite_many_bridges() {
    let net = Internet::new();
    let home = net.home();
    let mut a = Machine::offline();
    a.host.shell(
        "for n in $(seq 17 29); do ip link add br$n up type bridge; ip addr add 172.$n.0.1/16 dev br$n; done",
    );
    a.start("peer");
    home.attach(&mut a);
    // These bridges have unusual names, so only the default route tells them from the LAN. The node may notice it after the address.
    poll("the LAN address to rank first", || {
        let printed = a.exits(0, "share other");
        printed.err.contains(&format!("at {}", a.host.address))
    });
    // Leaves the ticket as the only source of addresses.
    a.block(MDNS);
    let mut b = home.laptop();
    b.block(MDNS);
    b.start("peer");
    let ticket = a.share_with(&[&b]);
    exchange(&a, &b);
    assert_says(&ticket.err, "only on this network");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn peers_share_over_ipv6_alone() {
    let net = Internet::new();
    let home = net.home();
    let [a, b] = [1, 2].map(|n| {
        let laptop = home.laptop();
        laptop.host.shell(&format!(
            "ip -4 addr flush dev eth0; ip addr add fd00::{n}/64 dev eth0 nodad"
        ));
        laptop.block(MDNS);
        laptop.running("peer")
    });
    a.share_with(&[&b]);
    exchange(&a, &b);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn strangers_on_one_lan_stay_healthy_and_share_nothing() {
    let net = Internet::new();
    let home = net.home();
    let [a, b] = [(); 2].map(|()| home.laptop().running("peer --p2p-mdns true"));
    a.run("put /private value");
    // Longer than the grace period of `isolated`.
    idle(40);
    b.exits(1, "get /private");
    for laptop in [a, b] {
        assert!(!laptop.host.node.log().contains("raised"));
        laptop.wait_healthy();
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn tickets_work_in_parallel() {
    let net = Internet::new();
    let home = net.home();
    let issuer = home.laptop().running("peer");
    let requests = [1, 2, 3, 4, 5, 6].map(|n| {
        let ticket = issuer.run(&format!("share notes{n} --uses 10"));
        format!(
            r#"--fail-with-body --noproxy '*' --json '{{"ticket_or_name":"{ticket}"}}' {API}/subscriptions"#
        )
    });
    // CLI processes would start too far apart to race.
    let requests = requests.join(" --next ");
    let script =
        format!("curl --no-progress-meter --parallel --parallel-immediate --fail-early {requests}");
    for _ in 0..10 {
        home.laptop().running("peer").host.shell(&script);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn peers_that_start_together_keep_one_connection_per_pair() {
    let net = Internet::new();
    let home = net.home();
    let mut peers = [(); 4].map(|()| home.laptop().running("peer"));
    peers[0].share_with(&[&peers[1], &peers[2], &peers[3]]);
    peers[3].confirm(4);
    peers.iter_mut().for_each(Machine::stop);
    for peer in &mut peers {
        peer.spawn("peer");
    }
    peers.iter_mut().for_each(Machine::wait_started);
    peers[0].confirm(4);
    idle(15);
    // A node logs each connection that it loses, and the number that are left.
    let mut peers = Vec::from(peers);
    while let Some(mut leaving) = peers.pop() {
        let seen: Vec<_> = peers
            .iter()
            .map(|peer| peer.host.node.log().len())
            .collect();
        leaving.stop();
        for (peer, seen) in peers.iter().zip(seen) {
            let closed = format!("connection closed peer={}", leaving.id);
            let first = poll(&closed, || {
                let log = peer.host.node.log();
                let line = log[seen..].lines().find(|line| line.contains(&closed));
                line.map(String::from)
            });
            assert_says(&first, "left=0");
        }
    }
}

/// Counts the UDP multicast and broadcast that leaves each interface, and SSDP separately.
fn count_multicast(machine: &Machine) {
    machine.host.shell(
        "nft 'table inet count { chain output { type filter hook output priority 0; }; }'
        for dev in eth0 eth1; do
            nft add counter inet count $dev; nft add counter inet count $dev-ssdp
            rule=\"nft add rule inet count output oif $dev meta l4proto udp\"
            $rule udp dport 1900 counter name $dev-ssdp accept
            $rule fib daddr type '{ multicast, broadcast }' counter name $dev accept
            $rule udp dport 5353 counter name $dev
        done",
    );
}

fn packets(machine: &Machine, counter: &str) -> u64 {
    let script = format!("nft -j list counter inet count {counter}");
    let list: Value = serde_json::from_str(&machine.host.shell_output(&script)).unwrap();
    list["nftables"][1]["counter"]["packets"].as_u64().unwrap()
}

#[test]
#[ignore = "needs root for network namespaces"]
fn multicast_uses_only_the_interfaces_that_a_node_listens_on() {
    let net = Internet::new();
    let home = net.home();
    // The default route leads through `eth0`, where the other nodes' queries arrive too.
    let [default, upnp, loopback, second] = [
        "peer",
        "peer --upnp",
        "peer --upnp --p2p-listen /ip4/127.0.0.1/tcp/7071,/ip6/::1/tcp/7071",
        "peer --upnp --p2p-listen /ip4/10.9.0.2/tcp/7071",
    ]
    .map(|line| {
        let laptop = home.laptop();
        laptop.host.shell(
            "ip link add eth1 up type veth peer name far; ip link set far up; ip addr add 10.9.0.2/24 dev eth1",
        );
        count_multicast(&laptop);
        let laptop = laptop.running(line);
        laptop.run("share notes");
        laptop
    });
    // A group with a missing subscriber has a reason to search.
    default.share_with(&[&home.laptop().running("peer")]);
    poll("mDNS by default", || packets(&default, "eth0") > 0);
    poll("SSDP with --upnp", || packets(&upnp, "eth0-ssdp") > 0);
    idle(15);
    for counter in ["eth0", "eth0-ssdp", "eth1", "eth1-ssdp"] {
        assert_eq!(packets(&loopback, counter), 0, "{counter}");
    }
    for counter in ["eth0", "eth0-ssdp"] {
        assert_eq!(packets(&second, counter), 0, "{counter}");
    }
    assert_eq!(packets(&default, "eth0-ssdp"), 0);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn ticket_works_after_its_issuer_has_a_new_address() {
    let net = Internet::new();
    let home = net.home();
    let [mut a, early] = [(); 2].map(|()| home.laptop().running("peer"));
    let ticket = a.exits(0, "share notes --uses 2");
    home.renumber(&mut a);
    idle(5);
    early.subscribe(&ticket.out);
    home.laptop().running("peer").subscribe(&ticket.out);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn peer_that_expects_nobody_is_silent_unless_mdns_is_set() {
    let net = Internet::new();
    let home = net.home();
    let allowed = home.laptop().running("peer");
    let with_list = format!("peer --p2p-allow {}", allowed.id);
    let [idle_peer, explicit, listing] = ["peer", "peer --p2p-mdns true", &with_list].map(|line| {
        let laptop = home.laptop();
        laptop.host.shell("ip link add eth1 type bridge");
        count_multicast(&laptop);
        laptop.running(line)
    });
    for laptop in [&explicit, &listing] {
        poll("announcements and queries", || packets(laptop, "eth0") > 4);
    }
    assert_eq!(packets(&idle_peer, "eth0"), 0);

    let ticket = allowed.run("share notes");
    drop(allowed);
    idle_peer.exits(3, &format!("subscribe --timeout 2s {ticket}"));
    poll("a search", || packets(&idle_peer, "eth0") > 0);
    // The node tries for 15 s, and the search ends 10 s later. Otherwise, its next query would come after 63 s.
    idle(35);
    let searched = packets(&idle_peer, "eth0");
    idle(35);
    assert_eq!(packets(&idle_peer, "eth0"), searched);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn error_names_the_port_that_the_issuers_firewall_blocks() {
    let net = Internet::new();
    let home = net.home();
    let a = home.laptop();
    a.block("meta l4proto { tcp, udp } th dport 7171");
    let a = a.running("peer --p2p-listen /ip4/0.0.0.0/tcp/7171,/ip4/0.0.0.0/udp/7171/quic-v1");
    let ticket = a.run("share notes");
    let b = home.laptop().running("peer");
    let failure = b.exits(3, &format!("subscribe --timeout 3s {ticket}"));
    assert_says(&failure.err, "TCP port 7171 open in its firewall");
    a.host.shell("nft delete table inet firewall");
    b.subscribe(&ticket);
}
