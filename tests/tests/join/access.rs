//! Uninvited nodes, removed nodes and edge replicas.

use harness::{loopback, wait_for};

use super::{Host, join};

impl Host {
    pub(super) fn has(&self, key: &str) -> bool {
        self.output(&["get", key, "--stale"]).status.success()
    }

    #[track_caller]
    pub(super) fn put(&self, key: &str) {
        wait_for("a put to succeed", || {
            self.output(&["put", key, "v"]).status.success()
        });
    }

    #[track_caller]
    pub(super) fn assert_fails(&self, args: &[&str], reason: &str) {
        let output = self.output(args);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && message.contains(reason),
            "{output:?}"
        );
    }

    /// Runs a standalone node that admits the member and opens the registry.
    fn spawn_standalone(&mut self, seed: &Self, member_id: &str) {
        let data = self.data();
        let seed = loopback(seed.0.peer);
        let flags = [
            "run",
            "--databases",
            "default,_fleet",
            "--p2p-bootstrap",
            &seed,
            "--p2p-allow",
            member_id,
            "--data-dir",
            data.to_str().unwrap(),
        ];
        self.spawn(&flags);
        self.0.wait_up();
    }
}

#[test]
fn uninvited_node_gets_nothing_and_a_listed_peer_gets_no_registry() {
    let mut member = Host::started(&["up"]);
    member.put("/private");
    let mut other = Host::new();
    let member_id = member.0.peer_id();
    other.spawn_standalone(&member, &member_id);
    other.put("/outside");
    let other_id = other.0.peer_id();
    other.run(&[
        "put",
        &format!("/forgotten/{member_id}"),
        "x",
        "--db",
        "_fleet",
    ]);
    wait_for("a lasting connection", || {
        other.0.status()["peers"][0]["connected_seconds"].as_u64() >= Some(1)
    });
    assert!(!other.has("/private") && !member.has("/outside"));
    assert!(!member.run(&["peers"]).contains(&other_id));

    member.0.kill();
    member.start(&["up", "--p2p-allow", &other_id]);
    wait_for("the keys to replicate", || {
        member.has("/outside") && other.has("/private")
    });
    member.put("/still-a-member");
    assert_eq!(other.run(&["ls", "/", "--db", "_fleet"]).lines().count(), 1);
}

#[test]
fn forgotten_member_is_disconnected_everywhere_and_after_restarts() {
    let mut first = Host::started(&["up"]);
    let [mut second, mut third] = [(); 2].map(|()| Host::started(&join(&first.run(&["invite"]))));
    third.wait_three_holders();
    let id = third.0.peer_id();
    first.run(&["members", "forget", &id, "--yes"]);
    for member in [&mut first, &mut second] {
        wait_for("the peer list to change", || {
            !member.run(&["peers"]).contains(&id)
        });
    }
    wait_for("a log message", || {
        third.0.log().contains("this node was forgotten")
    });
    first.put("/later");

    // Neither a stale allow list nor discarding the membership readmits it.
    third.0.kill();
    let identity = third.data().join("identity.key");
    let saved = third.data().with_file_name("identity.key");
    std::fs::rename(&identity, &saved).unwrap();
    std::fs::remove_dir_all(third.data()).unwrap();
    std::fs::create_dir(third.data()).unwrap();
    std::fs::rename(saved, identity).unwrap();
    let first_id = first.0.peer_id();
    first.0.kill();
    third.spawn_standalone(&first, &first_id);
    third.put("/removed");
    first.start(&["up", "--p2p-allow", &id]);
    wait_for("the peer list to change", || {
        third.run(&["peers"]).contains(&first.0.peer_id())
    });
    first.put("/latest");
    assert!(!first.run(&["peers"]).contains(&id));
    assert!(!third.has("/later") && !first.has("/removed"));
}

#[test]
fn replicas_work_offline_sync_on_return_and_can_be_removed() {
    let mut member = Host::started(&["up"]);
    member.put("/before");
    member.run(&["db", "create", "secret"]);
    let token = member.run(&["invite", "--replica", "default"]);
    let mut writer = Host::started(&["up", "--join", &token, "--fleet-name", "shop"]);
    let token = member.run(&["invite", "--replica", "default", "--read-only"]);
    let mut reader = Host::started(&join(&token));
    assert_eq!(member.members().1, 1);
    assert!(
        member
            .run(&["replicas"])
            .contains("read-write name=shop databases=default")
    );
    for replica in [&mut writer, &mut reader] {
        wait_for("the keys to replicate", || replica.has("/before"));
        assert_eq!(replica.run(&["databases"]).lines().count(), 1);
        replica.assert_fails(&["db", "create", "secret"], "edge replica");
        replica.0.stop();
    }

    member.put("/missed");
    member.0.kill();
    writer.start(&["up"]);
    reader.start(&join(&token));
    for replica in [&writer, &reader] {
        assert!(replica.has("/before") && !replica.has("/missed"));
    }
    writer.run(&["put", "/offline", "v"]);
    reader.assert_fails(&["put", "/refused", "v"], "read-only replica");
    member.start(&["up"]);
    for node in [&mut member, &mut writer, &mut reader] {
        wait_for("the keys to replicate", || {
            node.has("/missed") && node.has("/offline")
        });
    }

    member.assert_fails(&["replicas", "remove", "shop"], "--yes");
    member.assert_fails(
        &["replicas", "remove", &member.0.peer_id(), "--yes"],
        "not a replica",
    );
    member.run(&["replicas", "remove", "shop", "--yes"]);
    member.put("/after");
    wait_for("the keys to replicate", || reader.has("/after"));
    wait_for("the status to change", || {
        writer.run(&["status"]).contains("was removed")
    });
    writer.0.wait_condition("removed");
    assert!(writer.has("/offline") && !writer.has("/after"));
    writer.assert_fails(&["put", "/refused", "v"], "read-only replica");
    assert_eq!(member.run(&["replicas"]).lines().count(), 1);
}
