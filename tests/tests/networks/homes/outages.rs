//! Faults beyond a laptop's own link, which it cannot observe.

use std::time::{Duration, Instant};

use super::machine::{Machine, exchange, idle, poll, time_write};
use super::topology::{Home, Internet};

/// A write must arrive this soon after a laptop has a reason to dial.
const ON_DEMAND: Duration = Duration::from_secs(10);

/// Runs a scenario with a laptop in its home, and a server whose database it has subscribed to.
fn with_server(scenario: impl FnOnce(&Home, &Machine, &Machine)) {
    let net = Internet::new();
    let home = net.home();
    let laptop = home.laptop().running("peer");
    let server = net.server().running("peer");
    server.share_with(&[&laptop]);
    exchange(&server, &laptop);
    scenario(&home, &laptop, &server);
}

/// Cuts the uplink until the laptop's dials are 15 s apart, and restores it just after one.
fn outage(home: &Home) {
    home.begin_outage("tcp flags syn counter; meta l4proto tcp reject with tcp reset; reject");
    idle(190);
    let dials = || home.router.shell_output("nft list table inet outage");
    let before = dials();
    poll("a dial", || dials() != before);
    idle(1);
    home.end_outage();
}

#[test]
#[ignore = "needs root for network namespaces"]
fn write_after_an_outage_makes_a_laptop_dial() {
    with_server(|home, laptop, server| {
        outage(home);
        let time = time_write(laptop, server);
        println!("a write after an outage arrived after {time:.1?}");
        assert!(time <= ON_DEMAND, "{time:.1?}");
    });
}

#[test]
#[ignore = "needs root for network namespaces"]
fn wait_after_an_outage_makes_a_laptop_dial() {
    with_server(|home, laptop, server| {
        outage(home);
        let key = server.write();
        let began = Instant::now();
        laptop.run(&format!("wait --db notes --wait {}s", ON_DEMAND.as_secs()));
        println!("a wait after an outage took {:.1?}", began.elapsed());
        assert!(laptop.has(&key));
    });
}

#[test]
#[ignore = "needs root for network namespaces"]
fn read_at_a_dot_after_an_outage_makes_a_laptop_dial() {
    with_server(|home, laptop, server| {
        outage(home);
        // The server cannot dial the laptop, which is behind NAT.
        let time = time_write(server, laptop);
        println!("a read at a dot after an outage took {time:.1?}");
        assert!(time <= ON_DEMAND, "{time:.1?}");
    });
}

#[test]
#[ignore = "needs root for network namespaces"]
fn path_that_drops_large_packets_is_reported() {
    with_server(|home, laptop, server| {
        home.begin_outage("meta l4proto udp drop; meta length > 1400 drop");
        let value = crate::support::noise(0, 20_000);
        std::fs::write(laptop.host.node.path("value"), value).unwrap();
        laptop.run("put /large --file value --db notes");
        laptop.wait_condition("large packets");
        server.wait_condition("large packets");
        home.end_outage();
        server.receives(&laptop.write());
        laptop.wait_healthy();
        server.wait_healthy();
    });
}
