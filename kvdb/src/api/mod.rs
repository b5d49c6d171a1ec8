//! The handles that applications use: [`node::Node`], [`database::Database`] and their streams.

mod access;
pub(crate) mod car;
pub(crate) mod checksums;
pub(crate) mod claims;
mod conflicts;
pub(crate) mod conversion;
mod dag;
pub(crate) mod database;
mod discovery;
pub(crate) mod edge;
pub(crate) mod fleet;
mod health;
pub(crate) mod holders;
pub(crate) mod list_stream;
mod local_records;
mod maintenance;
pub(crate) mod member;
pub(crate) mod node;
mod pacer;
pub(crate) mod partitions;
pub(crate) mod purge;
pub(crate) mod repair;
pub(crate) mod selection;
pub(crate) mod space;
pub(crate) mod time;
pub(crate) mod unreplicated;
pub(crate) mod watch;
