//! Peers in several homes, with or without a subscriber that all can reach.

use std::time::{Duration, Instant};

use super::machine::{Machine, assert_says, exchange, idle, poll};
use super::topology::{Home, Internet};
use crate::networks::DEVICE;

/// Two laptops in two homes that have subscribed to a server's database.
struct TwoHomes {
    laptops: [Machine; 2],
    server: Machine,
    homes: [Home; 2],
    _net: Internet,
}

impl TwoHomes {
    fn new(configure: impl Fn(&Home)) -> Self {
        let net = Internet::new();
        let server = net.server().running("peer");
        let homes = [net.home(), net.home()];
        homes.iter().for_each(configure);
        let laptops = homes.each_ref().map(|home| home.laptop().running("peer"));
        server.share_with(&laptops.each_ref());
        Self {
            laptops,
            server,
            homes,
            _net: net,
        }
    }

    fn wait_direct(&self) {
        let [a, b] = &self.laptops;
        a.wait_path(b, &self.homes[1].router.address);
        b.wait_path(a, &self.homes[0].router.address);
    }

    fn assert_syncs_without_the_server(mut self) {
        self.wait_direct();
        // Lets the laptops close their relayed connection themselves.
        idle(10);
        self.server.stop();
        // The smaller id opens the sync stream, and a write of its own would replace a dead one.
        self.laptops.sort_by_key(|laptop| laptop.id.clone());
        let [smaller, larger] = &self.laptops;
        exchange(larger, smaller);
        larger.confirm(2);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn sync_continues_in_both_directions_after_hole_punching() {
    // Either laptop may close the relayed connection first.
    for _ in 0..3 {
        TwoHomes::new(|_| ()).assert_syncs_without_the_server();
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn hole_punching_works_without_udp() {
    TwoHomes::new(|home| home.rule("forward", "meta l4proto udp drop"))
        .assert_syncs_without_the_server();
}

#[test]
#[ignore = "needs root for network namespaces"]
fn hole_punching_is_retried() {
    let other_homes = "ip daddr { 11.0.2.2, 11.0.3.2 } drop";
    let group = TwoHomes::new(|home| home.begin_outage(other_homes));
    let [a, b] = &group.laptops;
    a.wait_path(b, "relayed");
    // Longer than libp2p's three attempts.
    idle(45);
    group.homes.iter().for_each(Home::end_outage);
    group.wait_direct();
    exchange(a, b);
    for laptop in [a, b] {
        for peer in laptop.json("status").unwrap()["peers"].as_array().unwrap() {
            assert!(
                !peer["addresses"][0].to_string().contains("circuit"),
                "{peer}"
            );
        }
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn ticket_works_over_a_mesh_vpn() {
    let net = Internet::new();
    let homes = [net.home(), net.home()];
    let [a, b] = homes.each_ref().map(Home::laptop);
    a.host.shell(&format!(
        "ip link add vpn0 type veth peer name vpn0 netns {}",
        b.host.space
    ));
    let [a, b] = [(a, 1), (b, 2)].map(|(laptop, n)| {
        let script = format!("ip link set vpn0 up; ip addr add 100.101.0.{n}/10 dev vpn0");
        laptop.host.shell(&script);
        laptop.block("udp dport 5353");
        laptop.running("peer")
    });
    let ticket = a.share_with(&[&b]);
    assert_says(&ticket.err, "mesh VPN at 100.101.0.1");
    assert!(!ticket.err.contains("relay"), "{}", ticket.err);
    exchange(&a, &b);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn peers_stay_relayed_behind_nats_with_random_ports() {
    let group = TwoHomes::new(Home::randomize_ports);
    let [a, b] = &group.laptops;
    exchange(a, b);
    a.confirm(3);
    a.wait_path(b, "relayed");
    b.wait_path(a, "relayed");
    a.wait_path(&group.server, &group.server.host.address);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn idle_connections_outlive_nat_timeouts_of_30_seconds() {
    let group = TwoHomes::new(|home| {
        home.router.shell(
            "for name in udp_timeout udp_timeout_stream tcp_timeout_established; do
                sysctl -w net.netfilter.nf_conntrack_$name=30
            done",
        );
    });
    let [a, b] = &group.laptops;
    a.confirm(3);
    idle(80);
    exchange(&group.server, a);
    b.confirm(3);
    for laptop in [a, b] {
        for peer in laptop.json("peers").unwrap()["peers"].as_array().unwrap() {
            assert!(peer["connected_seconds"].as_u64() > Some(60), "{peer}");
        }
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn owner_behind_nat_admits_a_server_and_then_others_through_it() {
    let net = Internet::new();
    let homes = [net.home(), net.home()];
    homes.iter().for_each(Home::randomize_ports);
    let [mut owner, laptop] = homes.each_ref().map(|home| home.laptop().running("peer"));
    let mut server = net.server().running("peer");

    // An ordinary ticket fails, and the error has the command that works.
    let ordinary = owner.run("share notes");
    let early = owner.write();
    let error = server.exits(3, &format!("subscribe {ordinary}")).err;
    assert_says(&error, "cannot reach the ticket's issuer");
    let mut commands = error.split('`').filter_map(|it| it.strip_prefix("kvdb "));
    let advised = commands.find(|it| it.starts_with("share")).unwrap();
    let ticket = owner.run(&advised.replace("PUBLIC_IP", &server.host.address));
    server.subscribe(&ticket);
    assert!(server.has(&early));
    exchange(&owner, &server);
    assert_says(&server.exits(2, "share notes").err, &owner.id);

    poll("a ticket with the server as its relay", || {
        owner.share_with(&[]).err.contains("from any network")
    });
    owner.share_with(&[&laptop]);
    exchange(&owner, &laptop);
    owner.stop();
    exchange(&laptop, &server);
    server.stop();
    owner.start("peer");
    server.start("peer");
    exchange(&server, &owner);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn server_gets_the_data_whichever_side_runs_first() {
    let net = Internet::new();
    let home = net.home();
    let mut owner = home.laptop().running("peer");
    let [mut late, early] = [(); 2].map(|()| net.server().running("peer"));
    let admit = |owner: &Machine, database: &str, server: &Machine| {
        owner.run(&format!(
            "share {database} --peer {}",
            server.public_address()
        ))
    };
    late.stop();
    let ticket = admit(&owner, "photos", &late);
    owner.run("put /cat x --db photos");
    idle(10);
    late.start("peer");
    late.subscribe(&ticket);
    assert_eq!(late.run("get /cat --db photos"), "x");

    let ticket = admit(&owner, "notes", &early);
    let key = owner.write();
    owner.stop();
    let error = early
        .exits(3, &format!("subscribe --timeout 2s {ticket}"))
        .err;
    assert_says(&error, "the node keeps trying");
    owner.start("peer");
    early.receives(&key);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn unreachable_ticket_fails_in_time_and_names_the_causes() {
    let net = Internet::new();
    let homes = [net.home(), net.home()];
    let subscriber = homes[0].laptop().running("peer");
    let fail = |issuer: Machine, reach| {
        let issuer = issuer.running("peer");
        let ticket = issuer.share_with(&[]);
        let start = Instant::now();
        let failure = subscriber.exits(3, &format!("subscribe --timeout 3s {}", ticket.out));
        // The margin is for starting the process.
        assert!(start.elapsed() < Duration::from_secs(6), "{}", failure.err);
        assert!(!failure.err.contains("another node"), "{}", failure.err);
        assert_says(&ticket.err, reach);
        failure.err
    };
    let firewalled = net.server();
    firewalled.block("ct state new");
    for error in [
        fail(homes[1].laptop(), "only on this network"),
        fail(firewalled, "from any network"),
    ] {
        for advice in ["NAT", "firewall", "kvdb relay"] {
            assert_says(&error, advice);
        }
    }
    fail(Machine::offline(), "only on this machine");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn advertised_port_forward_makes_a_laptop_reachable() {
    let net = Internet::new();
    let homes = [net.home(), net.home()];
    let public = &homes[0].router.address;
    let line = format!("peer --p2p-advertise /ip4/{public}/tcp/7071");
    let a = homes[0].laptop().running(&line);
    let forward = format!("iif {DEVICE} tcp dport 7071 dnat ip to {}", a.host.address);
    homes[0].rule("prerouting", &forward);
    let b = homes[1].laptop().running("peer");
    let ticket = a.share_with(&[&b]);
    exchange(&a, &b);
    assert_says(&ticket.err, "from any network");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn upnp_makes_a_laptop_reachable_in_each_home_that_it_visits() {
    let net = Internet::new();
    let homes = [net.home(), net.home()];
    let other = net.home();
    let _daemons = homes.each_ref().map(|home| home.start_upnp(true));
    let mut a = homes[0].laptop().running("peer --upnp");
    let share = |a: &Machine, home: &Home| {
        poll("a port mapping", || {
            let rules = home.router.shell_output("nft list ruleset");
            rules.contains(&a.host.address)
        });
        let b = other.laptop().running("peer");
        assert_says(&a.share_with(&[&b]).err, "from any network");
        exchange(a, &b);
    };
    share(&a, &homes[0]);
    homes[1].attach(&mut a);
    share(&a, &homes[1]);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn upnp_follows_a_new_lan_address_or_reports_why_not() {
    for is_secure in [false, true] {
        let net = Internet::new();
        let home = net.home();
        let other = net.home();
        let _daemon = home.start_upnp(is_secure);
        let mut a = home.laptop().running("peer --upnp");
        let b = other.laptop().running("peer --upnp");
        a.share_with(&[&b]);
        home.renumber(&mut a);
        b.wait_condition("no router responds");
        if is_secure {
            a.wait_condition("previous address");
        } else {
            a.confirm(2);
        }
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn each_group_of_a_laptop_has_its_public_subscriber_as_relay() {
    let net = Internet::new();
    let home = net.home();
    let a = home.laptop().running("peer");
    let servers = [(); 3].map(|()| net.server().running("peer"));
    for (n, server) in servers.iter().enumerate() {
        let address = server.public_address();
        server.subscribe(&a.run(&format!("share notes{n} --read-only --peer {address}")));
    }
    for (n, server) in servers.iter().enumerate() {
        poll("a ticket with the group's relay", || {
            a.exits(0, &format!("share notes{n}"))
                .err
                .contains(&server.host.address)
        });
    }
}
