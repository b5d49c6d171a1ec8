//! The member's events and actions. `H` is the driver's handle to an open database.

use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, RequestId, VersionVector, WallTime};
use kvdb_proto::PeerId;

use crate::agreement::{Done, Task};
use crate::controller::{FleetTime, RecordDone, RegistryError};
use crate::registry::Entries;
use crate::wire::{Answer, Code, Frame};
use crate::{Input, StoreId};

/// A write in a group commit: the call's number, its request id and its encoded ops.
pub type Commit = (u64, RequestId, Bytes);

/// Something that the driver observed.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event<H> {
    /// A frame, a local request, or the completion of an action whose documentation names an `Input`.
    Input(Input),
    /// The timer that fires every [`MEMBER_TICK`](crate::limits::MEMBER_TICK).
    Tick {
        /// The wall clock in Unix milliseconds.
        wall_ms: u64,
        /// The store refuses writes.
        refuses: bool,
    },
    /// The durable state of this database, or of any database if `None`, may have changed here or at a peer.
    Changed(Option<DatabaseId>),
    /// Completes [`Action::Poll`] with the durable state of this node and of each peer that replicates the database.
    Durable(DatabaseId, Vec<(PeerId, VersionVector)>),
    /// Completes [`Action::ReadRegistry`] with the merged version vector and the changed entries.
    Registry(VersionVector, Entries),
    /// Completes [`Action::Open`].
    Opened(DatabaseId, H),
    /// Completes [`Action::Open`] with a failure.
    NotOpened {
        /// The database.
        database: DatabaseId,
        /// The cause may be transient.
        retry: bool,
    },
    /// Completes [`Action::Close`] with the durable state, or `None` if the final sync failed.
    Closed(DatabaseId, Option<VersionVector>),
    /// The durable state of a closed database that the driver has written.
    Stored(DatabaseId, VersionVector),
    /// Completes [`Action::Commit`] with one `Committed`, `Needless` or `Answered` per write.
    Committed(DatabaseId, Vec<Input>),
    /// Completes [`Action::Agree`].
    Agreed(Done),
}

/// Something that the driver must do.
#[derive(Debug)]
pub enum Action<H> {
    /// Send a heartbeat to the members.
    Publish(Bytes),
    /// Send to a member; lost frames do no harm.
    Send(PeerId, Frame),
    /// Allow connections from a member that is not in the startup options.
    LetIn(PeerId),
    /// Respond with [`Event::Durable`] before any other event.
    Poll(DatabaseId),
    /// Respond with [`Event::Registry`] before any other event, if entries changed.
    ReadRegistry,
    /// Apply the access rules and records of the changed registry.
    RegistryChanged,
    /// Write to the registry, synced, in one block; respond with [`Input::RegistryWritten`].
    WriteRegistry(u64, Entries),
    /// Persist a new store id with an open count of 1, before the next action.
    SetStore(StoreId),
    /// Open this generation of a database, creating it if necessary.
    Open(DatabaseId, DatabaseName, u64),
    /// Close a database, then sync it.
    Close(H),
    /// Delete this generation of a database; respond with [`Input::Destroyed`].
    Destroy {
        /// The database.
        database: DatabaseId,
        /// Its name.
        name: DatabaseName,
        /// Its generation.
        generation: u64,
        /// The database was dropped, as opposed to handed off.
        dropped: bool,
    },
    /// Commit the writes in one engine turn, and start a background sync. With a time, append [`crdt::LocalOp::attempt`] to each.
    Commit(H, Vec<Commit>, Option<WallTime>),
    /// Perform a step of [agreement](crate::agreement).
    Agree(H, Task),
    /// Use this time from now on.
    SetTime(FleetTime),
    /// Read for this call; respond with [`Input::Answered`].
    Read(H, u64, Bytes),
    /// Start a background sync.
    Sync(H),
    /// Stop keeping history for peers that are not connected.
    ForgetAbsentPeers(H),
    /// Respond with an [`Input::Room`] for each database whose disk can be measured.
    Measure(Vec<(DatabaseId, DatabaseName)>),
    /// The response to an [`Input::Call`].
    Reply(u64, Code, Answer),
    /// The result of a registry operation.
    Record(u64, Result<RecordDone, RegistryError>),
    /// The response to [`Member::locate`](super::Member::locate).
    Located(u64, Source<H>),
}

/// How fresh a reader needs the local copy to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Use any local copy, even a stale one, rather than another holder.
    Stale,
    /// This node must be a ready holder.
    Ready,
    /// This node must pass a quorum check.
    Checked {
        /// The check must ask other members instead of relying on leases.
        confirmed: bool,
        /// How long the reader waits.
        timeout: Duration,
    },
    /// Every write that the reader has seen so far must reach a write quorum within this timeout.
    WrittenBack(Duration),
}

/// Where a reader finds a database.
#[derive(Debug, Clone)]
pub enum Source<H> {
    /// In the local copy.
    Ready(H),
    /// In a local copy that may lack confirmed writes, or at these holders.
    Stale(H, Vec<PeerId>),
    /// At these holders, if any is ready.
    Elsewhere(Vec<PeerId>),
    /// The registry has no such database.
    Unknown,
}

/// How the driver loads a database that it finds on disk at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    /// Open it.
    Open,
    /// Read its durable state, and leave it closed.
    Inspect,
    /// Report it without reading it: it was dropped.
    Report,
    /// Leave it out: it is private.
    Skip,
}

/// A database loaded at startup.
#[derive(Debug)]
pub enum Found<H> {
    /// It is open.
    Open(H),
    /// It is closed, with its durable state if that was read.
    Closed(Option<VersionVector>),
}
