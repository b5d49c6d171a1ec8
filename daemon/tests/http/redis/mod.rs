//! The Redis front end of real processes. `tests/e2e` compares the commands with a Redis server.

mod access;
mod commands;
mod fleet;
mod scripts;

use harness::redis::{self, Connection};
use harness::{Node, stdout};

const PROGRAM: &str = env!("CARGO_BIN_EXE_kvdb");

/// A stopped node that serves the Redis protocol.
fn node() -> Node {
    let mut node = Node::new(PROGRAM);
    redis::enable(&mut node);
    node
}

/// A running node without peers.
fn alone(settings: &[(&'static str, &str)]) -> Node {
    let mut node = node();
    for (name, value) in [("KVDB_P2P_ENABLED", "false")].iter().chain(settings) {
        node.set(name, value);
    }
    node.start();
    node
}

fn cli(node: &Node, line: &str) -> String {
    stdout(&mut node.cli(&line.split(' ').collect::<Vec<_>>()))
}

#[track_caller]
fn assert_refused(client: &mut Connection, command: &str, start: &str) {
    let reply = client.ask(command);
    assert!(reply.starts_with(start), "{command:.80}: {reply:.200}");
}
