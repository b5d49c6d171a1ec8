//! The Redis front end: strings, expiry, transactions, scans and keyspace notifications over RESP2 and RESP3.
//!
//! Imports run from `server` through `connection`, `session` and `data` down to the modules without I/O, such as `request` and `eval`.

mod client;
mod combine;
mod command;
mod connection;
mod data;
mod errors;
mod eval;
mod glob;
mod info;
mod key;
mod limits;
mod notify;
mod parse;
mod reply;
mod request;
mod scan;
mod server;
mod session;
mod shared;
mod table;
mod wire;

pub(crate) use server::{Listener, Server};
