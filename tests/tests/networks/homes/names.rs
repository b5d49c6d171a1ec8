//! Host names on networks that each have their own name server.

use harness::Process;

use super::machine::{Machine, assert_says, exchange, poll};
use super::topology::{Home, Internet};

const NAME: &str = "kv.test";
const FAILED_LOOKUP: &str = "cannot resolve the host name kv.test";

/// Two homes whose routers resolve [`NAME`] to a server's address.
struct Named {
    _name_servers: [Process; 2],
    server: Machine,
    homes: [Home; 2],
    _net: Internet,
}

impl Named {
    fn new() -> Self {
        let net = Internet::new();
        let server = net.server();
        let homes = [net.home(), net.home()];
        let script = format!(
            "exec dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/test/ --address=/{NAME}/{}",
            server.host.address
        );
        let name_servers = homes.each_ref().map(|home| {
            home.randomize_ports();
            let process = home.router.background(&script, "log");
            home.router.wait_listening(53);
            process
        });
        Self {
            _name_servers: name_servers,
            server,
            homes,
            _net: net,
        }
    }

    /// Starts a node before DHCP has named a name server.
    fn start_early(&self, line: &str) -> Machine {
        let laptop = self.homes[0].laptop();
        set_name_server(&laptop, None);
        laptop.running(line)
    }

    /// Moves a node to the second home, from which the first one's name server is unreachable.
    fn relocate(&self, laptop: &mut Machine) {
        self.homes[1].attach(laptop);
        set_name_server(laptop, Some(&self.homes[1]));
    }
}

/// The file replaces `/etc/resolv.conf` if it exists when the node starts.
fn set_name_server(machine: &Machine, home: Option<&Home>) {
    let text = home.map(|home| format!("nameserver {}\n", home.gateway()));
    let file = machine.host.node.path("resolv.conf");
    std::fs::write(file, text.unwrap_or_default()).unwrap();
}

#[test]
#[ignore = "needs root for network namespaces"]
fn name_of_a_relay_follows_the_name_server() {
    let mut net = Named::new();
    let address = net.server.start_relay_with(&format!("--host {NAME}"));
    let mut a = net.start_early(&format!("peer --relay {address}"));
    a.wait_condition(FAILED_LOOKUP);
    assert!(!a.exits(0, "status").err.contains("runs there"));
    let b = net.start_early("peer");
    for laptop in [&a, &b] {
        set_name_server(laptop, Some(&net.homes[0]));
    }
    a.share_with(&[&b]);
    net.relocate(&mut a);
    exchange(&a, &b);
    a.wait_path(&b, "relayed");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn advertised_name_of_a_subscriber_follows_the_name_server() {
    let mut net = Named::new();
    let line = format!("peer --p2p-advertise /dns/{NAME}/tcp/7071");
    net.server.start(&line);
    let mut laptop = net.start_early("peer");
    let ticket = net.server.run("share notes");
    let error = laptop.exits(3, &format!("subscribe {ticket}")).err;
    assert_says(&error, FAILED_LOOKUP);
    assert!(!error.contains("firewall"), "{error}");
    set_name_server(&laptop, Some(&net.homes[0]));
    net.server.share_with(&[&laptop]);
    net.relocate(&mut laptop);
    exchange(&laptop, &net.server);

    laptop.stop();
    set_name_server(&laptop, None);
    laptop.start("peer");
    assert_says(
        &laptop.exits(3, "wait --db notes --wait 5s").err,
        FAILED_LOOKUP,
    );
    let status = laptop.exits(0, "status");
    assert_says(&(status.out + &status.err), FAILED_LOOKUP);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn name_of_a_member_follows_an_edge_replicas_name_server() {
    let mut net = Named::new();
    let line = format!("up --data-dir data --p2p-advertise /dns4/{NAME}/tcp/7071");
    net.server.start(&line);
    poll("a database", || {
        let create = net.server.command("db create notes").output();
        create.unwrap().status.success()
    });
    let invitation = net.server.run("invite --replica notes");
    let mut till = net.homes[0].laptop();
    set_name_server(&till, Some(&net.homes[0]));
    till.start(&format!("up --data-dir data --join {invitation}"));
    till.receives(&net.server.write());
    till.stop();
    set_name_server(&till, None);
    till.start("up --data-dir data");
    till.wait_condition(FAILED_LOOKUP);
    assert_says(&till.exits(0, "status").err, "keeps its writes");
    net.relocate(&mut till);
    exchange(&till, &net.server);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn seed_of_a_forming_fleet_is_resolved_by_the_second_name_server() {
    let net = Named::new();
    let mut laptop = net.homes[0].laptop();
    // The server has no name server, and its refusals are dropped.
    laptop.block("ip protocol icmp");
    let server = &net.server.host.address;
    let gateway = net.homes[0].gateway();
    let text = format!("nameserver {server}\nnameserver {gateway}\noptions timeout:6\n");
    std::fs::write(laptop.host.node.path("resolv.conf"), text).unwrap();
    laptop.spawn(&format!(
        "up --data-dir data --fleet-secret a-secret-for-this-test --fleet-seeds {NAME} --fleet-expect 2"
    ));
    let node = &laptop.host.node;
    node.wait_log(&format!("seed=/ip4/{server}/tcp/7071"));
}
