//! Machines that are wiped, copied or restored, and starts that meet a fault.

use std::fs;
use std::process::Command;

use harness::disk::{Disk, Field};
use harness::{free_port, loopback, stdout, wait_for};

use super::{Host, SECRET, join};

pub(super) fn three_members() -> [Host; 3] {
    let first = Host::started(&["up"]);
    let [second, third] = [(); 2].map(|()| Host::started(&join(&first.run(&["invite"]))));
    first.wait_three_holders();
    first.put("/kept");
    [first, second, third]
}

impl Host {
    pub(super) fn wipe(&mut self) {
        self.0.stop();
        fs::remove_dir_all(self.data()).unwrap();
    }

    /// A copy of this stopped host's directory, on another address.
    fn copy(&self) -> Self {
        let copy = Self::new();
        fs::create_dir_all(copy.data()).unwrap();
        stdout(
            Command::new("cp")
                .arg("-aT")
                .args([self.data(), copy.data()]),
        );
        copy
    }

    fn wait_saved(&self, other: &Self) {
        let saved = || fs::read_to_string(self.data().join("peers")).unwrap_or_default();
        wait_for("a saved address", || {
            saved().contains(&loopback(other.0.peer))
        });
    }

    fn has_at(&self, servers: &str) -> bool {
        self.output(&["get", "/kept", "--server", servers])
            .status
            .success()
    }

    fn take_new_identity(&mut self) {
        self.0.stop();
        self.run(&[
            "init",
            "--new-identity",
            "--data-dir",
            self.data().to_str().unwrap(),
        ]);
    }
}

/// Follows the `StatefulSet` controller: one pod at a time, each at a new address, and the next as soon as its probe passes.
#[test]
fn rollout_that_replaces_every_volume_keeps_serving() {
    let manifest = include_str!("../../../packaging/kubernetes.yaml");
    let start = |pods: &mut [Host; 3], at: usize| {
        let seeds = pods.each_ref().map(|pod| loopback(pod.0.peer)).join(",");
        for name in ["KVDB_FLEET_EXPECT", "KVDB_FLEET_REPLACE_BY_NAME"] {
            let line = manifest.lines().find(|line| line.contains(name)).unwrap();
            pods[at].0.set(name, line.split('"').nth(1).unwrap());
        }
        pods[at]
            .0
            .set("KVDB_FLEET_SEEDS", seeds)
            .set("KVDB_FLEET_SECRET", SECRET)
            .set("KVDB_FLEET_NAME", format!("kvdb-{at}"));
        pods[at].spawn(&["up"]);
    };
    let mut pods = [(); 3].map(|()| Host::new());
    (0..3).for_each(|at| start(&mut pods, at));
    for pod in &mut pods {
        pod.0.wait_ready();
    }
    pods[0].wait_three_holders();
    for at in (0..3).rev() {
        pods[at].wipe();
        pods[(at + 1) % 3].put(&format!("/{at}"));
        pods[at].0.peer = free_port();
        start(&mut pods, at);
        pods[at].0.wait_ready();
    }
    assert_eq!(pods[0].run(&["ls", "/"]).lines().count(), 3);
    assert_eq!(pods[0].members(), (3, 3));
}

#[test]
fn wiped_founder_is_not_ready_and_clients_avoid_it() {
    let [mut first, second, third] = three_members();
    first.wipe();
    first.spawn(&["up"]);
    first.0.wait_condition("foreign_fleet");
    assert_eq!(first.0.get("/readyz").unwrap().status, 503);
    let urls = [&first, &second, &third].map(|host| host.0.url());
    // A server that responds late has no vote.
    wait_for("the old fleet's key", || first.has_at(&urls.join(",")));
    wait_for("a refusal to choose", || {
        let output = first.output(&["get", "/kept", "--server", &urls[..2].join(",")]);
        String::from_utf8_lossy(&output.stderr).contains("different fleets")
    });
    first.run(&["invite"]);
    first.0.wait_ready();
}

#[test]
fn copied_member_is_named_on_both_sides_and_joins_with_a_new_identity() {
    let [first, _second, mut third] = three_members();
    third.wait_saved(&first);
    third.0.stop();
    let mut copy = third.copy();
    third.start(&["up"]);
    let token = first.run(&["invite"]);
    copy.spawn(&join(&token));
    copy.0.wait_condition("duplicate_identity");
    third.0.wait_condition("duplicate_identity");
    assert!(copy.0.log().contains("invitation is not redeemed"));
    wait_for("a write to the copy", || {
        copy.output(&["put", "/local", "v", "--local"])
            .status
            .success()
    });
    copy.take_new_identity();
    copy.assert_refused(&["up"], "join that fleet with an invitation");
    copy.start(&join(&token));
    wait_for("the copy's write", || first.has("/local"));
    assert_eq!(first.members().1, 4);
}

#[test]
fn copied_standalone_peer_is_named_on_both_sides_and_keeps_its_writes() {
    let run = |host: &mut Host| {
        host.0.set("KVDB_P2P_NETWORK_KEY", harness::NETWORK_KEY);
        host.spawn(&["run", "--data-dir", host.data().to_str().unwrap()]);
        host.0.wait_up();
    };
    let [mut seed, mut original] = [(); 2].map(|()| Host::new());
    run(&mut seed);
    original.0.bootstrap(&[seed.0.peer]);
    run(&mut original);
    original.wait_saved(&seed);
    original.0.stop();
    let mut copy = original.copy();
    for twin in [&mut original, &mut copy] {
        run(twin);
    }
    original.0.wait_condition("duplicate_identity");
    copy.0.wait_condition("duplicate_identity");
    copy.put("/from-copy");
    copy.take_new_identity();
    run(&mut copy);
    wait_for("the copy's write", || original.has("/from-copy"));
}

#[test]
fn restored_fleet_finds_its_members() {
    let mut hosts = three_members();
    for (at, host) in hosts.iter().enumerate() {
        host.wait_saved(&hosts[(at + 1) % 3]);
        host.run(&["backup", "backup"]);
    }
    hosts.iter_mut().for_each(Host::wipe);
    for host in &mut hosts {
        let output = host.output(&[
            "restore",
            "backup",
            host.data().to_str().unwrap(),
            "--keep-identity",
        ]);
        assert!(String::from_utf8_lossy(&output.stderr).contains("revocations"));
        host.spawn(&["up"]);
    }
    wait_for("the restored key", || hosts[0].has_at(&hosts[0].0.url()));
}

#[test]
fn restart_needs_no_secret_and_a_transient_cause_exits_3() {
    let mut host = Host::new();
    let secret = host.0.path("secret");
    let seed = loopback(host.0.peer);
    fs::write(&secret, SECRET).unwrap();
    let up = [
        "up",
        "--fleet-secret-file",
        "secret",
        "--fleet-expect",
        "1",
        "--fleet-seeds",
        &seed,
    ];
    host.start(&up);
    host.0.stop();
    fs::remove_file(secret).unwrap();
    // No interface has an address that is reserved for documentation.
    for listen in [
        "--p2p-listen=/ip4/203.0.113.77/tcp/1",
        "--http-listen=203.0.113.77:1",
    ] {
        host.spawn(&["up", listen, "--http-require-tokens=true"]);
        assert_eq!(host.0.wait_exit().code(), Some(3));
    }
    host.start(&up);
    assert!(host.0.log().contains("admits no new nodes"));
}

#[test]
#[cfg(target_os = "linux")]
fn standalone_node_with_a_hung_disk_is_not_ready() {
    let mut node = Host::new().0;
    let disk = Disk::under(&mut node);
    node.start();
    disk.set(Field::SyncNs, 600_000_000_000);
    let _put = harness::Process::spawn(&mut node.cli(&["put", "/a", "b"]));
    node.wait_condition("disk_stalled");
    assert_eq!(node.get("/readyz").unwrap().status, 503);
}
