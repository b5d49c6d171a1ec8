//! Revocations and purges that a node has missed.

use std::sync::Barrier;

use harness::http::request;
use harness::wait_for;

use super::accidents::three_members;
use super::{Host, join};

#[test]
fn revoked_token_changes_nothing_through_a_restarting_member() {
    let [first, second, mut third] = three_members();
    let create = |name, token| {
        first.run(&[
            "token",
            "create",
            name,
            "--scope",
            "read,write,admin",
            "--require-tokens",
            "--token",
            token,
        ])
    };
    let root = create("root", "");
    let leaked = format!("Bearer {}", create("leaked", &root));
    let url = third.0.url();
    let send = |method, path: &str| {
        request(&url, method, path, &[("authorization", &leaked)], b"").unwrap()
    };
    wait_for("the token to arrive", || {
        send("GET", "/v1/token").text().contains("leaked")
    });
    third.0.stop();
    first.run(&[
        "token",
        "revoke",
        &leaked["Bearer ".len()..],
        "--token",
        &root,
    ]);
    // Frozen members make the requests arrive before the first sync.
    first.0.freeze();
    second.0.freeze();
    third.spawn(&["up"]);
    third.0.wait_up();
    let changes = [
        ("POST", "/v1/fleet/invitations"),
        ("DELETE", "/v1/databases/default"),
        ("PUT", "/v1/databases/default/keys/late?durability=local"),
        ("POST", "/v1/databases/default/purge?prefix=/"),
    ];
    let started = Barrier::new(changes.len() + 1);
    std::thread::scope(|scope| {
        for (method, path) in changes {
            let started = &started;
            let send = &send;
            scope.spawn(move || {
                started.wait();
                let response = send(method, path);
                assert!(
                    [401, 503].contains(&response.status),
                    "{path}: {response:?}"
                );
                assert_eq!(response.json()["outcome"], "not_written", "{path}");
            });
        }
        started.wait();
        assert_eq!(send("GET", "/v1/token").status, 200);
        first.0.resume();
        second.0.resume();
    });
    assert_eq!(third.run(&["ls", "/", "--token", &root]).trim(), "/kept");
}

#[test]
fn purge_is_pending_while_an_edge_replica_is_offline() {
    let member = Host::started(&["up"]);
    member.put("/secret");
    let mut replica = Host::started(&join(&member.run(&["invite", "--replica", "default"])));
    wait_for("the value to arrive", || replica.has("/secret"));
    let pending = format!("{} unreachable", replica.0.peer_id());
    replica.0.stop();
    let output = member.output(&["purge", "/secret"]);
    assert!(
        String::from_utf8_lossy(&output.stdout).contains(&pending),
        "{output:?}"
    );
    assert_eq!(output.status.code(), Some(3));
    replica.start(&["up"]);
    wait_for("the purge", || {
        member.output(&["purge", "--status"]).status.success()
    });
    assert!(!replica.has("/secret"));
}
