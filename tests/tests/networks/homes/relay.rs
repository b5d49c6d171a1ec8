//! `kvdb relay` between homes in which hole punching fails.

use harness::Clock;

use super::machine::{Machine, assert_recovers, assert_says, exchange, idle, poll, time_exchange};
use super::topology::{Home, Internet};

fn strict_homes<const N: usize>(net: &Internet) -> [Home; N] {
    let homes = [(); N].map(|()| net.home());
    homes.iter().for_each(Home::randomize_ports);
    homes
}

#[test]
#[ignore = "needs root for network namespaces"]
fn ticket_carries_the_relay_across_moves_and_restarts() {
    let net = Internet::new();
    let homes = strict_homes::<3>(&net);
    let mut relay = net.server();
    let address = relay.start_relay();
    let with_relay = format!("peer --relay {address}");
    let mut a = homes[0].laptop().running(&with_relay);
    let mut b = homes[1].laptop().running("peer");
    assert_says(&a.share_with(&[&b]).err, "from any network");
    exchange(&a, &b);
    b.wait_path(&a, "relayed");
    b.stop();
    b.start("peer");
    exchange(&a, &b);
    relay.stop();
    assert_eq!(relay.start_relay(), address);
    time_exchange("a restart of the relay", &a, &b);
    homes[2].attach(&mut b);
    assert_recovers("a relayed subscriber's move", &b, &a);
    homes[1].attach(&mut a);
    assert_recovers("a relayed issuer's move", &a, &b);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn new_group_keeps_the_relay_of_the_old_one() {
    let net = Internet::new();
    let homes = strict_homes::<3>(&net);
    let mut relay = net.server();
    let with_relay = format!("peer --relay {}", relay.start_relay());
    let mut lost = homes[0].laptop().running(&with_relay);
    let [mut a, b] = [1, 2].map(|n| homes[n].laptop().running("peer"));
    lost.share_with(&[&a, &b]);
    lost.stop();
    let ticket = a.run("share notes --new-group");
    a.stop();
    a.start("peer");
    b.run(&format!("subscribe {ticket} --leave-group --timeout 2m"));
    exchange(&a, &b);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn relay_and_strangers_get_no_data() {
    let net = Internet::new();
    let homes = strict_homes::<3>(&net);
    let mut relay = net.server();
    let address = relay.start_relay();
    let with_relay = format!("peer --relay {address}");
    let [a, b] = [0, 1].map(|n| homes[n].laptop().running(&with_relay));
    // This node admits the other two, and has a database `default` too.
    let statuses = [&a, &b].map(|machine| machine.json("status").unwrap());
    let ids = statuses
        .each_ref()
        .map(|status| status["peer_id"].as_str().unwrap());
    let ids = ids.join(",");
    let seed = format!("/ip4/{}/tcp/7071", relay.host.address);
    let command = format!("run --data-dir data --p2p-bootstrap {seed} --p2p-allow {ids}");
    let stranger = homes[2].laptop().running(&command);
    a.share_with(&[&b]);
    a.run("put /private confidential");
    a.run("put /shared confidential --db notes --require 2 --deadline 1m");
    stranger.run("put /foreign value");
    idle(15);
    a.exits(1, "get /foreign");
    b.exits(1, "get /private");
    a.exits(4, "put /private confidential --require 2 --deadline 2s");
    for (machine, has_data) in [(&b, true), (&relay, false), (&stranger, false)] {
        let home = machine.host.node.dir.path().display();
        let search = format!("grep -rl confidential {home} || true");
        let files = machine.host.shell_output(&search);
        assert_eq!(!files.is_empty(), has_data, "{files}");
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn relay_refuses_an_address_with_a_wrong_secret() {
    let net = Internet::new();
    let homes = strict_homes::<2>(&net);
    let mut relay = net.server();
    let mut address = relay.start_relay();
    let foreign = net.server().start_relay();
    let (_, secret) = foreign.rsplit_once('/').unwrap();
    address.replace_range(address.rfind('/').unwrap() + 1.., secret);
    let with_relay = format!("peer --relay {address}");
    let [a, b] = [0, 1].map(|n| homes[n].laptop().running(&with_relay));
    let ticket = a.share_with(&[]);
    b.exits(3, &format!("subscribe --timeout 10s {}", ticket.out));
    assert_says(&ticket.err, "only on this network");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn group_keeps_a_failing_relay_until_another_replaces_it() {
    let net = Internet::new();
    let homes = strict_homes::<2>(&net);
    let mut relay = net.server();
    let mut successor = net.server();
    let with_relay = format!("peer --relay {}", relay.start_relay());
    let mut a = homes[0].laptop().running(&with_relay);
    // Only without an owner can the others remove the node that has brought the relay.
    a.stop();
    crate::ownerless::found_in(&a.host.node.path(".local/share/kvdb"), "notes");
    a.start(&with_relay);
    let [mut b, mut c] = [(); 2].map(|()| homes[1].laptop().running("peer"));
    a.share_with(&[&b, &c]);
    b.confirm(3);
    a.stop();
    b.run(&format!("subscribers notes --remove {}", a.id));
    relay.stop();
    idle(20);
    c.wait_condition("cannot use the relay");
    relay.start_relay();
    homes[0].attach(&mut c);
    exchange(&b, &c);
    relay.stop();
    homes[1].attach(&mut c);
    c.wait_condition("cannot use the relay");
    b.stop();
    b.start(&format!("peer --relay {}", successor.start_relay()));
    c.wait_healthy();
}

#[test]
#[ignore = "needs root for network namespaces"]
fn unusable_hosts_and_an_empty_relay_address_are_refused() {
    let machine = Machine::offline();
    for host in ["999.1.1.1", "0.0.0.0", "::", "example.com:7071"] {
        assert_says(
            &machine.exits(2, &format!("relay --host {host}")).err,
            "--host",
        );
    }
    assert_says(&machine.exits(2, "peer --relay=").err, "whole line");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn relay_with_a_new_identity_keeps_its_idle_connections() {
    let net = Internet::new();
    let homes = strict_homes::<2>(&net);
    let mut relay = net.server();
    let mut a = homes[0]
        .laptop()
        .running(&format!("peer --relay {}", relay.start_relay()));
    let [b, mut absent] = [(); 2].map(|()| homes[1].laptop().running("peer"));
    a.share_with(&[&b, &absent]);
    a.confirm(3);
    [&mut absent, &mut a, &mut relay]
        .into_iter()
        .for_each(Machine::stop);
    let home = relay.host.node.dir.path().display();
    relay
        .host
        .shell(&format!("find {home} -name identity.key -delete"));
    a.start(&format!("peer --relay {}", relay.start_relay()));
    a.share_with(&[&b]);
    exchange(&a, &b);
    let logins = || relay.host.node.log().matches("relaying for").count();
    let before = logins();
    // Covers two idle pings and their timeout.
    idle(120);
    assert!(before > 0 && logins() == before);
    assert!(!b.exits(0, "status").err.contains("cannot use the relay"));
}

#[test]
#[ignore = "needs root for network namespaces"]
fn relay_starts_while_connections_arrive() {
    let net = Internet::new();
    let mut relay = net.server();
    let dials = "exec bash -c 'while :; do : 2>/dev/null </dev/tcp/127.0.0.1/7071; done'";
    let _dials = relay.host.background(dials, "dials.log");
    for _ in 0..20 {
        relay.start_relay();
        relay.stop();
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn relay_waits_for_a_network() {
    let net = Internet::new();
    let mut relay = Machine::offline();
    relay.spawn("relay");
    relay.host.node.wait_log("waiting for a network address");
    relay.stop();
    relay.spawn("relay");
    let home = net.home();
    home.attach(&mut relay);
    let address = format!("/ip4/{}/tcp/7071/p2p/", relay.host.address);
    poll("the address", || relay.host.node.log().contains(&address));
}

#[test]
#[ignore = "needs root for network namespaces"]
fn relay_works_with_a_wrong_clock() {
    let net = Internet::new();
    let homes = strict_homes::<2>(&net);
    let mut relay = net.server();
    Clock::of(&mut relay.host.node).set_ahead(-2 * 3_600_000);
    for name in ["LD_PRELOAD", "FAULTY_CLOCK_CONTROL"] {
        relay.env.insert(name, relay.host.node.env[name].clone());
    }
    let with_relay = format!("peer --relay {}", relay.start_relay());
    let [a, b] = [0, 1].map(|n| homes[n].laptop().running(&with_relay));
    a.share_with(&[&b]);
    exchange(&a, &b);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn relay_names_its_address_for_a_peer_without_ipv4() {
    let net = Internet::new();
    let [home] = strict_homes(&net);
    let mut relay = net.server();
    let b = Machine::offline();
    relay.host.shell(&format!(
        "ip link add eth0 up type veth peer name eth0 netns {}; ip addr add 2001:db8::1/64 dev eth0 nodad",
        b.host.space
    ));
    b.host
        .shell("ip link set eth0 up; ip addr add 2001:db8::2/64 dev eth0 nodad");
    let ipv4 = relay.start_relay();
    assert!(ipv4.starts_with("/ip4/"), "{ipv4}");
    let ipv6 = poll("the IPv6 address", || {
        let log = relay.host.node.log();
        let mut words = log.split_whitespace();
        words.find(|it| it.starts_with("/ip6/")).map(String::from)
    });
    let a = home.laptop().running(&format!("peer --relay {ipv4}"));
    let b = b.running(&format!("peer --relay {ipv6}"));
    a.share_with(&[&b]);
    exchange(&a, &b);
}
