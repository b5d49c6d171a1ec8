//! Getting values back: from backups, from the losing side of conflicts, and from salvage files.

mod backups;
mod conflicts;
mod imports;
mod salvage;

use harness::{Node, output, program};
use serde_json::Value;

/// A key with two values, of which the loser expires in 2096.
const CONFLICT: &str =
    r#"{"key":"/n/c","siblings":[{"value":"won"},{"value":"lost","expires_ms":4000000000000}]}"#;

#[derive(Debug)]
struct Printed {
    code: i32,
    out: String,
    notes: String,
}

fn started() -> Node {
    let mut node = Node::new(program());
    node.start();
    node
}

fn attempt(node: &Node, line: &str, input: &str) -> Printed {
    let done = output(&mut node.cli(&line.split(' ').collect::<Vec<_>>()), input);
    Printed {
        code: done.status.code().unwrap(),
        out: String::from_utf8(done.stdout).unwrap(),
        notes: String::from_utf8(done.stderr).unwrap(),
    }
}

#[track_caller]
fn feed(node: &Node, line: &str, input: &str) -> Printed {
    let printed = attempt(node, line, input);
    assert_eq!(printed.code, 0, "{line}: {printed:?}");
    printed
}

#[track_caller]
fn run(node: &Node, line: &str) -> Printed {
    feed(node, line, "")
}

/// A key's values, winner first, each as `value@expiry`.
fn values(node: &Node, key: &str) -> Vec<String> {
    let found: Value =
        serde_json::from_str(&run(node, &format!("siblings {key} --json")).out).unwrap();
    let siblings = found["siblings"].as_array().unwrap().iter();
    siblings
        .map(|sibling| {
            format!(
                "{}@{}",
                sibling["value"].as_str().unwrap(),
                sibling["expires_ms"]
            )
        })
        .collect()
}
