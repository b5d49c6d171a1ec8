//! The JSON documents of the HTTP API, shared by the server, the client and the CLI.
//!
//! Requests reject unknown fields. Responses ignore them, and a field added to a released response
//! must be optional, so that a client works with older and newer servers. For the same reason, sets
//! of words that may grow are strings.
//!
//! Fields are serialized in declaration order, which is alphabetical in released documents. The CLI
//! prints some documents verbatim, so keep that order.

#![expect(clippy::struct_excessive_bools, reason = "the structs mirror JSON")]

mod batch;
mod dag;
mod data;
mod databases;
mod edge;
mod files;
mod fleet;
mod groups;
mod health;
#[doc(hidden)]
pub mod internal;
mod invitations;
mod maintenance;
mod many;
mod node;
mod partitions;
mod pattern_watch;
mod replicas;
mod tokens;
mod trash;

use serde::{Deserialize, Deserializer};

pub use batch::*;
pub use dag::*;
pub use data::*;
pub use databases::*;
pub use files::*;
pub use fleet::*;
pub use groups::*;
pub use health::*;
pub use invitations::*;
pub use maintenance::*;
pub use many::*;
pub use node::*;
pub use partitions::*;
pub use pattern_watch::*;
pub use replicas::*;
pub use tokens::*;
pub use trash::*;

/// Distinguishes a null field, `Some(None)`, from an absent one.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    field: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}
