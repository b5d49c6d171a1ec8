//! The daemon's operations, independent of the protocol that carries them.
//!
//! A front end turns credentials into a [`Caller`] and passes it to an operation. The operation
//! authorizes the caller, runs on the standalone node or the fleet, and returns an API document or
//! a problem. Front ends never branch on the mode.

mod auth;
mod authors;
mod backend;
pub(crate) mod budget;
pub(crate) mod car;
pub(crate) mod certificates;
mod counters;
mod credential;
mod dag;
pub(crate) mod databases;
pub(crate) mod edge;
mod errors;
mod exposition;
mod file_store;
pub(crate) mod files;
pub(crate) mod fleet;
mod fleet_id;
pub(crate) mod grant;
pub(crate) mod groups;
pub(crate) mod health;
pub(crate) mod invitations;
mod keyring;
pub(crate) mod maintenance;
mod many;
mod metrics;
pub(crate) mod monitor;
pub(crate) mod node;
pub(crate) mod page;
pub(crate) mod partitions;
pub(crate) mod pattern_watch;
mod peer_text;
pub(crate) mod private;
pub(crate) mod purge;
mod quota;
mod reach;
pub(crate) mod read;
pub(crate) mod receipt;
pub(crate) mod repair;
pub(crate) mod replicas;
pub(crate) mod salvage;
pub(crate) mod scrape;
mod sender;
pub(crate) mod snapshot;
mod timeliness;
mod token_store;
pub(crate) mod tokens;
pub(crate) mod tolerance;
pub(crate) mod transaction;
pub(crate) mod transfers;
pub(crate) mod trash;
pub(crate) mod watch;
pub(crate) mod workspace;
pub(crate) mod write;

pub(crate) use auth::Caller;
pub(crate) use auth::agent::Voucher;
pub(crate) use backend::{Membership, Service};
pub(crate) use errors::{ReadProblem, blocking};
pub(crate) use hoarder::Kvdb;
pub(crate) use hoarder::read::{StreamDemand, StreamKind};
pub(crate) use peer_text::{peer_text, with_peer_text};
pub(crate) use sender::Sender;

fn strings(items: impl IntoIterator<Item: ToString>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}
