//! Ticket groups across releases, and what sharing must not give away or promise. The shared database is `notes`.

mod addresses;
mod expired;
mod fleets;
#[cfg(target_os = "linux")]
mod idle;
mod laptops;
mod locks;
mod moves;
mod owners;
mod pauses;
mod private;
mod remaining;
mod returns;
mod rollback;
mod trash;
mod undo;
mod undo_model;
mod upgrade;

use std::collections::BTreeMap;

use harness::{Node, program, stdout, wait_for, wait_ok};
use serde_json::Value;

const NOTES: &str = "/v1/databases/notes";

pub(crate) fn start(node: &mut Node) {
    node.spawn_command(&mut node.server(&["peer"]));
    node.wait_up();
}

fn peers<const N: usize>() -> [Node; N] {
    let mut nodes = std::array::from_fn(|_| Node::new(program()));
    nodes.iter_mut().for_each(start);
    nodes
}

#[track_caller]
pub(crate) fn run(node: &Node, line: &str) -> String {
    let mut command = node.cli(&line.split(' ').collect::<Vec<_>>());
    stdout(command.env("KVDB_DB", "notes")).trim().to_owned()
}

#[track_caller]
pub(crate) fn subscribe(node: &Node, ticket: &str) {
    run(node, &format!("subscribe {ticket} --timeout 2m"));
}

pub(crate) fn subscription(node: &Node) -> Value {
    node.json(&format!("{NOTES}/subscribers")).unwrap()
}

/// The rights of the nodes that are not removed, by peer id.
pub(crate) fn rights(subscription: &Value) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let all = subscription["subscribers"].as_array().unwrap().iter();
    all.filter(|it| it["right"] != "removed")
        .map(|subscriber| (text(&subscriber["peer_id"]), text(&subscriber["right"])))
        .collect()
}

#[track_caller]
fn assert_refuses_writes(node: &Node) {
    let response = node.request("PUT", &format!("{NOTES}/keys/refused"), "x");
    assert_eq!(response.unwrap().status, 403);
}

/// Checks that all these nodes list exactly these rights, and get a new key below `/probe` from each writer.
#[track_caller]
pub(crate) fn assert_group(writers: &[&Node], readers: &[&Node]) {
    let mut expected = BTreeMap::new();
    for (nodes, right) in [(writers, "write"), (readers, "read")] {
        expected.extend(nodes.iter().map(|node| (node.peer_id(), right.to_owned())));
    }
    let all = [writers, readers].concat();
    for node in &all {
        wait_for(&format!("{expected:?} at {}", node.url()), || {
            let found = rights(&subscription(node));
            (found == expected).then_some(()).ok_or(found)
        });
    }
    for writer in writers {
        let key = format!("/probe/{}", rand::random::<u64>());
        run(
            writer,
            &format!(
                "put {key} x --require {} --deadline 1m",
                writers.len().min(2)
            ),
        );
        for node in &all {
            let goal = format!("a write of {} at {}", writer.url(), node.url());
            wait_ok(&goal, || node.get(&format!("{NOTES}/keys{key}")));
        }
    }
    for reader in readers {
        assert_refuses_writes(reader);
    }
    for node in &all {
        // A node reports the writes that it has set aside only once it has caught up.
        let waited = harness::output(&mut node.cli(&["wait", "--wait=1m", "--db=notes"]), "");
        let notes = String::from_utf8_lossy(&waited.stderr);
        assert!(
            waited.status.success() || notes.contains("kvdb salvage --dismiss"),
            "{notes}"
        );
    }
}

#[track_caller]
pub(crate) fn assert_removed(node: &Node) {
    wait_for("the removal", || subscription(node)["right"] == "removed");
    assert_refuses_writes(node);
}
