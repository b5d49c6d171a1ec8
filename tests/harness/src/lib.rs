//! The harness of all integration tests and benchmarks: processes, fleets, faults and polling.
//!
//! Helpers panic on failure. A [`Node`] that is dropped during a panic prints the end of its log.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

pub mod disk;
mod fleet;
pub mod http;
mod node;
mod process;
mod proxy;
mod wait;

pub use fleet::{Fleet, strings};
pub use node::{Node, program};
pub use process::{
    Process, Signal, command, compile_c, free_port, loopback, memory, output, stdout,
};
pub use proxy::Links;
pub use wait::{Attempt, TIMEOUT, wait_for};
