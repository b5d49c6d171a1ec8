//! Edge replicas in a shop that lets only HTTPS out: through tinyproxy, through nginx, and through both.

mod appliances;

use std::fs;

use harness::{Node, Process, command, program, stdout, wait_for};

use super::Host;
use super::discovery::lan;

/// The office's public addresses. Only the gateway has a route to them, and only it and the members know the names.
const NAMES: &str =
    "192.0.2.1 kv1.test\n192.0.2.2 kv2.test\n192.0.2.3 kv3.test\n192.0.2.9 front.test\n";
const PROXY: &str = "http://till:open%2Dsesame@10.78.0.2:3128";
const TINYPROXY: &str =
    "Port 3128\nConnectPort 443\nBasicAuth till open-sesame\nLogLevel Connect\n";
const CERTIFICATES: &str = "
    new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    $new -subj /CN=authority -keyout ca.key -out ca.pem
    $new -subj /CN=front.test -keyout front.key -out front.pem -CA ca.pem -CAkey ca.key \
        -addext subjectAltName=DNS:front.test -addext basicConstraints=CA:FALSE";
const NGINX: &str = "
    daemon off; master_process off; pid nginx.pid;
    events {}
    http {
        access_log off;
        server {
            listen 192.0.2.9:443 ssl;
            ssl_certificate front.pem;
            ssl_certificate_key front.key;
            proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection upgrade;
            proxy_read_timeout 1h;
            location = / { proxy_pass http://127.0.0.1:8001; }
            location = /2 { proxy_pass http://127.0.0.1:8002; }
            location = /3 { proxy_pass http://127.0.0.1:8003; }
        }
    }";

/// How the members are published.
#[derive(Clone, Copy)]
enum Front {
    /// Each listens on port 443 of its own name.
    Tcp,
    /// They share nginx's port, each at its own path, and reach each other at private addresses.
    WebSocket,
}

/// The fields are in the order of their teardown.
struct Chain {
    members: Vec<Node>,
    proxy: Process,
    _nginx: Process,
    shop: Host,
    gateway: Host,
    office: Host,
    _switch: Host,
}

impl Host {
    /// A stopped node in this namespace, with its own hosts file and no name server.
    fn another_node(&self, names: &str) -> Node {
        let mut node = Node::new(program());
        node.launcher.clone_from(&self.node.launcher);
        fs::write(node.path("hosts"), names).unwrap();
        fs::write(node.path("resolv.conf"), "").unwrap();
        node
    }

    /// Starts a server with the file `conf`, and waits for its port.
    fn serve(&self, script: &str, conf: &str, port: u16) -> Process {
        fs::write(self.node.path("conf"), conf).unwrap();
        fs::write(self.node.path("hosts"), NAMES).unwrap();
        let (launcher, args) = self.node.launcher.split_first().unwrap();
        let mut server = command(launcher);
        server.args(args).args(["sh", "-ec", script]);
        let mut server =
            Process::logged(server.current_dir(&self.node.dir), &self.node.path("log"));
        wait_for("the server to listen", || {
            assert_eq!(server.exit_status(), None, "{}", self.node.log());
            !self.sockets(&format!("-ltn sport = {port}")).is_empty()
        });
        server
    }

    fn sockets(&self, filter: &str) -> String {
        stdout(
            command("ss")
                .args(["-HN", &self.space])
                .args(filter.split(' ')),
        )
    }
}

/// Repeats a command until it succeeds.
#[track_caller]
fn run(node: &Node, line: &str) -> String {
    wait_for(line, || {
        let output = node.cli(&[]).args(line.split(' ')).output().unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        let success = output.status.success().then(|| text(&output.stdout));
        success.ok_or_else(|| text(&output.stderr))
    })
}

/// Restarts the node with an empty log.
fn up(node: &mut Node) {
    node.kill();
    fs::write(node.path("log"), "").unwrap();
    node.spawn_command(&mut node.server(&["up"]));
}

#[track_caller]
fn wait_log(node: &Node, text: &str) {
    wait_for(text, || node.log().contains(text));
    let log = node.log();
    // The second is the start of the credentials in base64.
    assert!(!log.contains("sesame") && !log.contains("dGlsbDp"), "{log}");
    assert!(!log.contains("different network keys"), "{log}");
}

impl Chain {
    fn new(front: Front, members: usize, settings: &[(&'static str, &str)]) -> Self {
        let (switch, [office, gateway, shop]) = lan();
        office.shell("for n in 1 2 3 9; do ip addr add 192.0.2.$n/24 dev eth0; done");
        office.shell("ip addr add 10.99.0.1/24 dev eth0");
        gateway.shell("ip route add 192.0.2.0/24 via 10.78.0.1");
        let nginx = format!("{CERTIFICATES}\nexec nginx -e stderr -p \"$PWD\" -c conf");
        let mut this = Self {
            members: Vec::new(),
            proxy: gateway.serve("exec tinyproxy -d -c conf", TINYPROXY, 3128),
            _nginx: office.serve(&nginx, NGINX, 443),
            shop,
            gateway,
            office,
            _switch: switch,
        };
        for n in 1..=members {
            let (listen, advertise) = match front {
                Front::Tcp => (
                    format!("/ip4/192.0.2.{n}/tcp/443,/ip4/192.0.2.{n}/udp/443/quic-v1"),
                    format!("/dns4/kv{n}.test/tcp/443,/dns4/kv{n}.test/udp/443/quic-v1"),
                ),
                Front::WebSocket => (
                    format!("/ip4/10.99.0.1/tcp/700{n},/ip4/127.0.0.1/tcp/800{n}/ws"),
                    format!("/ip4/10.99.0.1/tcp/700{n},/dns4/front.test/tcp/443/tls/")
                        + ["ws", "x-parity-ws/%2F2", "x-parity-ws/%2F3"][n - 1],
                ),
            };
            let mut member = this.office.another_node(NAMES);
            member
                .set("KVDB_P2P_LISTEN", listen)
                .set("KVDB_P2P_ADVERTISE", advertise)
                .set("HTTPS_PROXY", PROXY);
            for (name, value) in settings {
                member.set(name, value);
            }
            if let Some(first) = this.members.first() {
                member.set("KVDB_FLEET_JOIN", run(first, "invite"));
            }
            up(&mut member);
            run(&member, "put /price 3");
            this.members.push(member);
        }
        run(
            &this.members[0],
            &format!("put /price 3 --require {members}"),
        );
        assert!(
            !this.gateway.node.log().contains("CONNECT "),
            "a member used the proxy"
        );
        this
    }

    /// A stopped till with an invitation from the first member.
    fn till(&self, options: &str) -> Node {
        let mut till = self.shop.another_node("");
        let token = run(
            &self.members[0],
            &format!("invite --replica default {options}"),
        );
        till.set("KVDB_FLEET_JOIN", token)
            .set("KVDB_LOG", "info,kvdb=debug,hoarder=debug");
        till
    }

    /// Lets the shop reach the office without the proxy.
    fn connect_directly(&self, till: &Node) {
        self.shop.shell("ip route add 192.0.2.0/24 via 10.78.0.1");
        fs::write(till.path("hosts"), NAMES).unwrap();
    }

    /// Sends a megabyte each way between the till and the last member.
    fn exchange(&self, till: &Node, round: &str) {
        let member = self.members.last().unwrap();
        run(till, "get /price");
        for (from, to, way) in [(member, till, "down"), (till, member, "up")] {
            let key = format!("/{round}/{way}");
            let value = "v".repeat(100_000);
            for n in 0..10 {
                run(from, &format!("put {key}/{n} {value}"));
            }
            for n in 0..10 {
                assert!(run(to, &format!("get {key}/{n}")) == value);
            }
        }
    }

    /// The till joins, outlives the member that invited it, and restarts without its token.
    fn assert_till_works(&mut self, till: &mut Node) {
        up(till);
        self.exchange(till, "joined");
        self.members[0].kill();
        self.exchange(till, "failover");
        till.env.remove("KVDB_FLEET_JOIN");
        up(till);
        self.exchange(till, "restarted");
    }
}

#[test]
#[ignore = "needs root, tinyproxy, nginx and openssl"]
fn replica_works_through_a_connect_proxy() {
    let mut chain = Chain::new(Front::Tcp, 3, &[]);
    let mut till = chain.till("--writable default");
    chain.assert_till_works(till.set("HTTPS_PROXY", PROXY));
    assert!(chain.gateway.node.log().contains("CONNECT kv3.test:443"));
    wait_log(&till, "proxy=10.78.0.2:3128");
}

#[test]
#[ignore = "needs root, tinyproxy, nginx and openssl"]
fn replica_works_through_a_reverse_proxy_with_a_private_authority() {
    let mut chain = Chain::new(Front::WebSocket, 3, &[]);
    let mut till = chain.till("--writable default");
    chain.connect_directly(&till);
    up(&mut till);
    wait_log(&till, "unknown issuer; trust its authority");
    till.set("KVDB_P2P_CA_FILE", chain.office.node.path("ca.pem"));
    chain.assert_till_works(&mut till);
}

#[test]
#[ignore = "needs root, tinyproxy, nginx and openssl"]
fn replica_with_a_network_key_works_through_both_proxies() {
    let key = "0f".repeat(32);
    let mut chain = Chain::new(Front::WebSocket, 3, &[("KVDB_P2P_NETWORK_KEY", &key)]);
    let mut till = chain.till("--writable default");
    till.set("KVDB_P2P_NETWORK_KEY", key)
        .set("KVDB_P2P_PROXY", PROXY)
        .set("KVDB_P2P_CA_FILE", chain.office.node.path("ca.pem"));
    chain.assert_till_works(&mut till);
    // The private addresses rank first, and their errors must not hide these.
    up(till
        .set("KVDB_LOG", "info")
        .set("KVDB_P2P_PROXY", "10.78.0.2:3128"));
    wait_log(&till, "CONNECT front.test:443 returned 407");
    up(till.set("KVDB_P2P_PROXY", PROXY));
    wait_log(&till, "wss://front.test/ returned 502 Bad Gateway");
}

#[test]
#[ignore = "needs root, tinyproxy, nginx and openssl"]
fn site_mates_stay_connected_without_the_proxy() {
    let mut chain = Chain::new(Front::Tcp, 1, &[]);
    let tills = [7071, 7072].map(|port| {
        let mut till = chain.till("--writable default --site shop");
        till.set("KVDB_P2P_LISTEN", format!("/ip4/10.78.0.3/tcp/{port}"));
        up(till.set("KVDB_P2P_PROXY", PROXY));
        till
    });
    for till in &tills {
        wait_for("the other till", || {
            run(till, "peers").matches("synced=1/1").count() == 2
        });
    }
    chain.proxy.kill();
    run(&tills[0], "put /sale tea");
    assert_eq!(run(&tills[1], "get /sale"), "tea");
    assert!(!chain.gateway.node.log().contains("CONNECT 10."));
}

#[test]
#[ignore = "needs root, tinyproxy, nginx and openssl"]
fn join_errors_name_the_proxy_and_its_response() {
    let chain = Chain::new(Front::Tcp, 1, &[]);
    let wrong = "till:close-sesame@10.78.0.2:3128";
    for (proxy, address, error) in [
        (
            "10.78.0.2:3128",
            "kv1.test:443",
            "3128: CONNECT kv1.test:443 returned 407",
        ),
        (wrong, "kv1.test:443", "check the user name and password"),
        (
            PROXY,
            "kv1.test:7071",
            "3128: CONNECT kv1.test:7071 returned 403",
        ),
        (PROXY, "/dns4/kv1.test/udp/443/quic-v1", "QUIC cannot pass"),
        (
            "till:sesame@10.78.0.2:1",
            "kv1.test:443",
            "HTTP proxy 10.78.0.2:1: Connection refused",
        ),
    ] {
        let mut till = chain.till(&format!("--address {address}"));
        up(till.set("HTTPS_PROXY", proxy));
        wait_log(&till, error);
    }
}

#[test]
#[ignore = "needs root, tinyproxy, nginx and openssl"]
fn only_an_inherited_proxy_or_no_proxy_allows_direct_connections() {
    let chain = Chain::new(Front::Tcp, 1, &[]);
    let mut till = chain.till("--writable default");
    chain.connect_directly(&till);
    up(till.set("HTTPS_PROXY", "10.78.0.2:3128"));
    chain.exchange(&till, "fallback");
    up(till.set("KVDB_P2P_PROXY", "10.78.0.2:3128"));
    wait_log(&till, "returned 407");
    assert!(!run(&till, "peers").contains("synced="));
    up(till.set("NO_PROXY", "localhost,.test"));
    chain.exchange(&till, "bypassed");
}

#[test]
#[ignore = "needs root, tinyproxy, nginx and openssl"]
fn seed_name_reaches_the_proxy_and_tls_unresolved() {
    let chain = Chain::new(Front::Tcp, 1, &[]);
    let [mut seed, mut node] =
        [&chain.office, &chain.shop].map(|host| host.another_node("").keyed());
    seed.set("KVDB_P2P_LISTEN", "/ip4/127.0.0.1/tcp/8001/ws")
        .spawn();
    node.set("KVDB_P2P_BOOTSTRAP", "/dns4/front.test/tcp/443/wss")
        .set("KVDB_P2P_PROXY", PROXY)
        .set("KVDB_P2P_CA_FILE", chain.office.node.path("ca.pem"))
        .spawn();
    run(&seed, "put /standalone yes");
    assert_eq!(run(&node, "get /standalone"), "yes");
}

#[test]
fn listening_with_tls_is_refused_with_advice() {
    let mut node = Node::new(program());
    node.set("KVDB_P2P_LISTEN", "/ip4/127.0.0.1/tcp/0/tls/ws")
        .spawn();
    assert_eq!(node.wait_exit().code(), Some(2));
    assert!(
        node.log()
            .contains("leave TLS and paths to a reverse proxy")
    );
}
