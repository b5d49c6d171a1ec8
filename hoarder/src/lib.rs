//! Embeds kvdb in an application, as a standalone peer, a fleet member or an edge replica.
//!
//! [`Kvdb::builder`] opens a node in any mode, and [`Kvdb::database`] gives the same async [`Database`] in each.
//!
//! | Mode | [`Builder`] call | Reads and writes |
//! | --- | --- | --- |
//! | Standalone | None; to replicate, [`sharing`](Builder::sharing) or [`peers`](Builder::peers) | Local |
//! | Fleet member | [`found`](Builder::found), [`join`](Builder::join) or [`form`](Builder::form) | By quorum |
//! | Edge replica | [`join`](Builder::join) with a token from [`Kvdb::invite_replica`] | Local, synced with the fleet |
//!
//! ```no_run
//! # async fn run() -> Result<(), hoarder::Error> {
//! let kvdb = hoarder::Kvdb::builder("data").found().open().await?;
//! let inventory = kvdb.database("inventory").await?;
//! inventory.put("/rack/7", "up").await?;
//! assert!(inventory.get("/rack/7").await?.is_some_and(|entry| entry.value == "up"));
//! println!("on the next machine, join with {}", kvdb.invite().await?);
//! kvdb.close().await
//! # }
//! ```
//!
//! The modules are the layer below: [`fleet`] for administration and the details of each call, [`join`] for invitations,
//! [`group`] for tickets and subscribers, and [`read`] for history and reads of many keys.

#![allow(
    clippy::result_large_err,
    reason = "`CallError` is public, so it cannot be boxed"
)]
#![deny(missing_docs)]

mod app;
mod compat;
mod counter;
mod driver;
mod error;
pub mod fleet;
pub mod group;
mod handle;
pub mod join;
mod local;
mod parts;
pub mod read;
mod replica;
mod salvage;
mod types;

/// Items for the other crates of this workspace. They are not part of the API, and any release may change them.
#[doc(hidden)]
pub mod internal {
    pub use crate::app::{ChosenPort, Role, StartFailure, Started, Startup, is_in_use, is_running};
    pub use crate::counter::{Add, CounterError, CounterWriter};
    pub use crate::driver::ZoneSetting;
    pub use crate::fleet::tolerance::LeastTolerance;
    pub use crate::fleet::writes::WriteFailure;
    pub use crate::handle::trash::{MAX_TRASH_PAGE, NoTrash, TrashPage, TrashQuery};
    pub use crate::handle::undo::Undo;
    pub use crate::handle::undo::file::FileUndo;
    pub use crate::handle::undo::pages::UndoPage;
    pub use crate::handle::{
        CallError, Committed, Databases, Handle, Location, Split, Summary, Width,
    };
    pub use crate::join::enrollment::PRIVATE as PRIVATE_FLAG;
    pub use crate::parts::Parts;
    pub use crate::read::partitions::add_stats;
    pub use crate::read::pattern::{DatabaseCursor, PatternUpdate, PatternWatch};
    pub use crate::salvage::SalvageFile;
    pub use hoarder_proto::internal::files;
    pub use hoarder_proto::internal::{
        Fault, JobTicket, Offer, Resolution, Round, Sequel, Verdict,
    };
    pub use hoarder_proto::internal::{Grant, LastSync, LastVitals, Ordering, Outcome, Voters};
    pub use hoarder_proto::registry::registry_name;
    pub use kvdb::internal::sharing::Subscribed;
    pub use kvdb_sharing::{OBSTACLE_GRACE, TicketReach};
}

#[doc(inline)]
pub use kvdb::internal::SalvagedWrites;

#[cfg(feature = "json")]
pub use app::Json;
pub use app::{
    BatchBuilder, Builder, Change, Database, Db, DbError, Error, ErrorKind, Event, Kvdb, OpenFile,
    Start, Stream, Update,
};
#[doc(inline)]
pub use crdt::{PartitionError, Partitioning};
#[doc(inline)]
pub use fleet::{ReadOptions, WriteOptions};
pub use handle::trash::{Loss, LostValue};
pub use handle::undo::{Since, SkipReason, SkippedKey, UndoOptions, Undone};
#[doc(inline)]
pub use hoarder_proto::Durability;
#[doc(inline)]
pub use hoarder_proto::internal::files::{
    FileInfo, FileVersion, RemovedFile, UnfinishedUpload, Uploaded,
};
#[doc(inline)]
pub use kvdb::ExcludedWrite;
#[doc(inline)]
pub use kvdb::internal::trash::ChangeId;
#[doc(inline)]
pub use kvdb::{
    Batch, Dot, Entry, Expiry, Key, KeyBuilder, ListItem, ListOptions, NetworkKey, Op, OpOutcome,
    Order, Prefix, RequestId, WatchCursor, Written,
};
#[doc(inline)]
pub use read::Sibling;
pub use replica::backlog::{Backlog, NotSent};
pub use replica::{Replica, ReplicaStatus};

#[doc(hidden)]
pub use compat::*;
// These are documented in their modules.
#[doc(hidden)]
pub use fleet::{
    ClaimOptions, DatabaseSettings, DatabaseView, Fleet, FleetError, FleetStats, MemberName,
    MemberNames, MemberState, MemberView, MembershipOptions, NameError, Options, OptionsError,
    PeerId, Placement, ReadDone, Reading, Refusal, RegistryError, ReplicaGrant, Serving,
    Unconfirmed, UnconfirmedReason, WriteDone, Zone, limits, new_request,
};
pub use hoarder_proto::recovery;
#[doc(hidden)]
pub use read::DeleteFailure;
