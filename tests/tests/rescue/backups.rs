//! `kvdb export --backup`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use harness::{Node, program};
use serde_json::Value;

use super::{CONFLICT, attempt, feed, run, started, values};

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.map(|entry| entry.unwrap().path()).collect()
}

fn contents(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    if path.is_dir() {
        entries(path).iter().flat_map(|it| contents(it)).collect()
    } else {
        BTreeMap::from([(path.to_owned(), fs::read(path).unwrap())])
    }
}

#[test]
fn deleted_keys_return_from_an_older_backup_that_stays_unchanged() {
    let node = started();
    let backup = node.path("backup");
    let dir = backup.display();
    feed(&node, "import", CONFLICT);
    let large = "x".repeat(300_000);
    feed(&node, "put /n/large", &large);
    run(&node, "put /other kept");
    run(&node, &format!("backup {dir}"));
    run(&node, "rm -r /n");
    run(&node, &format!("backup {dir}"));
    let before = contents(&backup);
    let export = format!("export /n --backup {dir}");
    let older = run(&node, &format!("{export} --number 1"));
    assert_eq!(
        feed(&node, "import", &older.out).notes,
        "kvdb: imported 2 keys\n"
    );
    assert_eq!(values(&node, "/n/c"), ["won@null", "lost@4000000000000"]);
    assert!(run(&node, "get /n/large").out == large);
    assert!(contents(&backup) == before);
    for (line, advice) in [
        (export.clone(), "nothing was exported"),
        (format!("export /other --backup {dir}"), "/other is a key"),
        (format!("{export} --number 3"), "available backups: [1, 2]"),
        (format!("{export} --db other"), "one of [default]"),
        (format!("{export}/objects"), "holds no backups"),
        (format!("export --data-dir {dir}"), "--backup"),
    ] {
        let refused = attempt(&node, &line, "");
        assert!(
            refused.code != 0 && refused.notes.contains(advice),
            "{refused:?}"
        );
    }
}

#[test]
fn damaged_backup_is_refused_before_any_output() {
    let node = started();
    let backup = node.path("backup");
    run(&node, "put /k v");
    run(&node, &format!("backup {}", backup.display()));
    let objects = contents(&backup.join("objects")).into_iter();
    let (path, mut bytes) = objects.max_by_key(|(_, bytes)| bytes.len()).unwrap();
    let assert_refused = |cause: &str| {
        let refused = attempt(&node, &format!("export --backup {}", backup.display()), "");
        assert!(
            refused.code == 2 && refused.out.is_empty() && refused.notes.contains(cause),
            "{refused:?}"
        );
    };
    bytes[0] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert_refused("wrong checksum");
    fs::remove_file(&path).unwrap();
    assert_refused("is missing");
}

/// Early releases wrote the fields in another order, or left out some.
fn keys_and_values(export: &str) -> Vec<String> {
    let mut found = Vec::new();
    for line in export.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        for sibling in line["siblings"].as_array().into_iter().flatten() {
            let fields = ["dot", "value", "expires_ms"].map(|name| sibling[name].to_string());
            found.push(format!("{} {fields:?}", line["key"]));
        }
    }
    found
}

#[test]
fn backups_of_every_release_export_what_their_nodes_did() {
    let stopped = Node::new(program());
    let mut compared = 0;
    for release in entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("golden")) {
        for kind in ["standalone", "fleet", "corrected"] {
            let root = release.join(kind);
            let backups =
                ["", "node-1", "node-2", "node-3"].map(|node| root.join(node).join("backup"));
            let backups = backups.iter().filter(|it| it.exists());
            let flags: Vec<_> = backups
                .map(|backup| format!("--backup {}", backup.display()))
                .collect();
            for expected in entries(&root.join("expected")) {
                let name = expected.file_stem().unwrap().display();
                let line = format!("export --siblings --db {name} {}", flags.join(" "));
                let found = keys_and_values(&run(&stopped, &line).out);
                assert!(
                    found == keys_and_values(&fs::read_to_string(&expected).unwrap()),
                    "{line}"
                );
                compared += 1;
            }
        }
    }
    assert!(compared >= 40, "{compared}");
}

#[test]
fn partitions_in_several_data_directories_are_merged() {
    let mut node = Node::new(program());
    let second = node.path("second");
    fs::create_dir(&second).unwrap();
    node.set("KVDB_STORE_DIRECTORIES", second).start();
    run(&node, "db create events --partitions 8 --partition-depth 1");
    let lines: Vec<_> = (0..40)
        .map(|index| CONFLICT.replace("/n/", &format!("/{index}/")))
        .collect();
    feed(&node, "import --db events", &lines.concat());
    let expected = run(&node, "export --siblings --db events").out;
    let backup = node.path("backup");
    run(&node, &format!("backup {}", backup.display()));
    let resolved = run(&node, "resolve -r / --keep winner --db events");
    assert_eq!(resolved.notes, "kvdb: resolved 40 keys\n");
    node.stop();
    let export = format!(
        "export --siblings --db events --backup {}",
        backup.display()
    );
    assert_eq!(run(&node, &export).out, expected);
}
