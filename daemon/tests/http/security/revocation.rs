//! Requests at a member that has missed a revocation.

use std::thread;
use std::time::Duration;

use harness::{Fleet, Links, wait_for, wait_ok};
use serde_json::json;

use super::{User, open_stream, read_until};

/// A fleet of three with the key `/a/kept`, its root token, and the holders of `d`.
fn start(holders: usize, delay: Duration) -> (Fleet, Links, User, Vec<usize>) {
    start_with(holders, delay, false)
}

fn start_with(holders: usize, delay: Duration, trusts: bool) -> (Fleet, Links, User, Vec<usize>) {
    let mut fleet = Fleet::new(env!("CARGO_BIN_EXE_kvdb"), 3)
        .with("KVDB_HTTP_TRUST_TOKENS_OFFLINE", trusts.to_string())
        .with("KVDB_DATABASES", "d")
        .with("KVDB_FLEET_HOLDERS", holders.to_string())
        .with("KVDB_FLEET_DEADLINE_MS", "60000")
        .with("KVDB_FLEET_DEAD_MS", "300000");
    let links = Links::install(&mut fleet);
    for from in fleet.members() {
        fleet.members().for_each(|to| links.delay(from, to, delay));
    }
    fleet.start();
    let holders = fleet.wait_converged("d");
    let first = &fleet[holders[0]];
    wait_ok("a put", || {
        first.request("PUT", "/v1/databases/d/keys/a/kept", "")
    });
    let root = User::root(&first.url());
    (fleet, links, root, holders)
}

/// Sends requests to a member that is cut off while `tenant` is revoked, and returns their statuses after it has reconnected.
fn send_after_revocation<const N: usize>(
    (links, member): (&Links, usize),
    root: &User,
    requests: [(&User, &str, &str); N],
) -> [u16; N] {
    let observer = root.at(&requests[0].0.url);
    for (user, ..) in requests {
        wait_for("the token", || {
            user.send("GET", "/v1/token", "").json()["source"] == "fleet"
        });
    }
    links.isolate(member);
    root.check("DELETE", "/v1/tokens/tenant", 200);
    // Until its lease on the registry ends, the member has no reason to ask.
    thread::sleep(hoarder::limits::REGISTRY_LEASE);
    thread::scope(|scope| {
        let sent =
            requests.map(|(user, method, path)| scope.spawn(move || user.send(method, path, "")));
        let waiting = format!("kvdb_budget_used{{resource=\"requests\"}} {N}\n");
        wait_for("the requests to wait", || {
            observer
                .check("GET", "/metrics", 200)
                .text()
                .contains(&waiting)
        });
        links.heal();
        sent.map(|request| request.join().unwrap().status)
    })
}

#[test]
#[ignore = "slow"]
fn revocation_ends_only_the_waiting_writes_of_its_token() {
    revoke_while_a_holder_is_cut_off(Duration::ZERO);
}

#[test]
#[ignore = "slow"]
fn refused_delegation_is_not_retried_after_a_revocation() {
    revoke_while_a_holder_is_cut_off(Duration::from_millis(20));
}

fn revoke_while_a_holder_is_cut_off(delay: Duration) {
    let (fleet, links, root, holders) = start(3, delay);
    // The holder measures its links while it serves calls.
    for _ in 0..5 {
        wait_for("a put", || {
            root.at(&fleet[holders[2]].url())
                .send("PUT", "keys/b", "")
                .status
                == 200
        });
    }
    let url = fleet[holders[2]].url();
    let tenant = root.create_tenant().at(&url);
    let other = root
        .create("other", &json!({ "scopes": ["write"] }))
        .at(&url);
    let requests = [
        (&tenant, "PUT", "keys/a/late"),
        (&tenant, "POST", "delete-prefix?prefix=/a"),
        (&other, "PUT", "keys/b"),
    ];
    let statuses = send_after_revocation((&links, holders[2]), &root, requests);
    assert_eq!(statuses, [503, 503, 200]);
    root.check("GET", "keys/a/late", 404);
    root.check("GET", "keys/a/kept", 200);
}

#[test]
#[ignore = "slow"]
fn member_that_missed_a_revocation_forwards_no_write() {
    let (fleet, links, root, holders) = start(2, Duration::ZERO);
    let outsider = fleet.members().find(|it| !holders.contains(it)).unwrap();
    let url = fleet[outsider].url();
    let tenant = root.create_tenant().at(&url);
    let other = root
        .create("other", &json!({ "scopes": ["write"] }))
        .at(&url);
    let requests = [
        (&tenant, "PUT", "keys/a/late"),
        (&tenant, "DELETE", "keys/a/kept?durability=local"),
        (&other, "PUT", "keys/b"),
    ];
    let statuses = send_after_revocation((&links, outsider), &root, requests);
    assert_eq!(statuses, [503, 503, 200]);
    root.check("GET", "keys/a/late", 404);
    root.check("GET", "keys/a/kept", 200);
}

/// Returns `tenant` at the last holder, which is cut off and has missed that token's revocation.
fn revoke_unnoticed((fleet, links, root, holders): &(Fleet, Links, User, Vec<usize>)) -> User {
    let tenant = root.create_tenant().at(&fleet[holders[2]].url());
    wait_for("a local write", || {
        tenant.send("PUT", "keys/a/own?durability=local", "").status == 200
    });
    links.isolate(holders[2]);
    root.check("DELETE", "/v1/tokens/tenant", 200);
    thread::sleep(hoarder::limits::REGISTRY_LEASE);
    tenant
}

#[test]
#[ignore = "slow"]
fn isolated_member_refuses_stored_tokens_at_every_durability() {
    let all = start(3, Duration::ZERO);
    let tenant = revoke_unnoticed(&all);
    let (fleet, links, root, _) = &all;
    for options in ["durability=local", "durability=prefer(2)", "attempt=true"] {
        let path = format!("keys/a/late?{options}&deadline_ms=3000");
        let refusal = tenant.check("PUT", &path, 503).text();
        assert!(refusal.contains("http.trust_tokens_offline"), "{refusal}");
    }
    tenant.check("GET", "keys/a/kept?stale=true", 200);
    links.heal();
    for member in fleet.members() {
        wait_for("the key to be absent", || {
            let root = root.at(&fleet[member].url());
            root.send("GET", "keys/a/late", "").status == 404
        });
    }
}

#[test]
#[ignore = "slow"]
fn isolated_member_can_be_configured_to_trust_stored_tokens() {
    let all = start_with(3, Duration::ZERO, true);
    revoke_unnoticed(&all).check("PUT", "keys/a/late?durability=local", 200);
}

#[test]
#[ignore = "slow"]
fn returning_member_sends_no_data_from_after_a_revocation() {
    let (mut fleet, _links, root, holders) = start(3, Duration::ZERO);
    let late = holders[2];
    for round in 0..6 {
        let tenant = root.create_tenant().at(&fleet[late].url());
        wait_for("the token", || {
            tenant.send("GET", "keys/a/kept", "").status == 200
        });
        let restarts = round % 2 == 1;
        let watch = (!restarts).then(|| open_stream(&tenant.client(), "watch?prefix=/a"));
        if restarts {
            fleet[late].kill();
        } else {
            fleet[late].freeze();
        }
        wait_for("the revocation", || {
            matches!(
                root.send("DELETE", "/v1/tokens/tenant", "").status,
                200 | 404
            )
        });
        let key = format!("keys/a/after/{round}");
        let put = format!("{key}?durability=local");
        wait_for("a put", || root.send("PUT", &put, "").status == 200);
        thread::sleep(hoarder::limits::REGISTRY_LEASE);
        if restarts {
            fleet[late].spawn();
            fleet[late].wait_up();
        } else {
            fleet[late].resume();
        }
        loop {
            match tenant.send("GET", &format!("{key}?stale=true"), "").status {
                401 => break,
                status => assert_ne!(status, 200, "round {round}"),
            }
        }
        if let Some(watch) = watch {
            let text = read_until(watch, "unauthorized");
            assert!(!text.contains(&format!("/after/{round}")), "{text}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn isolated_sole_holder_refuses_stored_tokens() {
    let (fleet, links, root, holders) = start(1, Duration::ZERO);
    let tenant = root.create_tenant();
    tenant.check("PUT", "keys/a/own", 200);
    let other = root.at(&fleet[(holders[0] + 1) % 3].url());
    other.check("GET", "/v1/tokens", 200);
    links.isolate(holders[0]);
    other.check("DELETE", "/v1/tokens/tenant", 200);
    thread::sleep(hoarder::limits::REGISTRY_LEASE);
    tenant.check("PUT", "keys/a/late?deadline_ms=1000", 503);
}

#[test]
#[ignore = "slow"]
fn restarted_survivor_of_a_pair_accepts_stored_tokens() {
    let mut fleet = Fleet::new(env!("CARGO_BIN_EXE_kvdb"), 2).with("KVDB_DATABASES", "d");
    fleet.start();
    fleet.wait_converged("d");
    let root = User::root(&fleet[0].url());
    wait_for("a put", || root.send("PUT", "keys/a", "").status == 200);
    fleet[1].kill();
    fleet[0].kill();
    fleet[0].spawn();
    fleet[0].wait_up();
    wait_for("a local write", || {
        root.send("PUT", "keys/a?durability=local", "").status == 200
    });
}
