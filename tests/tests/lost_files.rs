//! A daemon whose files were deleted or truncated. The store's own tests cover each of RocksDB's files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use harness::{Node, wait_equal, wait_for};

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.is_file())
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

fn remove_logs(node: &Node) {
    let mut logs = files(&node.path("data/store"));
    logs.retain(|path, _| path.extension().is_some_and(|extension| extension == "log"));
    assert!(!logs.is_empty());
    for log in logs.keys() {
        fs::remove_file(log).unwrap();
    }
}

/// Runs offline verification, which must change no file.
fn verify(node: &Node) -> Output {
    let data = node.path("data");
    let before = files(&data.join("store"));
    let output = node
        .cli(&["verify", "--data-dir", "data"])
        .output()
        .unwrap();
    assert!(files(&data.join("store")) == before);
    output
}

/// Whether the node becomes ready instead of refusing to start.
fn starts(node: &mut Node) -> bool {
    node.spawn();
    let ready = wait_for("the node to be ready or to exit", || {
        match node.exit_status() {
            Some(_) => Some(false),
            None => node.get("/readyz")?.ok().map(|_| true),
        }
    });
    assert!(ready || node.wait_exit().code() == Some(2));
    ready
}

/// Deletes a killed node's logs, sees it refuse to start, and accepts the loss for its next start.
pub(crate) fn lose_log(node: &mut Node) {
    remove_logs(node);
    assert!(!verify(node).status.success());
    assert!(!starts(node));
    let log = node.log();
    let (_, number) = log.trim().rsplit_once("store.accept_loss = ").unwrap();
    node.set("KVDB_STORE_ACCEPT_LOSS", number);
}

#[test]
fn logs_are_needed_only_after_a_kill() {
    let mut node = Node::demo();
    node.start();
    node.import("/k", 0, 100);
    node.stop();
    remove_logs(&node);
    assert!(verify(&node).status.success());
    node.start();
    node.import("/k", 100, 100);
    node.kill();
    assert!(
        String::from_utf8(verify(&node).stdout)
            .unwrap()
            .contains("keys=200")
    );
    lose_log(&mut node);
    node.start();
    assert_eq!(node.state().unwrap().0, 100);
}

#[test]
fn node_keeps_its_data_or_names_the_file_it_lost() {
    let mut node = Node::demo().keyed();
    let second = node.path("second");
    node.set("KVDB_STORE_DIRECTORIES", second);
    node.start();
    let mut peer = Node::demo().keyed();
    peer.start_with(&[node.peer]);
    node.import("/k", 0, 100);
    let state = wait_equal(&[&node, &peer], |keys| keys == 100);
    node.stop();
    drop(peer);
    let original = files(&node.path("data"));
    assert!(original.len() >= 3, "{:?}", original.keys());
    for kill in [false, true] {
        for (path, bytes) in &original {
            for len in [None, Some(bytes.len() / 2)] {
                len.map_or_else(
                    || fs::remove_file(path),
                    |len| fs::write(path, &bytes[..len]),
                )
                .unwrap();
                fs::remove_file(node.path("log")).unwrap();
                let started = starts(&mut node);
                if started {
                    assert_eq!(node.state().as_ref(), Some(&state), "{path:?}");
                    if kill {
                        node.kill();
                    } else {
                        node.stop();
                    }
                }
                if !started || path.ends_with("identity.key") {
                    assert!(
                        node.log().contains(path.to_str().unwrap()),
                        "{path:?}: {}",
                        node.log()
                    );
                }
                fs::write(path, bytes).unwrap();
            }
        }
    }
}
