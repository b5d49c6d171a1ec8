//! Data directories and backups written by release d7badaa keep opening. `scripts/golden.sh` generated them and describes them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::{Node, PATIENCE, program};

/// The CLI's exit code for "nothing was written, try again".
const RETRY: i32 = 3;

fn fixture(path: &str) -> PathBuf {
    // Read at run time: one target directory serves several checkouts.
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap())
        .join("golden/d7badaa")
        .join(path)
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
            // Git does not preserve the mode of private keys.
            fs::set_permissions(target, fs::Permissions::from_mode(0o600)).unwrap();
        }
    }
}

/// A stopped node whose directory holds a copy of the fixture's `part`, `data` or `backup`.
fn node_with(home: &str, part: &str) -> Node {
    let node = Node::new();
    copy(&fixture(home).join(part), &node.dir.path().join(part));
    node
}

/// Runs the CLI in the node's directory and returns its output. Retries only while the node is not ready.
fn cli(node: &Node, args: &[&str]) -> String {
    let end = Instant::now() + PATIENCE;
    loop {
        let mut command = Command::new(program());
        command
            .env_clear()
            .env("KVDB_SERVER", format!("http://127.0.0.1:{}", node.http));
        let output = command
            .current_dir(node.dir.path())
            .args(args)
            .output()
            .unwrap();
        if output.status.success() {
            return String::from_utf8(output.stdout).unwrap();
        }
        assert!(
            output.status.code() == Some(RETRY) && Instant::now() < end,
            "{args:?}: {output:?}\n{}",
            node.log()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn document(node: &Node, path: &str) -> Value {
    serde_json::from_str(&node.get(path).unwrap().1).unwrap()
}

/// Checks every key, value, sibling, dot, stamp and expiry against the exports in a fixture directory.
fn assert_contents(node: &Node, expected: &str, databases: &[&str]) {
    for database in databases {
        let expected =
            fs::read_to_string(fixture(expected).join(format!("{database}.ndjson"))).unwrap();
        let found = cli(node, &["export", "--siblings", "--db", database]);
        assert_eq!(
            found.lines().count(),
            expected.lines().count(),
            "{database}"
        );
        for (found, expected) in found.lines().zip(expected.lines()) {
            assert_eq!(found, expected, "{database}");
        }
    }
}

fn assert_databases(node: &Node, expected: &[&str]) {
    let listing = document(node, "/v1/databases");
    let names: Vec<_> = listing["databases"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, expected);
}

/// New writes supersede the release's values, and the release's deletes count for conditions.
fn assert_writable(node: &Node, database: &str) {
    let run = |args: &[&str]| cli(node, &[args, &["--db", database]].concat());
    assert_eq!(run(&["conflicts"]).lines().count(), 1);
    run(&["put", "/siblings", "resolved"]);
    run(&["put", "/hosts/11", "back", "--if-absent"]);
    run(&["rm", "/batch/a"]);
    assert_eq!(run(&["get", "/siblings"]), "resolved");
    assert_eq!(run(&["get", "/hosts/11"]), "back");
    assert_eq!(run(&["ls", "/batch"]), "/batch/b\n");
}

fn stop_and_verify(node: &mut Node) {
    assert_eq!(node.stop(), Some(0), "{}", node.log());
    cli(node, &["verify", "--data-dir", "data"]);
}

fn restored(home: &str) -> Node {
    let node = node_with(home, "backup");
    cli(&node, &["backup", "verify", "backup"]);
    cli(&node, &["restore", "backup", "data", "--keep-identity"]);
    let identity = |home: &Path| fs::read(home.join("data/identity.key")).unwrap();
    assert_eq!(identity(node.dir.path()), identity(&fixture(home)));
    node
}

#[test]
fn standalone_directory_keeps_its_contents_and_accepts_writes() {
    let mut node = node_with("standalone", "data");
    node.start(&[]);
    assert_databases(&node, &["demo", "empty", "recent", "recreated"]);
    assert_contents(
        &node,
        "standalone/expected",
        &["demo", "empty", "recreated"],
    );
    assert_contents(&node, "standalone/after-backup", &["recent"]);
    assert_writable(&node, "demo");
    stop_and_verify(&mut node);
}

#[test]
fn standalone_backup_restores_and_accepts_further_backups() {
    let mut node = restored("standalone");
    node.start(&[]);
    assert_databases(&node, &["demo", "empty", "recreated"]);
    assert_contents(
        &node,
        "standalone/expected",
        &["demo", "empty", "recreated"],
    );
    assert_writable(&node, "demo");
    assert!(cli(&node, &["backup", "backup"]).starts_with("backup=2 "));
    cli(&node, &["backup", "verify", "backup"]);
    stop_and_verify(&mut node);
}

#[test]
fn fleet_directories_keep_their_contents_and_settings_and_accept_writes() {
    let members = fs::read_to_string(fixture("fleet/members"))
        .unwrap()
        .trim()
        .replace('\n', ",");
    let mut nodes = [1, 2, 3].map(|number| node_with(&format!("fleet/node-{number}"), "data"));
    let ports = nodes.each_ref().map(|node| node.peer);
    for node in &mut nodes {
        node.env
            .push(("KVDB_FLEET_MEMBERS", members.clone().into()));
        node.spawn(&ports);
    }
    nodes.iter_mut().for_each(Node::wait_ready);
    for node in &nodes {
        assert_contents(node, "fleet/expected", &["demo", "empty", "quorum"]);
        assert_databases(node, &["demo", "empty", "quorum"]);
        for (database, holders) in [("demo", 2), ("empty", 2), ("quorum", 3)] {
            let placement = document(node, &format!("/v1/fleet/placement/{database}"));
            assert_eq!(placement["holders"], holders, "{placement}");
            assert_eq!(placement["durability"], "require(2)", "{placement}");
        }
    }
    assert_writable(&nodes[0], "demo");
    assert_writable(&nodes[2], "quorum");
    nodes.iter_mut().for_each(stop_and_verify);
}

#[test]
fn backup_of_a_fleet_member_is_readable_as_a_standalone_node() {
    for number in 1..=3 {
        let mut node = restored(&format!("fleet/node-{number}"));
        node.start(&[]);
        assert_contents(&node, "fleet/expected", &["quorum"]);
        stop_and_verify(&mut node);
    }
}

#[test]
fn fleet_backups_restore_to_a_serving_fleet_with_old_or_new_identities() {
    for keep_identity in [true, false] {
        let mut nodes =
            [1, 2, 3].map(|number| node_with(&format!("fleet/node-{number}"), "backup"));
        for node in &nodes {
            let args: Vec<_> = ["restore", "backup", "data"]
                .into_iter()
                .chain(keep_identity.then_some("--keep-identity"))
                .collect();
            cli(node, &args);
        }
        let members = if keep_identity {
            fs::read_to_string(fixture("fleet/members"))
                .unwrap()
                .trim()
                .replace('\n', ",")
        } else {
            nodes.each_ref().map(Node::init).join(",")
        };
        let ports = nodes.each_ref().map(|node| node.peer);
        for node in &mut nodes {
            node.env
                .push(("KVDB_FLEET_MEMBERS", members.clone().into()));
            node.spawn(&ports);
        }
        nodes.iter_mut().for_each(Node::wait_ready);
        for node in &nodes {
            assert_contents(node, "fleet/expected", &["demo", "empty", "quorum"]);
            assert_databases(node, &["demo", "empty", "quorum"]);
        }
        assert_writable(&nodes[0], "demo");
        assert_writable(&nodes[2], "quorum");
    }
}
