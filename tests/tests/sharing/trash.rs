//! Which nodes have a trash, who may read it, and what keeps or erases it.

use harness::{Node, output, program, stdout, wait_for};
use kvdb_client::api::LostValue;

use super::{NOTES, peers, run, start, subscribe};
use crate::purge::on_disk;
use crate::support::noise;

pub(super) fn pair() -> [Node; 2] {
    let [a, b] = peers();
    subscribe(&b, &run(&a, "share notes"));
    [a, b]
}

#[track_caller]
pub(super) fn lost(node: &Node, path: &str) -> Vec<LostValue> {
    let lines = run(node, &format!("trash {path} --json"));
    let parse = |line| serde_json::from_str(line).unwrap();
    lines.lines().map(parse).collect()
}

/// Checks a command's exit code, and returns its standard error.
#[track_caller]
pub(super) fn fails(node: &Node, line: &str, code: i32) -> String {
    let mut command = node.cli(&line.split(' ').collect::<Vec<_>>());
    let result = output(command.env("KVDB_DB", "notes"), "");
    let message = String::from_utf8(result.stderr).unwrap();
    assert_eq!(result.status.code(), Some(code), "{line}: {message}");
    message
}

/// Waits until a subscriber has purged its own copy. Only the owner knows the states of the others.
#[track_caller]
pub(super) fn wait_purged(node: &Node) {
    let done = format!("{} done", node.peer_id());
    let mut command = node.cli(&["purge", "--status", "--db", "notes"]);
    wait_for("the purge", || {
        let states = String::from_utf8(output(&mut command, "").stdout).unwrap();
        states.contains(&done).then_some(()).ok_or(states)
    });
}

pub(super) fn discard_history(node: &Node) {
    wait_for("an empty history", || {
        run(node, "compact --min-age-seconds 0 --max-bytes 0 --alone");
        node.json(NOTES).unwrap()["history_bytes"] == 0
    });
}

/// A stopped peer whose only data is one value in its trash.
fn peer_with_a_loss() -> Node {
    let [mut node] = peers();
    for line in ["db create notes", "put /k old", "rm /k"] {
        run(&node, line);
    }
    node.stop();
    node
}

fn up(node: &mut Node, flags: &[&str]) {
    node.spawn_command(&mut node.server(&[&["up"], flags].concat()));
}

#[track_caller]
fn assert_has_no_trash(node: &Node, cause: &str) {
    for line in ["trash", "trash --empty", "undo /k", "undo -r / --since 1h"] {
        let message = fails(node, line, 2);
        assert!(message.contains(cause), "{message}");
        assert!(message.contains("backup"), "{message}");
    }
    let status = node.status();
    assert!(status["trash"].is_null());
    assert!(status["no_trash"].as_str().unwrap().contains(cause));
}

#[test]
fn store_remembers_the_trash_until_the_setting_turns_it_off() {
    let mut plain = Node::new(program());
    plain.set("KVDB_P2P_ENABLED", "false").start();
    assert_has_no_trash(&plain, "store.trash");

    let mut node = peer_with_a_loss();
    node.set("KVDB_P2P_ENABLED", "false").start();
    let status = node.status();
    assert_eq!(status["trash"]["entries"], 1);
    assert_eq!(status["trash"]["oldest_ms"], lost(&node, "/")[0].lost_ms);
    node.stop();
    start(node.set("KVDB_STORE_TRASH", "false"));
    assert_has_no_trash(&node, "store.trash");
    node.stop();
    node.set("KVDB_STORE_TRASH", "true").start();
    assert_eq!(lost(&node, "/"), []);
}

#[test]
fn joining_a_fleet_erases_the_trash_but_a_refused_join_does_not() {
    let mut founder = Node::new(program());
    up(&mut founder, &[]);
    founder.wait_ready();
    run(&founder, "db create notes");
    for (invite, cause) in [
        ("invite --replica notes", "an edge replica has no trash"),
        ("invite", "a fleet has no trash"),
    ] {
        let token = run(&founder, invite);
        let mut node = peer_with_a_loss();
        up(&mut node, &["--join", &token]);
        assert_eq!(node.wait_exit().code(), Some(2));
        let join = ["--leave-peers", "--join", &token];
        up(&mut node, &[&join[..], &["--store-trash", "true"]].concat());
        assert_eq!(node.wait_exit().code(), Some(2));
        assert!(node.log().contains("remove store.trash = true"));
        start(&mut node);
        assert_eq!(lost(&node, "/").len(), 1);
        node.stop();

        up(&mut node, &join);
        node.wait_up();
        node.wait_log("turned the trash off, and erased it");
        assert_has_no_trash(&node, cause);
    }
}

#[test]
fn purge_erases_every_trash_and_a_later_catch_up_keeps_newer_entries() {
    let [a, mut b] = pair();
    let secrets = [noise(1, 100), noise(2, 5_000)];
    for secret in &secrets {
        let path = format!("{NOTES}/keys/secret?durability=require(2)&deadline_ms=60000");
        assert_eq!(a.request("PUT", &path, secret).unwrap().status, 200);
    }
    run(&a, "rm /secret --require 2 --deadline 1m");
    let has_secret = |node: &Node| {
        let data = node.path("data");
        secrets.iter().any(|secret| on_disk(&data, secret))
    };
    for node in [&a, &b] {
        discard_history(node);
        assert_eq!(lost(node, "/").len(), 2);
        assert!(has_secret(node));
    }
    assert!(fails(&a, "purge /secret --wait 1m", 0).contains("trash of database notes"));
    for node in [&a, &b] {
        assert_eq!(lost(node, "/"), []);
        assert!(!has_secret(node));
    }

    for line in ["put /newer 1", "rm /newer", "put /missed 2"] {
        run(&a, &format!("{line} --require 2 --deadline 1m"));
    }
    b.stop();
    run(&a, "rm /missed");
    discard_history(&a);
    start(&mut b);
    wait_for("the catch-up", || run(&b, "ls").is_empty());
    run(&b, "wait --wait 1m");
    wait_purged(&b);
    run(&b, "undo -r / --since 1h");
    assert_eq!(run(&b, "ls --values"), "/missed\t2\n/newer\t1");
}

#[test]
fn peer_that_is_killed_and_restored_purges_again() {
    let [b, mut a] = pair();
    run(&a, "put /secret old --require 2 --deadline 1m");
    stdout(a.cli(&["backup"]).arg(a.path("backup")));
    run(&b, "purge /secret --wait 1m");
    a.kill();
    std::fs::remove_dir_all(a.path("data")).unwrap();
    let directories = [a.path("backup"), a.path("data")];
    stdout(a.cli(&["restore", "--keep-identity"]).args(directories));
    start(&mut a);
    wait_purged(&a);
    assert_eq!(lost(&a, "/"), []);
    fails(&a, "undo /secret", 1);
}

#[test]
fn backup_contains_the_trash() {
    let mut node = peer_with_a_loss();
    start(&mut node);
    stdout(node.cli(&["backup"]).arg(node.path("backup")));
    let mut restored = Node::new(program());
    let directories = [node.path("backup"), restored.path("data")];
    stdout(restored.cli(&["restore"]).args(directories));
    restored.start();
    assert!(fails(&restored, "undo /k", 0).contains("may be incomplete"));
    assert_eq!(run(&restored, "get /k"), "old");
}

#[test]
fn rollback_keeps_the_trash() {
    let [mut a, mut x] = pair();
    for line in ["put /k old", "rm /k"] {
        run(&a, &format!("{line} --require 2 --deadline 1m"));
    }
    let removal = format!("subscribers notes --remove {}", x.peer_id());
    x.stop();
    run(&a, &removal);
    a.stop();
    start(&mut x);
    run(&x, "put /refused x");
    start(&mut a);
    subscribe(&x, &run(&a, "share notes"));
    assert_eq!(run(&x, "ls"), "");
    run(&x, "undo /k --require 2 --deadline 1m");
    assert_eq!(run(&a, "get /k"), "old");
}

#[test]
fn trash_needs_an_admin_token_that_covers_the_keys() {
    let [node] = peers();
    for line in ["db create notes", "put /a 1", "put /a/1 2", "rm -r /"] {
        run(&node, line);
    }
    let create = "token create root --scope read,write,admin --require-tokens";
    let root = run(&node, create);
    let token = |rest: &str| run(&node, &format!("token create {rest} --token {root}"));
    let user = token("user --scope read,write");
    let tenant = token("tenant --scope admin,write --db notes --prefix /a");
    let auditor = token("auditor --scope admin");
    assert_eq!(lost(&node, &format!("/ --token {auditor}")).len(), 2);
    assert!(fails(&node, &format!("undo /a --token {auditor}"), 2).contains("write"));
    for line in ["trash", "trash --empty", "undo /a", "undo -r / --since 1h"] {
        assert!(fails(&node, &format!("{line} --token {user}"), 2).contains("admin"));
        assert!(fails(&node, &format!("{line} --token {tenant}"), 2).contains("limited"));
    }
    let entries = lost(&node, &format!("/a --token {tenant}"));
    let keys: Vec<_> = entries.iter().map(|entry| &entry.key).collect();
    assert_eq!(keys, ["/a/1"]);
    run(&node, &format!("undo -r /a --since 1h --token {tenant}"));
    assert_eq!(run(&node, &format!("ls --token {user}")), "/a/1");
}
