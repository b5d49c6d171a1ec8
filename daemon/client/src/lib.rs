//! A blocking client for the kvdb HTTP API. It needs no local store or async runtime.
//!
//! ```no_run
//! use kvdb_client::{Client, Durability, Key, ReadOptions, WriteOptions};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // The client fails over between these fleet members.
//! let client = Client::new(["http://127.0.0.1:7101", "http://127.0.0.1:7102"])?;
//! let database = client.database(&"inventory".parse()?);
//! let key = Key::parse("/rack/7")?;
//! let options = WriteOptions { durability: Some(Durability::Require(2)), ..WriteOptions::default() };
//! let written = database.put(&key, b"up", &options)?;
//! println!("{:?} is on disk with {:?}", written.dot, written.holders);
//! let value = database.get(&key, &ReadOptions::default())?;
//! assert_eq!(value.map(|value| value.bytes).as_deref(), Some(&b"up"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! The `async` feature adds `AsyncClient` for tokio. The types in
//! [`api`], [`problem`] and [`encoding`] are shared with the daemon.

mod admin;
pub mod api;
#[cfg(feature = "async")]
mod asynchronous;
mod backlog;
mod car;
mod catch_up;
mod client;
mod compat;
mod conflicts;
mod counter;
mod database;
mod deadline;
mod delay;
pub mod encoding;
mod error;
mod files;
mod fleet_id;
mod groups;
mod holder;
mod host;
mod invitations;
mod lease;
pub mod limits;
#[doc(hidden)]
pub mod local;
mod local_map;
mod many;
mod metadata;
mod page;
mod partitions;
mod pattern_watch;
pub mod problem;
mod process;
mod purge;
mod records;
mod retry;
mod salvage;
mod socket;
mod swap;
mod tls;
mod tokens;
mod transport;
mod trash;
mod url;
mod watch;
mod writes;

pub use admin::{CompactOptions, Document};
#[cfg(feature = "async")]
pub use asynchronous::{
    AsyncClient, AsyncDatabase, AsyncLease, AsyncListing, AsyncRegistration, AsyncWatch,
};
pub use backlog::Backlog;
pub use client::{Client, read_body, read_json};
#[doc(hidden)]
pub use compat::Told;
pub use conflicts::Version;
pub use crdt::{
    Claims, DatabaseName, Dot, InvalidClaim, Key, KeyBuilder, KeyError, PartitionError,
    Partitioning, Prefix,
};
pub use database::{
    Condition, Database, Durability, ListOptions, Op, ReadOptions, Value, WriteOptions, Written,
    encode, new_request,
};
pub use error::{ClientError, FailedCondition};
pub use files::FileReader;
pub use lease::{Lease, Registration};
pub use local_map::LocalMap;
pub use metadata::Metadata;
pub use pattern_watch::{DatabasesWatch, DatabasesWatchOptions};
pub use records::{End, Entry, Lines, Listing, Next, Record, Records};
pub use tls::{TlsOptions, read_identity, read_roots};
pub use trash::{Since, TrashOptions, UndoOptions};
pub use ureq::Body;
pub use ureq::http::{Method, Response};
pub use watch::{Watch, WatchEvent};
