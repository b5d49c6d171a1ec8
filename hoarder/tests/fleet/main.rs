//! Fleets of real nodes on loopback sockets. Cases under virtual time are in `simulations`.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

mod api;
mod app;
mod app_calls;
mod counters;
mod files;
mod join;
mod names;
mod partitions;
mod portable;
mod reads;
mod replicas;
mod sockets;
