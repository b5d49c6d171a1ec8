//! The Redis front end: strings, hashes, transactions, scripts, scans and keyspace notifications over RESP2 and RESP3.
//!
//! Imports run from `server` through `connection`, `session`, `data` and `order` down to the modules without I/O, such as `request` and `eval`.

mod client;
mod command;
mod connection;
mod data;
mod errors;
mod eval;
#[cfg(any(all(test, feature = "lua"), feature = "fuzzing"))]
pub mod fuzzing;
mod glob;
mod hash;
mod info;
mod job;
mod key;
mod limits;
mod meter;
mod notify;
mod order;
mod parse;
mod reply;
mod request;
mod scan;
mod script;
mod server;
mod session;
mod shared;
mod slow;
mod table;
mod value;
mod watch;
mod wire;

pub(crate) use order::Router;
pub(crate) use server::{Listener, Server};
