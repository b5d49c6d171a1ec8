//! Tests that span crates. They share one binary, because linking RocksDB and libp2p is slow.

#![allow(clippy::too_many_lines, reason = "a scenario reads best in one piece")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod admission;
mod architecture;
mod backup;
mod barrier;
mod car;
mod catching_up;
mod cluster;
mod compact;
mod copies;
mod corrupt_tables;
mod crash;
mod discovery;
mod drop;
mod fleet;
mod golden;
mod groups;
mod growth;
mod holders;
mod hostile;
mod join;
mod kills;
mod library;
mod lost_files;
mod moves;
mod networks;
mod node;
mod ownerless;
mod purge;
mod released;
mod repair;
mod replication;
mod rescue;
mod shards;
mod sharing;
mod slow_links;
mod snapshot;
mod space;
mod support;
mod watch;

/// Checks that no key in the output of `kvdb export --siblings` has several values, even equal ones.
#[track_caller]
fn assert_one_sibling_each(export: &str) {
    for line in export.lines() {
        let record: serde_json::Value = serde_json::from_str(line).unwrap();
        let count = record["siblings"].as_array().map_or(0, Vec::len);
        assert!(count <= 1, "{line}");
    }
}
