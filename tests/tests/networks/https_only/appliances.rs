//! Squid and HAProxy as they are commonly set up, on the loopback interface of one namespace.

use std::fs;

use harness::{Node, Process, wait_for};

use super::{CERTIFICATES, Host, run, up};

const NAMES: &str = "127.0.0.1 front.test\n";
const SQUID: &str = "
    hosts_file DIR/names
    dns_nameservers 127.0.0.1
    visible_hostname squid.test
    pid_filename none
    pinger_enable off
    cache_mem 0
    cache_log /dev/null
    access_log stdio:DIR/access
    netdb_filename none
";
const INSPECTION: &str = "
    http_port 127.0.0.1:3128 ssl-bump tls-cert=DIR/ca.pem tls-key=DIR/ca.key generate-host-certificates=off
    ssl_bump peek all
    ssl_bump splice all
    http_access allow all
";
const PASSWORDS: &str = "
    http_port 127.0.0.1:3128
    auth_param basic program /usr/lib/squid/basic_ncsa_auth DIR/passwords
    acl known proxy_auth REQUIRED
    http_access allow known
";
const HAPROXY: &str = "
    global
        maxconn 50
    defaults
        mode http
        timeout connect 1m
        timeout client 1m
        timeout server 1m
    frontend https
        bind 127.0.0.1:443 ssl crt both.pem strict-sni
        http-request deny unless { hdr(user-agent) -m found }
        use_backend member if { hdr(host) -i front.test } { path /kv/1 }
    backend member
        option httpchk
        option log-health-checks
        http-check expect status 426
        server member 127.0.0.1:8001 check inter 500ms rise 1
";

fn squid(host: &Host, rules: &str) -> Process {
    fs::write(host.node.path("names"), NAMES).unwrap();
    // Squid changes its user, and gives its shared memory fixed names.
    let script = format!(
        "{CERTIFICATES}
        echo till:$(openssl passwd -apr1 open-sesame) >passwords
        chown -R proxy .
        exec unshare --mount sh -c 'mount -t tmpfs tmpfs /dev/shm && exec /usr/sbin/squid -N -d1 -f conf'"
    );
    let dir = host.node.dir.path().to_str().unwrap();
    host.serve(&script, &[SQUID, rules].concat().replace("DIR", dir), 3128)
}

/// A member, and a stopped till with its invitation.
fn fleet(host: &Host, listen: &str, advertise: &str) -> (Node, Node) {
    let [mut member, mut till] = [NAMES; 2].map(|names| host.another_node(names));
    up(member
        .set("KVDB_P2P_LISTEN", listen)
        .set("KVDB_P2P_ADVERTISE", advertise));
    run(&member, "put /price 3");
    till.set("KVDB_FLEET_JOIN", run(&member, "invite --replica default"))
        .set("KVDB_P2P_LISTEN", "");
    (member, till)
}

#[test]
#[ignore = "needs root, Squid and openssl"]
fn replica_falls_back_when_the_proxy_rejects_the_contents_of_a_tunnel() {
    let host = Host::new("");
    let _squid = squid(&host, INSPECTION);
    let (_member, mut till) = fleet(&host, "/ip4/127.0.0.1/tcp/443", "/dns4/front.test/tcp/443");
    up(till.set("HTTPS_PROXY", "127.0.0.1:3128"));
    assert_eq!(run(&till, "get /price"), "3");
    till.wait_log("connected without the proxy");
    up(till.set("KVDB_P2P_PROXY", "127.0.0.1:3128"));
    till.wait_log("HTTP proxy 127.0.0.1:3128: inside the tunnel (a proxy that inspects TLS");
    assert!(!till.log().contains("without the proxy"));
}

#[test]
#[ignore = "needs root, Squid and openssl"]
fn wrong_password_is_sent_once() {
    let host = Host::new("");
    let _squid = squid(&host, PASSWORDS);
    let (mut member, mut till) = fleet(&host, "/ip4/127.0.0.1/tcp/443", "/dns4/front.test/tcp/443");
    // The restart of the member causes further dials, which fall back.
    up(till.set("HTTPS_PROXY", "till:wrong@127.0.0.1:3128"));
    run(&till, "get /price");
    up(&mut member);
    run(&member, "put /restarted yes");
    run(&till, "get /restarted");
    till.wait_log("check the user name and password");
    up(till.set("KVDB_P2P_PROXY", "till:open-sesame@127.0.0.1:3128"));
    run(&member, "put /corrected yes");
    run(&till, "get /corrected");
    till.kill();
    let access = || fs::read_to_string(host.node.path("access")).unwrap();
    wait_for("the tunnel's end", || access().contains("TCP_TUNNEL/200"));
    assert_eq!(access().matches("/407").count(), 1, "{}", access());
}

#[test]
#[ignore = "needs root, HAProxy and openssl"]
fn replica_works_through_a_load_balancer_with_inherited_authorities() {
    let host = Host::new("");
    let address = "/ip4/127.0.0.1/tcp/443/tls/sni/front.test/ws/http-path/kv%2F1";
    let (member, mut till) = fleet(&host, "/ip4/127.0.0.1/tcp/8001/ws", address);
    // Windows begins a file with a byte order mark.
    let script = format!(
        r"{CERTIFICATES}
        cat front.pem front.key >both.pem
        mkdir trusted; printf '\357\273\277' | cat - ca.pem >trusted/ca.pem
        exec /usr/sbin/haproxy -db -f conf"
    );
    let _haproxy = host.serve(&script, HAPROXY, 443);
    host.node.wait_log("Layer7 check passed");
    run(&member, "put /checked yes");
    assert!(!member.log().contains("inbound connection"));
    for (name, path) in [
        ("SSL_CERT_FILE", "trusted/ca.pem"),
        ("SSL_CERT_DIR", "trusted"),
        ("KVDB_P2P_CA_FILE", "trusted/ca.pem"),
    ] {
        up(till.set(name, host.node.path(path)));
        run(&member, &format!("put /{name} yes"));
        assert_eq!(run(&till, &format!("get /{name}")), "yes");
        till.env.remove(name);
    }
}
