//! Support for tests and benchmarks, and the manual's Rust examples as doctests.

mod writers;

use std::path::Path;

use harness::{Fleet, Node};
use kvdb_client::{Client, Database};
// Cargo.toml explains this dependency.
use rcgen as _;

pub use writers::add_past_writers;

/// Starts a fleet with default settings and no database.
pub fn default_fleet(program: &Path, size: usize) -> Fleet {
    let mut fleet = Fleet::new(program, size);
    for node in &mut fleet.nodes {
        node.args.extend(["--databases", ""].map(String::from));
    }
    fleet.start();
    fleet
}

/// A client with its own connection to this node only, so that client failover cannot hide an outage.
#[allow(clippy::expect_used, reason = "test support")]
pub fn database_client(node: &Node, name: &str) -> Database {
    let client = Client::new([node.url()]).expect("a valid URL");
    client.database(&harness::embedded::name(name))
}

#[cfg(doctest)]
#[doc = include_str!("../../docs/clients/rust.md")]
struct Libraries;
