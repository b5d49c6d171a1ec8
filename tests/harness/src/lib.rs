//! The harness of all integration tests and benchmarks: processes, fleets, faults and polling.
//!
//! Helpers panic on failure. A [`Node`] that is dropped during a panic prints the end of its log, and copies all of it
//! to the directory `KVDB_TEST_LOGS`, if that is set.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod clock;
mod demo;
pub mod disk;
#[cfg(feature = "embedded")]
pub mod embedded;
mod fleet;
pub mod http;
mod node;
mod old_release;
mod ports;
mod process;
mod proxy;
pub mod redis;
mod wait;

pub use clock::Clock;
pub use demo::{key_path, wait_equal};
pub use fleet::{Fleet, has_full_tolerance, strings};
pub use node::{NETWORK_KEY, Node, program};
pub use old_release::OldRelease;
pub use ports::{free_port, free_ports};
pub use process::{
    Process, Signal, command, compile_c, cpu_seconds, loopback, memory, output, resident, stdout,
};
pub use proxy::Links;
pub use wait::{Attempt, StopAtEnd, TIMEOUT, wait_for, wait_ok};

/// Chooses a test's size: `quick`, or `full` if `KVDB_TEST_FULL` is set.
pub fn scale<T>(quick: T, full: T) -> T {
    std::env::var_os("KVDB_TEST_FULL").map_or(quick, |_| full)
}

/// The number in an environment variable such as `CYCLES`, or else the default.
pub fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}
