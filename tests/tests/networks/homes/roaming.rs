//! New addresses and lost links. The tests print how long writes took to arrive.

use super::machine::{Machine, assert_recovers, exchange, idle, time_exchange};
use super::topology::{Home, Internet};

#[test]
#[ignore = "needs root for network namespaces"]
fn lan_peers_recover_from_new_addresses() {
    let net = Internet::new();
    let [home, cafe] = [net.home(), net.home()];
    let [mut a, mut b] = [(); 2].map(|()| home.laptop().running("peer"));
    a.share_with(&[&b]);
    exchange(&a, &b);
    home.renumber(&mut a);
    home.renumber(&mut b);
    assert_recovers("two new addresses", &a, &b);
    home.renumber(&mut a);
    assert_recovers("one new address", &a, &b);
    cafe.attach(&mut a);
    idle(20);
    cafe.attach(&mut b);
    assert_recovers("both on another LAN", &b, &a);
    a.stop();
    b.stop();
    for laptop in [&mut a, &mut b] {
        home.attach(laptop);
        laptop.start("peer");
    }
    assert_recovers("new addresses while stopped", &a, &b);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn repeated_moves_do_not_slow_recovery() {
    let net = Internet::new();
    let home = net.home();
    let mut laptops = [(); 2].map(|()| home.laptop().running("peer"));
    // The smaller id reopens the sync stream, and sees only that its streams keep ending.
    laptops.sort_by_key(|laptop| laptop.id.clone());
    let [smaller, larger] = &mut laptops;
    smaller.share_with(&[larger]);
    for n in 1..=10 {
        home.renumber(larger);
        assert_recovers(&format!("move {n}"), larger, smaller);
    }
}

/// Runs a scenario with a laptop in its home, and a server whose database it has subscribed to.
fn with_server(scenario: impl FnOnce(&Internet, &Home, &mut Machine, &Machine)) {
    let net = Internet::new();
    let home = net.home();
    let mut laptop = home.laptop().running("peer");
    let server = net.server().running("peer");
    server.share_with(&[&laptop]);
    exchange(&server, &laptop);
    scenario(&net, &home, &mut laptop, &server);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn laptop_recovers_on_another_network() {
    with_server(|net, home, laptop, server| {
        let cafe = net.home();
        cafe.rule("forward", "meta l4proto udp drop");
        cafe.attach(laptop);
        assert_recovers("another network without UDP", laptop, server);
        home.attach(laptop);
        assert_recovers("another network", laptop, server);
        // The laptop cannot observe this change, so it takes a timeout.
        home.change_public_address();
        time_exchange("a new public address", laptop, server);
    });
}

/// Seconds without a link. Connections outlive the first absence, and the second makes redials more than 5 s apart.
const ABSENCES: [u64; 2] = [7, 150];

#[test]
#[ignore = "needs root for network namespaces"]
fn laptop_recovers_when_its_address_returns() {
    with_server(|_, home, laptop, server| {
        for seconds in ABSENCES {
            let disconnect = "ip addr flush dev eth0; ip link set eth0 down";
            laptop.host.shell(disconnect);
            laptop.write();
            server.write();
            idle(seconds);
            home.configure(laptop);
            assert_recovers(&format!("no address for {seconds} s"), laptop, server);
        }
    });
}

#[test]
#[ignore = "needs root for network namespaces"]
fn laptop_recovers_when_its_carrier_returns() {
    with_server(|_, home, laptop, server| {
        for seconds in ABSENCES {
            home.set_carrier(laptop, "down");
            laptop.write();
            server.write();
            idle(seconds);
            home.set_carrier(laptop, "up");
            assert_recovers(&format!("no carrier for {seconds} s"), laptop, server);
        }
    });
}

#[test]
#[ignore = "needs root for network namespaces"]
fn suspended_laptop_recovers_and_reports_no_refusal() {
    with_server(|_, home, laptop, server| {
        laptop.host.node.freeze();
        laptop.host.shell("ip link set eth0 down");
        server.write();
        idle(70);
        laptop.host.node.resume();
        // Wi-Fi takes a moment to connect.
        idle(3);
        home.configure(laptop);
        assert_recovers("a suspend", laptop, server);
        for machine in [laptop, server] {
            machine.wait_healthy();
            let log = machine.host.node.log();
            assert!(!log.contains(r#"reason="refused""#) && !log.contains("kvdb invite"));
        }
    });
}
