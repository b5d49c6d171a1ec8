//! A laptop that moves between an office with an HTTP proxy and a home without one.

use super::machine::{assert_says, exchange};
use super::topology::Internet;

#[test]
#[ignore = "needs root for network namespaces"]
fn peer_uses_the_inherited_proxy_only_where_a_direct_dial_fails() {
    let net = Internet::new();
    let [office, home, other] = [net.home(), net.home(), net.home()];
    office.rule("input", "ct state established accept");
    let script = "printf 'Port 3128\nConnectPort 443\n' >conf; exec tinyproxy -d -c conf";
    let _proxy = office.router.background(script, "log");
    office.router.wait_listening(3128);
    let mut relay = net.server();
    let address = relay.start_relay_with("--listen 0.0.0.0:443");
    other.randomize_ports();
    let a = other.laptop().running(&format!("peer --relay {address}"));
    let mut b = office.laptop();
    let proxy = format!("http://{}:3128", office.gateway());
    b.env.insert("HTTPS_PROXY", proxy.into());
    b.start("peer");
    a.share_with(&[&b]);
    assert!(!office.router.node.log().contains(":443"));

    office.rule("forward", "drop");
    office.renumber(&mut b);
    exchange(&b, &a);
    assert_says(&b.host.node.log(), "connected through the HTTP proxy");
    home.attach(&mut b);
    exchange(&b, &a);

    relay.stop();
    office.attach(&mut b);
    b.wait_condition("HTTP proxy");
}
