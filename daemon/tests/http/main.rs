//! The daemon from outside: HTTP over real sockets, and the `kvdb` binary.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test that cannot go on panics"
)]
#![allow(clippy::too_many_lines, reason = "a scenario reads best in one piece")]

mod admin;
mod apps;
mod async_client;
mod cli;
mod cli_advice;
mod client;
mod conditions;
mod console;
mod counters;
mod dag;
mod docs;
mod embedded;
mod errors;
mod files;
mod fleet;
mod health;
mod keys;
mod limits;
mod list;
mod lock;
mod many;
mod monitoring;
mod openapi;
mod partitions;
mod peers;
mod process;
mod protocol;
mod purge;
mod redis;
mod security;
mod support;
mod watch;
