//! mDNS beside Avahi.

use harness::Process;

use super::machine::{Machine, exchange, poll};
use super::topology::Internet;
use crate::networks::Host;

/// Starts Avahi with these settings, and then runs a script that may use it.
fn avahi(host: &Host, settings: &str, script: &str) -> Process {
    let settings = format!("[server]\nhost-name=host{}\n{settings}", host.space);
    std::fs::write(host.node.path("avahi.conf"), settings).unwrap();
    let script = format!(
        "mkdir /run/dbus; dbus-daemon --system --fork
        avahi-daemon --file \"$PWD/avahi.conf\" --no-chroot --no-drop-root --no-rlimits &
        until avahi-browse --terminate _none._tcp; do sleep 0.1; done
        echo ready
        {script}
        wait"
    );
    let process = host.background(&script, "avahi.log");
    wait_printed(host, |line| line == "ready");
    process
}

#[track_caller]
fn wait_printed(host: &Host, is_wanted: impl Fn(&str) -> bool) -> String {
    poll("a line from Avahi", || {
        let log = std::fs::read_to_string(host.node.path("avahi.log")).unwrap();
        let line = log.lines().find(|line| is_wanted(line));
        line.map(String::from).ok_or(log)
    })
}

#[test]
#[ignore = "needs root for network namespaces"]
fn avahi_lists_and_resolves_a_peer_until_its_goodbye() {
    let net = Internet::new();
    let home = net.home();
    let [mut a, observer] = [(); 2].map(|()| home.laptop());
    // The peer shares port 5353 with its own host's Avahi.
    let _own = avahi(&a.host, "", "");
    a.start("peer");
    a.run("share notes");
    // This finds services through the query for all of them.
    let browse = "stdbuf -oL avahi-browse --all --resolve --parsable --no-db-lookup";
    let _other = avahi(&observer.host, "", browse);
    let address = &a.host.address;
    let resolved = wait_printed(&observer.host, |line| {
        line.starts_with("=;eth0;IPv4;")
            && line.contains(&format!(".local;{address};7071;"))
            && line.contains(&format!("dnsaddr=/ip4/{address}/tcp/7071/p2p/{}", a.id))
    });
    let instance = resolved.split(';').nth(3).unwrap();
    a.stop();
    let removed = format!("-;eth0;IPv4;{instance};_p2p._udp;local");
    wait_printed(&observer.host, |line| line == removed);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn peers_on_two_subnets_find_each_other_through_a_reflector() {
    let net = Internet::new();
    let home = net.home();
    let b = Machine::offline();
    let router = &home.router;
    router.shell(&format!(
        "ip link add guests up type veth peer name eth0 netns {}; ip addr add 10.9.0.1/24 dev guests",
        b.host.space
    ));
    b.host.shell(
        "ip link set eth0 up; ip addr add 10.9.0.2/24 dev eth0; ip route add default via 10.9.0.1",
    );
    let mut a = home.laptop().running("peer");
    let ticket = a.share_with(&[]);
    // The ticket's address no longer works.
    home.renumber(&mut a);
    // A reflector that ran earlier would also serve the old address, until its record expires.
    let settings = "allow-interfaces=lan,guests\n[reflector]\nenable-reflector=yes\n";
    let _reflector = avahi(router, settings, "");
    let b = b.running("peer");
    b.subscribe(&ticket.out);
    exchange(&a, &b);
}
