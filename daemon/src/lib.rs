//! The kvdb daemon and CLI: configuration, the HTTP API, signal handling and exit codes.

// A get is one unboxed future from the connection down to the store.
#![recursion_limit = "256"]

pub mod cli;
mod compat;
pub mod config;
pub mod embedded;
pub mod http;
pub mod limits;
pub mod logging;
pub mod problem;
mod redis;
mod rendezvous;
pub mod run;
mod service;
pub mod testing;

pub use kvdb_client::encoding;
#[cfg(any(all(test, feature = "lua"), feature = "fuzzing"))]
#[doc(hidden)]
pub use redis::fuzzing;

#[cfg(doctest)]
#[doc = include_str!("../../docs/concepts/key-design.md")]
struct Manual;
