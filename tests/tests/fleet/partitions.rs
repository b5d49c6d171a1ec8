//! Members in separate network namespaces, with partitions and address changes.

use std::time::Duration;

use harness::{strings, wait_for};
use serde_json::Value;

use crate::networks::{DEVICE, Faults, Host, Net};

/// Two members that confirm each other's writes, with this failure timeout in milliseconds.
fn two_members(dead: &str) -> Net {
    let mut net = Net::build();
    let members = net.hosts.each_ref().map(|host| host.node.init()).join(",");
    let addresses = net.hosts.each_ref().map(|host| host.address.clone());
    for (host, other) in net.hosts.iter_mut().zip(addresses.iter().rev()) {
        let flags = format!(
            "--fleet-members {members} --p2p-bootstrap /ip4/{other}/tcp/7071 --fleet-beat-ms 200 \
             --fleet-suspect-ms 1000 --fleet-dead-ms {dead} --fleet-settle-ms 1000"
        );
        host.run(&flags.split(' ').collect::<Vec<_>>());
    }
    for host in &net.hosts {
        wait_for("the database", || host.kvdb(&["placement", "demo"]));
    }
    confirm(&net, "/met");
    net
}

/// A put that needs both members. Returns the exit code, the response and the error.
fn put(host: &Host, key: &str, flags: &str, request: &str) -> (Option<i32>, Value, String) {
    let line = format!("put {key} v --json --require 2 {flags} --request {request}");
    let done = host.node.client(&line.split(' ').collect::<Vec<_>>());
    let response = serde_json::from_slice(&done.stdout).unwrap_or_default();
    (
        done.status.code(),
        response,
        String::from_utf8(done.stderr).unwrap(),
    )
}

fn request(number: u128) -> String {
    format!("{number:032x}")
}

/// Confirms a write through each member.
fn confirm(net: &Net, key: &str) {
    for (side, host) in net.hosts.iter().enumerate() {
        let response = wait_for(&format!("a put of {key} through member {side}"), || {
            let (code, response, message) = put(
                host,
                &format!("{key}/{side}"),
                "--deadline 20s",
                &request(rand::random()),
            );
            assert!([Some(0), Some(3), Some(4)].contains(&code), "{message}");
            (code == Some(0)).then_some(response)
        });
        assert_eq!(strings(&response["holders"]).len(), 2, "{response}");
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn write_during_a_one_way_partition_is_confirmed_on_retry() {
    // No member is declared dead, which would make the other reject writes unwritten.
    let mut net = two_members("300000");
    for (number, cut) in [[true, false], [false, true]].into_iter().enumerate() {
        net.wire.set(Faults::cut(cut));
        let writes = [0, 1].map(|side| {
            let key = format!("/cut/{number}/{side}");
            let request = request((number * 2 + side + 1) as u128);
            // An overloaded machine may miss the deadline before the local commit.
            let message = wait_for("the CLI to report the commit", || {
                let (code, _, message) =
                    put(&net.hosts[side], &key, "--deadline 1s --attempt", &request);
                assert_eq!(code, Some(4), "no acknowledgement can arrive: {message}");
                message.contains("written as").then_some(message)
            });
            (side, key, request, message)
        });
        net.wire.set(Faults::default());
        for (side, key, request, message) in writes {
            let response = wait_for("a confirmed retry", || {
                let (code, response, _) = put(&net.hosts[side], &key, "--deadline 20s", &request);
                (code == Some(0)).then_some(response)
            });
            assert!(
                message.contains(response["dot"].as_str().unwrap()),
                "the first outcome: {message} {response}"
            );
            assert_eq!(strings(&response["holders"]).len(), 2, "{response}");
        }
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn members_reconnect_after_an_address_change() {
    let net = two_members("3000");
    for (number, (from, to)) in [("10.77.0.2", "10.77.0.9"), ("10.77.0.9", "10.77.0.2")]
        .into_iter()
        .enumerate()
    {
        net.hosts[1].shell(&format!("ip addr del {from}/24 dev {DEVICE}"));
        for (side, host) in net.hosts.iter().enumerate() {
            let (code, _, message) = put(
                host,
                &format!("/away/{number}/{side}"),
                "--deadline 500ms",
                &request(rand::random()),
            );
            assert!(
                [Some(3), Some(4)].contains(&code),
                "confirmed without a network: {message}"
            );
        }
        std::thread::sleep(Duration::from_secs(4));
        net.hosts[1].shell(&format!("ip addr add {to}/24 dev {DEVICE}"));
        confirm(&net, &format!("/back/{number}"));
    }
}
