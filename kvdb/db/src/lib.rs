//! [`Db`], the trait against which a Rust application is written, and its types. This crate has no storage, network or runtime.
//!
//! | Implementation | Runs on |
//! | --- | --- |
//! | `hoarder::Database` | A node in the same process |
//! | `kvdb_client::AsyncDatabase` | A daemon, over HTTP |
//! | `simulations::app::Node` | A simulated cluster under faults |
//!
//! ```
//! use kvdb_db::{Db, DbError};
//!
//! async fn visit(db: &impl Db, page: &str) -> Result<i64, DbError> {
//!     let key = format!("/visits/{page}");
//!     db.add(&key, 1).await?;
//!     db.counter(&key).await
//! }
//! ```

#![deny(missing_docs)]

mod db;
mod error;
mod json;
mod op;
mod swap;
mod types;

pub use bytes::Bytes;
pub use crdt::{Claims, Dot, Expiry, Key, KeyBuilder, OpOutcome, Stamp};
pub use db::Db;
pub use error::{DbError, ErrorKind};
pub use op::Op;
pub use swap::Update;
pub use types::{Change, Durability, Entry, Written};

/// Internals for the other crates of this workspace. They are not part of the API, and any release
/// may change them.
#[doc(hidden)]
pub mod internal {
    pub use crate::op::{op_of, write_op_of};
    pub use crate::swap::{SWAP_RETRIES, Swap, is_conflict, resolve, update};
}
