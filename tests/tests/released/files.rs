//! Files in every state, and the trash.

use std::collections::BTreeSet;
use std::fs;

use harness::Node;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{
    Release, V0_8, cli, copy, document, reserve_group_ports, since, stop_and_verify, try_cli,
};
use crate::sharing::{self, assert_group, run};

const PEERS: [&str; 2] = ["desktop", "laptop"];
const CHUNK_BYTES: usize = 512 << 10;

/// As `content` in `scripts/golden.sh`.
fn content(word: &str, length: usize) -> Vec<u8> {
    format!("{word}\n").bytes().cycle().take(length).collect()
}

fn records(lines: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).unwrap();
    lines.lines().map(parse).collect()
}

fn listing(node: &Node, database: &str) -> Vec<Value> {
    records(&cli(node, &["file", "ls", "--json", "--db", database]))
}

fn download(node: &Node, database: &str, args: &[&str]) -> Vec<u8> {
    cli(
        node,
        &[&["file", "get", "--db", database], args, &["download"]].concat(),
    );
    fs::read(node.path("download")).unwrap()
}

/// Checks that the node has exactly the whole versions of a recorded listing, in their order and with their contents.
pub(super) fn assert_versions(node: &Node, database: &str, recorded: &str) {
    let versions = |files: Vec<Value>| -> Vec<(String, String, String)> {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let mut versions = Vec::new();
        for file in &files {
            for version in file["versions"].as_array().unwrap() {
                versions.push((
                    text(&file["key"]),
                    text(&version["id"]),
                    text(&version["sha256"]),
                ));
            }
        }
        versions
    };
    let expected = versions(records(recorded));
    assert!(!expected.is_empty());
    assert_eq!(versions(listing(node, database)), expected);
    for (key, id, sha256) in expected {
        let bytes = download(node, database, &[&key, "--version", &id]);
        assert_eq!(hex::encode(Sha256::digest(bytes)), sha256, "{key} {id}");
    }
}

/// Also compares the times, and the unfinished and damaged uploads.
fn assert_files(node: &Node, database: &str, recorded: &str) {
    assert_eq!(listing(node, database), records(recorded));
    assert_versions(node, database, recorded);
}

fn assert_trash(release: Release, node: &Node, name: &str) {
    let recorded = records(&release.read(&format!("files/{name}/trash.json")));
    assert!(!recorded.is_empty());
    let mut listed = records(&run(node, "trash --json"));
    for entry in &mut listed {
        // Release 0.8.0 stored this time, but did not list it.
        let written_ms = entry.as_object_mut().unwrap().remove("written_ms");
        assert!(written_ms.unwrap().as_u64() > Some(0));
    }
    assert_eq!(listed, recorded, "{name}");
}

/// Completes an upload that `interrupt_upload` in `scripts/golden.sh` has left.
fn assert_resumes(node: &Node, database: &str, key: &str) {
    let source = content("unfinished", 700_000);
    fs::write(node.path("source"), &source).unwrap();
    let uploaded = document(node, &["file", "put", key, "source", "--db", database]);
    assert_eq!(uploaded["resumed"], CHUNK_BYTES, "{uploaded}");
    assert!(download(node, database, &[key]) == source);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn peers_keep_their_files_in_every_state_and_their_trash() {
    for release in since(V0_8) {
        let _ports = reserve_group_ports();
        // Each runs alone, so that the other cannot make up for what it has misread.
        for (mut node, name) in release.peers("files", PEERS).into_iter().zip(PEERS) {
            sharing::start(&mut node);
            release.assert_contents(&node, "files/expected", &["notes"]);
            assert_files(
                &node,
                "notes",
                &release.read(&format!("files/{name}/files.json")),
            );
            let lines = run(&node, "file ls");
            let states = lines.lines().filter_map(|line| line.split('\t').nth(3));
            assert_eq!(
                states.collect::<BTreeSet<_>>(),
                [
                    "current",
                    "concurrent",
                    "damaged",
                    "unfinished",
                    "unfinished-elsewhere"
                ]
                .into()
            );
            for key in ["/damaged", "/deleted", "/unfinished"] {
                let refused = try_cli(&node, &["file", "get", key, "download", "--db", "notes"]);
                assert!(!refused.status.success(), "{key}");
            }
            assert_trash(release, &node, name);
            stop_and_verify(&mut node);
        }
    }
}

/// Undoes each kind of loss that the desktop's trash has.
fn undo_losses(node: &Node) {
    let change = records(&run(node, "trash /lost/card --json")).remove(0);
    let change = change["change"].as_str().unwrap();
    run(node, &format!("undo -r /lost --change {change}"));
    for key in ["/lost/deleted", "/lost/large", "/lost/siblings"] {
        run(node, &format!("undo {key}"));
    }
    for key in [
        "/deleted",
        "/deleted-empty",
        "/deleted-conflict",
        "/damaged",
    ] {
        run(node, &format!("undo {key}"));
    }
    for key in ["/lost/replaced", "/lost/expiring", "/replaced"] {
        run(node, &format!("undo {key} --overwrite"));
    }
}

fn assert_undone(node: &Node) {
    for key in ["card", "card/comment", "deleted", "expiring"] {
        assert_eq!(
            run(node, &format!("get /lost/{key}")),
            format!("first {key}")
        );
    }
    assert_eq!(run(node, "get /lost/replaced"), "second replaced");
    assert_eq!(run(node, "get /lost/siblings"), "2");
    assert!(run(node, "get /lost/large").as_bytes() == content("large", 2_000));
    for word in ["deleted", "replaced"] {
        assert!(
            download(node, "notes", &[&format!("/{word}")]) == content(word, 2_000),
            "{word}"
        );
    }
    assert!(download(node, "notes", &["/damaged"]) == content("damaged", CHUNK_BYTES + 1_000));
    assert!(download(node, "notes", &["/deleted-empty"]).is_empty());
    assert!(download(node, "notes", &["/deleted-conflict"]) == content("laptop", 3_000));
    assert_eq!(run(node, "file ls /deleted-conflict").lines().count(), 2);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn peers_resume_their_uploads_undo_their_losses_and_sync_both() {
    for release in since(V0_8) {
        let _ports = reserve_group_ports();
        let mut nodes = release.peers("files", PEERS);
        nodes.iter_mut().for_each(sharing::start);
        let [desktop, laptop] = &nodes;
        assert_resumes(desktop, "notes", "/unfinished");
        assert_resumes(laptop, "notes", "/replacing");
        undo_losses(desktop);
        assert_group(&[desktop, laptop], &[]);
        assert_versions(laptop, "notes", &run(desktop, "file ls --json"));
        nodes.iter().for_each(assert_undone);
        nodes.iter_mut().for_each(stop_and_verify);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "sets the nodes' clocks")]
fn backup_of_a_peer_restores_its_files_its_trash_and_its_group() {
    for release in since(V0_8) {
        let _ports = reserve_group_ports();
        let [mut desktop, mut laptop] = release.peers("files", PEERS);
        fs::remove_dir_all(desktop.path("data")).unwrap();
        copy(
            &release.path("files/desktop/backup"),
            &desktop.path("backup"),
        );
        cli(&desktop, &["backup", "verify", "backup"]);
        cli(&desktop, &["restore", "backup", "data", "--keep-identity"]);
        sharing::start(&mut desktop);
        release.assert_contents(&desktop, "files/expected", &["notes"]);
        assert_versions(&desktop, "notes", &release.read("files/desktop/files.json"));
        assert_trash(release, &desktop, "desktop");

        sharing::start(&mut laptop);
        assert_group(&[&desktop, &laptop], &[]);
        undo_losses(&desktop);
        assert_group(&[&desktop, &laptop], &[]);
        assert_undone(&laptop);
        stop_and_verify(&mut desktop);
    }
}

#[test]
fn fleet_keeps_its_files_and_resumes_an_upload_at_another_member() {
    for release in since(V0_8) {
        let nodes = release.fleet();
        for node in &nodes {
            for database in ["events", "quorum"] {
                assert_files(
                    node,
                    database,
                    &release.read(&format!("fleet/files/{database}.json")),
                );
            }
        }
        assert_resumes(&nodes[0], "quorum", "/files/unfinished");
    }
}
