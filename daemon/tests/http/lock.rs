//! `kvdb lock`, and leases on a standalone node. The conformance suite covers fleets.

use std::time::Duration;

use harness::{Process, wait_for};
use kvdb_client::Client;
use rustix::process::Signal;

use crate::support::{TestNode, command, failed};

/// A shell and its child, which both hold the output open, and print again only if they survive.
const BUSY: &str = "(echo started; sleep 60; echo survived); echo survived";

fn spawn(node: &TestNode, ttl: &str, script: &str) -> Process {
    let mut lock = command(&["lock", "/l", "--ttl", ttl, "--", "sh", "-c", script]);
    Process::piped(lock.env("KVDB_SERVER", node.url()))
}

fn is_free(node: &TestNode) -> bool {
    node.kvdb(&["get", "/l"], b"").status.code() == Some(1)
}

#[test]
fn lock_excludes_and_fences_until_its_command_exits() {
    let node = TestNode::start();
    let mut owner = spawn(&node, "1h", "printenv KVDB_LOCK_FENCE; read -r _; exit 7");
    let batch = owner.read_line().unwrap() + "\n" + r#"{"put": "/a", "value": ""}"#;
    let mut waiter = spawn(&node, "1h", "true");
    let impatient = node.kvdb(&["lock", "/l", "--wait", "50ms", "--", "true"], b"");
    assert_eq!(failed(&impatient).0, 1);
    assert!(node.kvdb(&["batch"], batch.as_bytes()).status.success());
    assert_eq!(waiter.exit_status(), None);
    assert_eq!(owner.wait().code(), Some(7));
    assert!(waiter.wait().success() && is_free(&node));
    assert_eq!(failed(&node.kvdb(&["batch"], batch.as_bytes())).0, 1);
}

#[test]
fn bad_input_leaves_the_lock_free() {
    let node = TestNode::start();
    for args in [
        &["lock", "/l"][..],
        &["lock", "..", "--", "true"],
        &["lock", "/l", "--ttl", "10ms", "--", "true"],
        &["lock", "/l", "--", "/no/such/program"],
    ] {
        assert_eq!(failed(&node.kvdb(args, b"")).0, 2, "{args:?}");
    }
    assert!(is_free(&node));
}

#[test]
fn command_ends_with_a_signalled_owner() {
    let node = TestNode::start();
    for (signal, code) in [(Signal::TERM, Some(143)), (Signal::KILL, None)] {
        let mut owner = spawn(&node, "1h", BUSY);
        owner.read_line().unwrap();
        owner.signal(signal);
        assert_eq!((owner.read_line(), owner.wait().code()), (None, code));
        assert_eq!(is_free(&node), code.is_some());
    }
}

#[test]
fn lost_lock_kills_a_command_that_ignores_sigterm() {
    let node = TestNode::start();
    let mut owner = spawn(&node, "9s", &format!("trap '' TERM; {BUSY}"));
    owner.read_line().unwrap();
    assert!(node.kvdb(&["put", "/l", "other"], b"").status.success());
    assert_eq!((owner.read_line(), owner.wait().code()), (None, Some(4)));
    assert!(!is_free(&node));
}

#[test]
fn dropped_lease_is_released() {
    let node = TestNode::start();
    let (client, name) = (Client::new([node.url()]).unwrap(), "d".parse().unwrap());
    let (key, ttl) = ("/l".parse().unwrap(), Duration::from_secs(3_600));
    drop(client.database(&name).lock(&key, ttl).unwrap());
    wait_for("the blocking release", || is_free(&node));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let database = client.to_async().unwrap().database(&name);
    drop(runtime.block_on(database.lock(&key, ttl)).unwrap());
    wait_for("the async release", || is_free(&node));
}
