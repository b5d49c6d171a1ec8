//! Data directories and backups written by the releases keep opening. `scripts/golden.sh` generated them and describes them.

mod admission;
mod carried;
mod files;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use crdt::ballots::Ballots;
use crdt::internal::{fence_id, retried_id, settled_id};
use crdt::{Key, RequestId, Row, View as _};
use harness::{Clock, Node, wait_for};
use hoarder::group::Ticket;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::sharing::{self, assert_group, assert_removed, run, subscribe};
use crate::support::open_store;

/// The CLI's exit code for "nothing was written, try again".
const RETRY: i32 = 3;
const ABSENT: i32 = 1;
/// The peer port of a fixture's first member; the others follow.
const RECORDED_PORT: u16 = 7306;
/// The same for a ticket group. Its addresses are signed, so its nodes must listen on the recorded ports.
const GROUP_PORT: u16 = 7315;
const GROUP_PEERS: [&str; 5] = ["founder", "writer", "reader", "removed", "readmitted"];

/// The fixtures of a release.
#[derive(Clone, Copy)]
struct Release {
    commit: &'static str,
    default_holders: u8,
    /// Whether the fleet was formed by invitation and requires tokens. Otherwise it has a configured member list.
    invited: bool,
    /// Whether the standalone node and the fleet also have the partitioned database `events`.
    partitioned: bool,
}

const V0_1: Release = Release {
    commit: "d7badaa",
    default_holders: 2,
    invited: false,
    partitioned: false,
};
const V0_2: Release = Release {
    commit: "98b8e6a",
    default_holders: 3,
    invited: true,
    partitioned: false,
};
const V0_3: Release = Release {
    commit: "a216ce64",
    ..V0_2
};
const V0_4: Release = Release {
    commit: "c31955cd",
    partitioned: true,
    ..V0_3
};
const V0_5: Release = Release {
    commit: "8b202d63",
    ..V0_4
};
const V0_6: Release = Release {
    commit: "f373062b",
    ..V0_5
};
const V0_7: Release = Release {
    commit: "c3fb775d",
    ..V0_6
};
const V0_8: Release = Release {
    commit: "481e9acf",
    ..V0_7
};
const RELEASES: [Release; 8] = [V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8];

/// This release and all later ones.
fn since(first: Release) -> impl Iterator<Item = Release> {
    RELEASES
        .into_iter()
        .skip_while(move |release| release.commit != first.commit)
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

/// Runs the CLI in the node's directory, with the token that is stored there, if any.
fn try_cli(node: &Node, args: &[&str]) -> Output {
    let token = fs::read_to_string(node.path("token")).ok();
    node.cli(args)
        .envs(token.as_ref().map(|token| ("KVDB_TOKEN", token.trim())))
        .output()
        .unwrap()
}

/// Returns the CLI's output. Retries while it exits with one of `codes`.
fn cli_until(node: &Node, args: &[&str], codes: &[i32]) -> String {
    let output = wait_for(&format!("{args:?}"), || match try_cli(node, args) {
        output if codes.contains(&output.status.code().unwrap()) => Err(output),
        output => Ok(output),
    });
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// An export as release 0.8.0 and earlier wrote it.
fn unmarked(export: &str) -> String {
    export.replacen(r#""kvdb_export":true,"#, "", 1)
}

fn cli(node: &Node, args: &[&str]) -> String {
    cli_until(node, args, &[RETRY])
}

fn document(node: &Node, args: &[&str]) -> Value {
    serde_json::from_str(&cli(node, &[args, &["--json"]].concat())).unwrap()
}

fn assert_databases(node: &Node, expected: &[&str]) {
    let listing = document(node, &["databases"]);
    let entries = listing["databases"].as_array().unwrap();
    let names: Vec<_> = entries.iter().map(|entry| &entry["name"]).collect();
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
    node.stop();
    cli(node, &["verify", "--data-dir", "data"]);
}

/// Points the member addresses in a node's files at this test's ports, and leaves the other bytes as the release wrote them.
fn relocate(node: &Node, ports: [u16; 3]) {
    let address = |port: u16| [&[4, 127, 0, 0, 1, 6][..], &port.to_be_bytes()].concat();
    let rewrite = |bytes: &mut [u8]| {
        for at in 0..bytes.len() {
            let mut moves = (RECORDED_PORT..).zip(ports);
            if let Some((_, new)) = moves.find(|(old, _)| bytes[at..].starts_with(&address(*old))) {
                bytes[at..][..8].copy_from_slice(&address(new));
            }
        }
    };
    let path = node.path("data/fleet.roster");
    if let Ok(text) = fs::read_to_string(&path) {
        let mut roster = hex::decode(text.split_once(' ').unwrap().0).unwrap();
        rewrite(&mut roster);
        let checksum = crc32c::crc32c(&roster);
        fs::write(path, format!("{} {checksum:08x}\n", hex::encode(roster))).unwrap();
    }
    let path = node.path("data/replica.state");
    if let Ok(mut bytes) = fs::read(&path) {
        let (standing, checksum) = bytes.split_last_chunk_mut::<32>().unwrap();
        rewrite(standing);
        *checksum = Sha256::digest(standing).into();
        fs::write(path, bytes).unwrap();
    }
}

impl Release {
    fn path(self, path: &str) -> PathBuf {
        // Read at run time: one target directory serves several checkouts.
        let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap());
        package.join("golden").join(self.commit).join(path)
    }

    fn read(self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    /// These databases, and `events` if the release has it.
    fn with_events<'a>(self, databases: &[&'a str]) -> Vec<&'a str> {
        let mut all = databases.to_vec();
        all.extend(self.partitioned.then_some("events"));
        all.sort_unstable();
        all
    }

    fn members(self) -> String {
        self.read("fleet/members").trim().replace('\n', ",")
    }

    /// A stopped node whose directory holds a copy of the fixture's `part`, `data` or `backup`.
    fn node(self, home: &str, part: &str) -> Node {
        let node = Node::demo();
        copy(&self.path(home).join(part), &node.path(part));
        if self.invited && home.starts_with("fleet/node") {
            self.use_token(&node, "root");
        }
        node
    }

    fn use_token(self, node: &Node, name: &str) {
        let token = self.path(&format!("fleet/tokens/{name}"));
        fs::copy(token, node.path("token")).unwrap();
    }

    fn restored(self, home: &str) -> Node {
        let node = self.node(home, "backup");
        cli(&node, &["backup", "verify", "backup"]);
        cli(&node, &["restore", "backup", "data", "--keep-identity"]);
        let identity = |home: &Path| fs::read(home.join("data/identity.key")).unwrap();
        assert_eq!(identity(node.dir.path()), identity(&self.path(home)));
        node
    }

    /// Starts the members on their data directories. Invited members get neither a member list nor a seed.
    fn fleet(self) -> [Node; 3] {
        let mut nodes = [1, 2, 3].map(|number| self.node(&format!("fleet/node-{number}"), "data"));
        if self.invited {
            let ports = nodes.each_ref().map(|node| node.peer);
            for node in &mut nodes {
                relocate(node, ports);
                node.spawn();
            }
            nodes.iter_mut().for_each(Node::wait_ready);
        } else {
            start_configured(&mut nodes, &self.members());
        }
        nodes
    }

    /// Checks every key, value, sibling, dot, stamp and expiry against the exports in a fixture directory.
    fn assert_contents(self, node: &Node, expected: &str, databases: &[&str]) {
        for database in databases {
            let path = format!("{expected}/{database}.ndjson");
            let expected = unmarked(&self.read(&path));
            let found = unmarked(&cli(node, &["export", "--siblings", "--db", database]));
            let place = format!("{}/{path}", self.commit);
            assert_eq!(found.lines().count(), expected.lines().count(), "{place}");
            for (found, expected) in found.lines().zip(expected.lines()) {
                assert_eq!(found, expected, "{place}");
            }
        }
    }

    /// A stopped peer whose clock starts when the group in the directory `group` was written, since tickets last a year at most.
    fn new_peer(self, group: &str) -> Node {
        let written: i64 = self.read(&format!("{group}/time")).trim().parse().unwrap();
        let now = i64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
        let mut node = Node::new(harness::program());
        Clock::of(&mut node).set_ahead((written + 1 - now) * 1_000);
        node
    }

    /// Stopped peers with a group's data and its recorded ports. The names must be in the order of those ports.
    fn peers<const N: usize>(self, group: &str, names: [&str; N]) -> [Node; N] {
        let mut ports = GROUP_PORT..;
        names.map(|name| {
            let mut node = self.new_peer(group);
            copy(
                &self.path(&format!("{group}/{name}/data")),
                &node.path("data"),
            );
            node.peer = ports.next().unwrap();
            node
        })
    }

    fn ticket(self, group: &str, name: &str) -> String {
        self.read(&format!("{group}/tickets/{name}"))
            .trim()
            .to_owned()
    }

    fn assert_fleet_serves(self, nodes: &[Node; 3]) {
        for node in nodes {
            self.assert_contents(
                node,
                "fleet/expected",
                &self.with_events(&["demo", "empty", "quorum"]),
            );
            assert_databases(node, &self.with_events(&["demo", "empty", "quorum"]));
        }
        assert_writable(&nodes[0], "demo");
        assert_writable(&nodes[2], "quorum");
    }
}

fn start_configured(nodes: &mut [Node; 3], members: &str) {
    let ports = nodes.each_ref().map(|node| node.peer);
    for node in nodes.iter_mut() {
        node.set("KVDB_FLEET_MEMBERS", members);
        node.spawn_with(&ports);
    }
    nodes.iter_mut().for_each(Node::wait_ready);
}

#[test]
fn standalone_directory_keeps_its_contents_and_accepts_writes() {
    for release in RELEASES {
        let mut node = release.node("standalone", "data");
        node.start();
        assert_databases(
            &node,
            &release.with_events(&["demo", "empty", "recent", "recreated"]),
        );
        release.assert_contents(
            &node,
            "standalone/expected",
            &release.with_events(&["demo", "empty", "recreated"]),
        );
        release.assert_contents(&node, "standalone/after-backup", &["recent"]);
        assert_writable(&node, "demo");
        stop_and_verify(&mut node);
    }
}

#[test]
fn standalone_backup_restores_and_accepts_further_backups() {
    for release in RELEASES {
        let mut node = release.restored("standalone");
        node.start();
        assert_databases(&node, &release.with_events(&["demo", "empty", "recreated"]));
        release.assert_contents(
            &node,
            "standalone/expected",
            &release.with_events(&["demo", "empty", "recreated"]),
        );
        assert_writable(&node, "demo");
        assert!(cli(&node, &["backup", "backup"]).starts_with("backup=2 "));
        cli(&node, &["backup", "verify", "backup"]);
        stop_and_verify(&mut node);
    }
}

#[test]
fn fleet_directories_keep_their_contents_and_settings_and_accept_writes() {
    for release in RELEASES {
        let mut nodes = release.fleet();
        let default = release.default_holders;
        for node in &nodes {
            for (database, holders) in [("demo", default), ("empty", default), ("quorum", 3)] {
                let placement = &document(node, &["placement", database])["databases"][0];
                assert_eq!(placement["holders"], holders, "{placement}");
                assert_eq!(placement["durability"], "require(2)", "{placement}");
            }
        }
        release.assert_fleet_serves(&nodes);
        nodes.iter_mut().for_each(stop_and_verify);
    }
}

#[test]
fn invited_fleet_keeps_its_tokens() {
    for release in since(V0_2) {
        let expected: Value = serde_json::from_str(&release.read("fleet/token.json")).unwrap();
        let nodes = release.fleet();
        for node in &nodes {
            assert_eq!(document(node, &["token", "list"]), expected);
            assert_eq!(node.get("/v1/databases").unwrap().status, 401);
            release.use_token(node, "hosts");
            let value = cli(node, &["get", "/hosts/15", "--db", "demo"]);
            assert_eq!(value, "overwritten");
            for (token, key, reason) in [
                ("hosts", "/lock", "limited to keys below /hosts"),
                ("revoked", "/hosts/15", "unknown"),
            ] {
                release.use_token(node, token);
                let refused = try_cli(node, &["get", key, "--db", "demo"]);
                assert!(format!("{refused:?}").contains(reason), "{refused:?}");
            }
        }
    }
}

#[test]
fn edge_replica_keeps_its_grant_and_syncs_its_offline_write() {
    for release in since(V0_2) {
        let nodes = release.fleet();
        let mut replica = release.node("fleet/replica", "data");
        relocate(&replica, nodes.each_ref().map(|node| node.peer));
        replica.start();
        assert_databases(&replica, &["demo"]);
        let read = |node, key| cli_until(node, &["get", key, "--db", "demo"], &[ABSENT, RETRY]);
        assert_eq!(read(&nodes[1], "/offline"), "unsynced");
        cli(&nodes[1], &["rm", "/offline", "--db", "demo"]);
        release.assert_contents(&nodes[1], "fleet/expected", &["demo"]);
        cli(&nodes[1], &["put", "/new", "upgraded", "--db", "demo"]);
        assert_eq!(read(&replica, "/new"), "upgraded");
        assert_writable(&replica, "demo");
        stop_and_verify(&mut replica);
    }
}

#[test]
fn rebased_till_keeps_its_partitions_its_prefix_and_its_excluded_write() {
    for release in since(V0_4) {
        let nodes = release.fleet();
        let mut till = release.node("fleet/till", "data");
        relocate(&till, nodes.each_ref().map(|node| node.peer));
        till.start();
        let read = |node, key| cli_until(node, &["get", key, "--db", "events"], &[ABSENT, RETRY]);
        assert_eq!(read(&nodes[1], "/till/a/offline"), "unsynced");
        let excluded = cli(&till, &["replicas", "excluded", "--db", "events"]);
        assert!(excluded.contains("/till/b/excluded"), "{excluded}");
        let refused = till.request("PUT", "/v1/databases/events/keys/till/b/new", "1");
        assert_eq!(refused.unwrap().status, 403);
        // A get finds a key only if it still hashes to the same partition.
        for user in 13..30 {
            let name = cli(
                &till,
                &["get", &format!("/user/{user}/name"), "--db", "events"],
            );
            assert_eq!(name, format!("user {user}"));
        }
        cli(&nodes[1], &["rm", "/till/a/offline", "--db", "events"]);
        release.assert_contents(&nodes[1], "fleet/expected", &["events"]);
        stop_and_verify(&mut till);
    }
}

#[test]
fn till_keeps_its_add_only_prefix_and_its_counter() {
    for release in since(V0_5) {
        let nodes = release.fleet();
        let mut till = release.node("fleet/till", "data");
        relocate(&till, nodes.each_ref().map(|node| node.peer));
        till.start();
        let run = |node, args: &[&str]| cli(node, &[args, &["--db", "events"]].concat());
        let refused = till.request("PUT", "/v1/databases/events/keys/till/receipts/1", "void");
        assert_eq!(refused.unwrap().status, 403);
        run(&till, &["put", "/till/receipts/2", "paid"]);
        run(&till, &["counter", "add", "/till/a/stock", "1"]);
        // `wait` fails while a write is excluded.
        run(&till, &["replicas", "excluded", "--discard", "1"]);
        cli(&till, &["wait", "--wait", "1m"]);
        assert_eq!(run(&nodes[1], &["get", "/till/receipts/2"]), "paid");
        assert_eq!(run(&nodes[1], &["counter", "get", "/till/a/stock"]), "43\n");
        let widen = ["replicas", "grant", "shop", "--writable", "events:/till"];
        let refused = try_cli(&nodes[0], &widen);
        assert!(format!("{refused:?}").contains("add-only"), "{refused:?}");
    }
}

#[test]
fn fleet_keeps_its_agreed_voters() {
    for release in since(V0_5) {
        let mut members: Vec<_> = release
            .read("fleet/members")
            .lines()
            .map(Value::from)
            .collect();
        members.sort_by_key(Value::to_string);
        for node in &release.fleet() {
            let placement = &document(node, &["placement", "quorum"])["databases"][0];
            let mut voters = placement["voters"][0]["peer_ids"]
                .as_array()
                .unwrap()
                .clone();
            voters.sort_by_key(Value::to_string);
            assert_eq!(voters, members, "{placement}");
        }
    }
}

/// A running fleet would adapt its offset to this machine's clock.
#[test]
fn data_and_backup_of_a_fleet_with_corrected_clocks_keep_their_expiries() {
    for release in since(V0_5) {
        for mut node in [
            release.node("corrected", "data"),
            release.restored("corrected"),
        ] {
            node.set("KVDB_P2P_ENABLED", "false");
            // Without its roster, a member's directory opens as a standalone node.
            fs::remove_file(node.path("data/fleet.roster")).ok();
            node.start();
            release.assert_contents(&node, "corrected/expected", &["demo"]);
        }
    }
}

/// Not from `golden.sh`: strace killed this till as it opened `rebase/<id>`, after it had switched to the office's copy. Its last
/// writes, which are only in that file, put `/till/b/excluded` and `/till/a/kept`, and deleted `/till/a/deleted`.
#[test]
fn till_that_was_killed_during_a_rebase_completes_it_without_its_fleet() {
    let [mut office, mut till] =
        ["office", "till"].map(|name| V0_4.node(&format!("rebasing/{name}"), "data"));
    relocate(&office, [office.peer; 3]);
    relocate(&till, [office.peer; 3]);
    let keys = "/price\n/till/a/kept\n/till/a/synced\n";
    till.start();
    assert_eq!(cli(&till, &["ls"]), keys);
    assert_eq!(cli(&till, &["get", "/price"]), "350");
    assert_eq!(
        cli(&till, &["replicas", "excluded"]).trim(),
        r#"{"put":"/till/b/excluded","value":"2"}"#
    );
    assert!(!till.path("data/rebase").exists());
    cli(
        &till,
        &[
            "put",
            "/till/a/kept",
            "retry",
            "--request",
            &"01".repeat(16),
        ],
    );
    cli(&till, &["replicas", "excluded", "--discard", "1"]);
    office.start();
    cli(&till, &["wait", "--wait", "1m"]);
    assert_eq!(cli(&office, &["ls"]), keys);
    assert_eq!(cli(&office, &["get", "/till/a/kept"]), "3");
    stop_and_verify(&mut till);
}

/// Reads the stores without a node, which would discard the request records as too old.
#[test]
fn stores_keep_their_touches_ballots_and_request_records() {
    let members = |release| (1..=3).map(move |number| (release, number));
    for (release, number) in since(V0_3).flat_map(members) {
        let node = release.node(&format!("fleet/node-{number}"), "data");
        let store = open_store(node.path("data"));
        for name in ["demo", "quorum"] {
            let database = store.open_database(&name.parse().unwrap()).unwrap().id;
            let view = store.snapshot(&database).unwrap();
            let row = |key| view.row(&Key::parse(key).unwrap()).unwrap();
            let dot = |row: &Row| row.siblings()[0].dot;
            let generations = ["/touched/extended", "/touched/twice", "/large", "/lock"]
                .map(row)
                .map(|row| row.generation(&dot(&row)));
            if release.commit == V0_3.commit {
                assert_eq!(generations, [1, 2, 1, 0]);
            } else {
                // A generation follows the expiry in milliseconds, here in the year 2125, or is 2^62 without one.
                let years = generations.map(|ms| 1970 + ms / 31_556_952_000);
                assert_eq!([years[0], years[2]], [2125; 2]);
                assert_eq!([generations[1], generations[3]], [1 << 62, 0]);
            }

            let ballots = Ballots::read(database, &view).unwrap();
            assert_eq!(
                ballots.highest().unwrap().0.writer,
                dot(&row("/lock")).replica
            );
            assert!(ballots.unfinished().is_none());

            let request = |byte| view.request(&RequestId([byte; 16])).unwrap().unwrap();
            // From 0.8.0 on, the holders agree on a put with the caller's request id, so its block starts with `#ballots`.
            let is_agreed = since(V0_8).any(|later| later.commit == release.commit);
            assert_eq!(
                (request(1).dot, request(1).ops),
                (dot(&row("/requested")), vec![is_agreed.into()])
            );
            assert!(request(2).ops.is_empty(), "a delete that found nothing");
        }
    }
}

/// Reads the stores without a node, for the same reason.
#[test]
fn stores_keep_their_settlements_and_fences() {
    for release in since(V0_7) {
        for number in 1..=3 {
            let node = release.node(&format!("fleet/node-{number}"), "data");
            let store = open_store(node.path("data"));
            for name in ["demo", "quorum"] {
                let database = store.open_database(&name.parse().unwrap()).unwrap().id;
                let view = store.snapshot(&database).unwrap();
                let block_of = |id| view.request(&id).unwrap().map(|record| record.dot);
                for (byte, key) in (3..).zip(["deleted", "replaced", "expiring"]) {
                    let key = Key::parse(&format!("/settled/{key}")).unwrap();
                    let request = RequestId([byte; 16]);
                    if release.commit == V0_7.commit {
                        let settlement = block_of(settled_id(request));
                        assert!(settlement.is_some(), "{name} {key}");
                        assert_eq!(block_of(retried_id(&key)), settlement, "{name} {key}");
                    } else {
                        assert!(block_of(fence_id(request)).is_some(), "{name} {key}");
                    }
                }
            }
        }
    }
}

#[test]
fn backup_of_a_fleet_member_is_readable_as_a_standalone_node() {
    for release in RELEASES {
        for number in 1..=3 {
            let mut node = release.restored(&format!("fleet/node-{number}"));
            if release.invited {
                // Private data opens only offline. The API stays closed, but the fleet's tokens do not apply.
                let token = format!("read={}", release.read("fleet/tokens/root").trim());
                node.set("KVDB_P2P_ENABLED", "false");
                node.set("KVDB_HTTP_TOKENS", token);
            }
            node.start();
            release.assert_contents(&node, "fleet/expected", &["quorum"]);
            stop_and_verify(&mut node);
        }
    }
}

#[test]
fn fleet_backups_restore_to_a_serving_fleet_with_their_identities() {
    for release in RELEASES {
        let mut nodes = [1, 2, 3].map(|number| release.restored(&format!("fleet/node-{number}")));
        start_configured(&mut nodes, &release.members());
        release.assert_fleet_serves(&nodes);
    }
}

/// An invited fleet would also need `kvdb fleet recover`, since its registry lists the old identities.
#[test]
fn backups_of_a_configured_fleet_restore_with_new_identities() {
    let mut nodes = [1, 2, 3].map(|number| V0_1.node(&format!("fleet/node-{number}"), "backup"));
    for node in &nodes {
        cli(node, &["restore", "backup", "data"]);
    }
    let members = nodes.each_ref().map(Node::init).join(",");
    start_configured(&mut nodes, &members);
    V0_1.assert_fleet_serves(&nodes);
}

/// Reserves the recorded ports of the groups until the result is dropped.
fn reserve_group_ports() -> impl Sized {
    // The tests of this process queue without a timeout. The listener keeps other processes out, and is dropped first.
    static QUEUE: Mutex<()> = Mutex::new(());
    let turn = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
    let listener = wait_for("the recorded ports", || {
        TcpListener::bind(("127.0.0.1", GROUP_PORT - 1))
    });
    (listener, turn)
}

#[track_caller]
fn assert_refused(bearer: &Node, ticket: &str, reason: &str) {
    let refused = try_cli(bearer, &["subscribe", ticket]);
    assert!(format!("{refused:?}").contains(reason), "{refused:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn ticket_group_keeps_its_rights_its_data_and_its_tickets() {
    since(V0_6).for_each(assert_group_serves);
}

fn assert_group_serves(release: Release) {
    let _ports = reserve_group_ports();
    let mut nodes = release.peers("group", GROUP_PEERS);
    for (node, name) in nodes.iter_mut().zip(GROUP_PEERS) {
        // Alone, so that no other node can make up for what this one has misread.
        sharing::start(node);
        release.assert_contents(node, &format!("group/{name}/expected"), &["notes"]);
        let recorded = release.read(&format!("group/{name}/subscribers.json"));
        assert_eq!(
            sharing::rights(&sharing::subscription(node)),
            sharing::rights(&serde_json::from_str(&recorded).unwrap()),
            "{name}"
        );
        node.stop();
    }
    nodes.iter_mut().for_each(sharing::start);
    let [founder, writer, reader, removed, readmitted] = &nodes;
    assert_group(&[founder, writer, readmitted], &[reader]);
    assert_removed(removed);

    let mut new_writer = release.new_peer("group");
    let mut new_reader = release.new_peer("group");
    sharing::start(&mut new_writer);
    sharing::start(&mut new_reader);
    assert_refused(
        &new_writer,
        &release.ticket("group", "void"),
        "no longer valid",
    );
    subscribe(&new_writer, &release.ticket("group", "write"));
    subscribe(&new_reader, &release.ticket("group", "read"));
    assert_group(
        &[founder, writer, readmitted, &new_writer],
        &[reader, &new_reader],
    );

    run(founder, "rm -r /probe");
    for node in [
        founder,
        writer,
        reader,
        readmitted,
        &new_writer,
        &new_reader,
    ] {
        wait_for("the delete", || !run(node, "ls").contains("/probe"));
        release.assert_contents(node, "group/founder/expected", &["notes"]);
    }
    release.assert_contents(removed, "group/removed/expected", &["notes"]);

    run(
        writer,
        &format!("subscribers notes --remove {}", readmitted.peer_id()),
    );
    assert_group(&[founder, writer, &new_writer], &[reader, &new_reader]);
    assert_removed(readmitted);
    assert_writable(writer, "notes");
    nodes.iter_mut().for_each(stop_and_verify);
}

/// Each writer runs alone, so it decides by its own record, and two of them stand in for the issuer.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn every_writer_refuses_the_revoked_ticket_and_redeems_a_valid_one() {
    for release in since(V0_7) {
        let _ports = reserve_group_ports();
        let revoked = release.ticket("group", "revoked");
        let revoked_id = revoked.parse::<Ticket>().unwrap().id().to_string();
        let valid = release.ticket("group", "write");
        let valid_id = valid.parse::<Ticket>().unwrap().id().to_string();
        let peers = release
            .peers("group", GROUP_PEERS)
            .into_iter()
            .zip(GROUP_PEERS);
        for (mut writer, name) in peers.filter(|(_, name)| !["reader", "removed"].contains(name)) {
            sharing::start(&mut writer);
            let listed = document(&writer, &["tickets", "notes"]);
            let recorded = release.read(&format!("group/{name}/tickets.json"));
            assert_eq!(listed, serde_json::from_str::<Value>(&recorded).unwrap());
            // A writer lists only its own valid tickets.
            let listed = listed.to_string();
            assert_eq!(listed.contains(&valid_id), name == "founder", "{listed}");
            assert!(!listed.contains(&revoked_id), "{listed}");

            let mut bearer = release.new_peer("group");
            sharing::start(&mut bearer);
            assert_refused(&bearer, &revoked, "was revoked");
            subscribe(&bearer, &valid);
            release.assert_contents(&bearer, "group/founder/expected", &["notes"]);
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn ticket_for_one_node_admits_it_offline_and_a_departed_writers_ticket_stays_void() {
    for release in since(V0_7) {
        let _ports = reserve_group_ports();
        let [mut near, mut far] = release.peers("air-gap", ["near", "far"]);
        sharing::start(&mut far);
        cli(
            &far,
            &["subscribe", "--no-wait", &release.ticket("air-gap", "far")],
        );
        assert_eq!(sharing::subscription(&far)["right"], "write");

        sharing::start(&mut near);
        wait_for("the first sync", || run(&far, "ls") == "/via/left");
        release.assert_contents(&far, "air-gap/expected", &["notes"]);
        let mut bearer = release.new_peer("air-gap");
        sharing::start(&mut bearer);
        assert_refused(
            &bearer,
            &release.ticket("air-gap", "left"),
            "no longer valid",
        );
    }
}
