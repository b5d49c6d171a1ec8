//! The tests of the crate from outside: laws, golden bytes, scripts, group commit, the store contract.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]
#![allow(unreachable_pub, reason = "modules of one test binary")]

mod bytes;
mod conditions;
mod contract;
mod corpus;
mod golden;
mod group_commit;
mod ids;
mod laws;
mod links;
mod merge;
mod order;
mod raw;
mod refused;
mod retries;
mod scripts;
mod snapshot;
mod touch;
mod vectors;

use crdt::testing::world;

/// This package's directory, by the variable of the run, not of the build: one target directory serves several checkouts.
fn package() -> std::path::PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR")
        .expect("cargo runs these tests")
        .into()
}
