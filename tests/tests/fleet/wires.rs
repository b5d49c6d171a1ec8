//! Members in network namespaces of their own, with a wire between them that can be cut, and addresses that change.

use std::time::Duration;

use serde_json::Value;

use super::{strings, wait_for};
use crate::cluster::program;
use crate::networks::{DEVICE, Host, Net, Weather};

/// Two members that hold everything, once they confirm each other's writes, and call each other dead after so many milliseconds.
fn two_members(dead: &str) -> Net {
    let mut net = Net::build();
    let ids = net.hosts.each_ref().map(|host| {
        let made = host
            .inside(program().to_str().unwrap())
            .arg("init")
            .arg("--data-dir")
            .arg(host.dir.path().join("data"))
            .output();
        let text = String::from_utf8(made.unwrap().stdout).unwrap();
        text.lines()
            .find_map(|line| line.strip_prefix("peer "))
            .unwrap_or_else(|| panic!("{text}"))
            .to_owned()
    });
    let members = ids.join(",");
    let addresses = net
        .hosts
        .each_ref()
        .map(|host| format!("/ip4/{}/tcp/7071", host.address));
    for (host, other) in net.hosts.iter_mut().zip(addresses.iter().rev()) {
        let times = [
            "--fleet-beat-ms",
            "200",
            "--fleet-suspect-ms",
            "1000",
            "--fleet-dead-ms",
            dead,
            "--fleet-settle-ms",
            "1000",
        ];
        host.run(
            &[
                &["--fleet-members", &members, "--p2p-bootstrap", other][..],
                &times,
            ]
            .concat(),
        );
    }
    for host in &net.hosts {
        let known = || {
            host.inside(program().to_str().unwrap())
                .args(["placement", "demo"])
                .output()
                .unwrap()
                .status
                .success()
        };
        wait_for("the database is made", || known().then_some(()));
    }
    confirm(&net, "/met");
    net
}

/// A put that both members are to have on disk: its exit code, answer and error.
fn put(host: &Host, key: &str, deadline: &str, request: &str) -> (Option<i32>, Value, String) {
    let mut command = host.inside(program().to_str().unwrap());
    command.args([
        "put",
        key,
        "v",
        "--db",
        "demo",
        "--json",
        "--require",
        "2",
        "--deadline",
        deadline,
        "--request",
        request,
    ]);
    let done = command.output().unwrap();
    let answer = serde_json::from_slice(&done.stdout).unwrap_or_default();
    (
        done.status.code(),
        answer,
        String::from_utf8(done.stderr).unwrap(),
    )
}

fn request(number: u128) -> String {
    format!("{number:032x}")
}

/// Each of them writes, and both have it.
fn confirm(net: &Net, key: &str) {
    for (side, host) in net.hosts.iter().enumerate() {
        let logs = || net.hosts.each_ref().map(Host::log).join("\n---\n");
        let answer = wait_for(&format!("{key} of {side}"), || {
            let (code, answer, said) = put(
                host,
                &format!("{key}/{side}"),
                "20s",
                &request(rand::random()),
            );
            assert!(
                [Some(0), Some(3), Some(4)].contains(&code),
                "{said}\n{}",
                logs()
            );
            (code == Some(0)).then_some(answer)
        });
        assert_eq!(strings(&answer["holders"]).len(), 2, "{answer}");
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn situation_03_the_only_other_holder_is_cut_off_one_way() {
    // Nobody is called dead: whoever is alone would write nothing.
    let mut net = two_members("300000");
    for (number, cut) in [[true, false], [false, true]].into_iter().enumerate() {
        net.wire.be(Weather::cut(cut));
        let writes = [0, 1].map(|side| {
            let (key, request) = (
                format!("/cut/{number}/{side}"),
                request((number * 2 + side + 1) as u128),
            );
            // After a pause of the machine it may know nothing in time, not even that it is written here.
            let said = wait_for("it says what was written", || {
                let (code, _, said) = put(&net.hosts[side], &key, "1s", &request);
                assert_eq!(code, Some(4), "neither hears that the other has it: {said}");
                said.contains("written as").then_some(said)
            });
            (side, key, request, said)
        });
        net.wire.be(Weather::default());
        for (side, key, request, said) in writes {
            let answer = wait_for("the retry is confirmed", || {
                let (code, answer, _) = put(&net.hosts[side], &key, "20s", &request);
                (code == Some(0)).then_some(answer)
            });
            assert!(
                said.contains(answer["dot"].as_str().unwrap()),
                "the first outcome: {said} {answer}"
            );
            assert_eq!(strings(&answer["holders"]).len(), 2, "{answer}");
        }
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn g10_members_find_each_other_after_an_address_went_and_another_came() {
    let net = two_members("3000");
    for (number, (from, to)) in [("10.77.0.2", "10.77.0.9"), ("10.77.0.9", "10.77.0.2")]
        .into_iter()
        .enumerate()
    {
        net.hosts[1].ip(&["addr", "del", &format!("{from}/24"), "dev", DEVICE]);
        for (side, host) in net.hosts.iter().enumerate() {
            let (code, _, said) = put(
                host,
                &format!("/away/{number}/{side}"),
                "500ms",
                &request(rand::random()),
            );
            assert!(
                [Some(3), Some(4)].contains(&code),
                "confirmed without a network: {said}"
            );
        }
        std::thread::sleep(Duration::from_secs(4));
        net.hosts[1].ip(&["addr", "add", &format!("{to}/24"), "dev", DEVICE]);
        confirm(&net, &format!("/back/{number}"));
    }
}
