//! Exports and CAR files.

use harness::{Node, program};
use serde_json::Value;

use super::files::assert_versions;
use super::{Release, V0_8, cli, reserve_group_ports, since, stop_and_verify, unmarked};
use crate::sharing;

/// The fixtures that have `carried` and `expected`, each with one of its databases.
const SOURCES: [(&str, &str); 3] = [
    ("standalone", "demo"),
    ("standalone", "events"),
    ("files", "notes"),
];

/// A running node without a network, with this database as the fixtures have created it.
fn empty_node(database: &str) -> Node {
    let mut node = Node::new(program());
    node.set("KVDB_P2P_ENABLED", "false").start();
    let mut create = vec!["db", "create", database];
    if database == "events" {
        create.extend(["--partitions", "4", "--partition-depth", "2"]);
    }
    cli(&node, &create);
    node
}

fn import(release: Release, node: &Node, command: &[&str], file: &str, database: &str) {
    let file = release.path(file);
    cli(
        node,
        &[command, &[file.to_str().unwrap(), "--db", database]].concat(),
    );
}

/// An export's lines without what an import assigns anew.
fn values(export: &str) -> Vec<Value> {
    let export = unmarked(export);
    let parse = |line| serde_json::from_str::<Value>(line).unwrap();
    let mut lines: Vec<_> = export.lines().map(parse).collect();
    let keys = lines
        .iter_mut()
        .filter_map(|line| line.get_mut("siblings")?.as_array_mut());
    for sibling in keys.flatten() {
        let fields = sibling.as_object_mut().unwrap();
        fields.retain(|name, _| ["encoding", "value", "expires_ms"].contains(&name.as_str()));
    }
    lines
}

#[test]
fn exports_import_with_their_values_siblings_expiries_and_files() {
    for release in since(V0_8) {
        for (source, database) in SOURCES {
            for (directory, flags) in [("carried", &[][..]), ("expected", &["--siblings"])] {
                let file = format!("{source}/{directory}/{database}.ndjson");
                let node = empty_node(database);
                import(release, &node, &["import"], &file, database);
                let export = cli(&node, &[&["export", "--db", database], flags].concat());
                assert!(values(&export) == values(&release.read(&file)), "{file}");
                if source == "files" {
                    assert_versions(&node, database, &release.read("files/desktop/files.json"));
                }
            }
        }
    }
}

#[test]
fn car_files_import_to_the_state_of_their_nodes() {
    for release in since(V0_8) {
        for (source, database) in SOURCES {
            let mut node = empty_node(database);
            let file = format!("{source}/carried/{database}.car");
            import(release, &node, &["dag", "import"], &file, database);
            release.assert_contents(&node, &format!("{source}/expected"), &[database]);
            if source == "files" {
                assert_versions(&node, database, &release.read("files/desktop/files.json"));
            }
            stop_and_verify(&mut node);
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn car_file_of_a_group_crosses_its_air_gap() {
    for release in since(V0_8) {
        let _ports = reserve_group_ports();
        let [_, mut far] = release.peers("air-gap", ["near", "far"]);
        sharing::start(&mut far);
        cli(
            &far,
            &["subscribe", "--no-wait", &release.ticket("air-gap", "far")],
        );
        import(
            release,
            &far,
            &["dag", "import"],
            "air-gap/notes.car",
            "notes",
        );
        release.assert_contents(&far, "air-gap/expected", &["notes"]);
    }
}
