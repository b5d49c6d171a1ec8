//! The lifetime of port mappings.

use super::machine::{Machine, assert_says, exchange, idle, poll};
use super::topology::{Home, Internet};

const SEARCH: &str = "udp dport 1900";

fn is_mapped(home: &Home, laptop: &Machine) -> bool {
    let rules = home.router.shell_output("nft list ruleset");
    rules.contains(&laptop.host.address)
}

#[test]
#[ignore = "needs root for network namespaces"]
fn mapping_survives_lost_packets() {
    let net = Internet::new();
    let [home, other] = [net.home(), net.home()];
    let _daemon = home.start_upnp(true);
    let mut a = home.laptop();
    let first_search = format!(
        "ip saddr {} {SEARCH} numgen inc mod 100 0 drop",
        a.host.address
    );
    home.rule("input", &first_search);
    a.start("peer --upnp");
    poll("a port mapping", || is_mapped(&home, &a));
    assert!(!a.host.node.log().contains("no router responds"));
    home.rule("input", &format!("{SEARCH} drop"));
    home.rule("input", "tcp dport 5000 drop");
    // Covers a renewal and its timeouts.
    idle(80);
    assert!(!a.host.node.log().contains("no router responds"));
    let b = other.laptop().running("peer");
    assert_says(&a.share_with(&[&b]).err, "from any network");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn mapping_ends_with_its_node() {
    let net = Internet::new();
    let home = net.home();
    let _daemon = home.start_upnp(true);
    let mut a = home.laptop();
    for _ in 0..2 {
        a.start("peer --upnp");
        poll("a public ticket", || {
            a.exits(0, "share notes").err.contains("from any network")
        });
        assert!(is_mapped(&home, &a));
        a.stop();
        assert!(!is_mapped(&home, &a));
        home.renumber(&mut a);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn status_names_the_routers_new_public_address() {
    let net = Internet::new();
    let [home, other] = [net.home(), net.home()];
    let _daemon = home.start_upnp(true);
    let a = home.laptop().running("peer --upnp");
    let b = other.laptop().running("peer");
    poll("a port mapping", || is_mapped(&home, &a));
    a.share_with(&[&b]);
    home.change_public_address();
    let command = "peers --dial /ip4/11.0.1.3/tcp/7071";
    a.wait_condition(command);
    b.run(command);
    exchange(&a, &b);
    a.wait_healthy();
}

#[test]
#[ignore = "needs root for network namespaces"]
fn failed_search_names_the_hosts_firewall() {
    let net = Internet::new();
    let home = net.home();
    let _daemon = home.start_upnp(true);
    let a = home.laptop();
    a.block("ct state new");
    a.running("peer --upnp")
        .wait_condition("this host's firewall");
}
