//! The controller's inputs and outputs.

use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Dot, Key, RequestId, VersionVector};
use kvdb_proto::PeerId;

use super::{RecordDone, RegistryError};
use crate::wire::{Answer, Code, Frame, Operation};
use crate::{Durability, StoreId};

/// A node's identity and stored state at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    /// This node.
    pub me: PeerId,
    /// The boot id: random for each start, below 2^63.
    pub boot: u64,
    /// The store.
    pub store: StoreId,
    /// The store's open count, including this start. It must be persisted first.
    pub opening: u64,
    /// The stored databases, excluding the registry.
    pub databases: Vec<DatabaseId>,
}

/// An event for the controller.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// An encoded heartbeat.
    Beat(Bytes),
    /// A frame from a member.
    Frame(PeerId, Frame),
    /// The connection to a member closed.
    Down(PeerId),
    /// The registry's merged version vector. It covers the entries that follow.
    RegistryMerged(VersionVector),
    /// Current registry entries; all of them at startup. Must precede the `Durable` that covers them.
    Registry(Vec<(Key, Option<Bytes>)>),
    /// A member, possibly this node, has this version vector of a database or the registry on disk.
    Durable(DatabaseId, PeerId, VersionVector),
    /// Completes the `Freeze` with this number: merging has stopped, and `Durable` has reported every merged block.
    Frozen(DatabaseId, u64),
    /// Completes `Destroy`.
    Destroyed(DatabaseId),
    /// Completes `WriteRegistry` with the dot of the synced block, or `None` on failure.
    RegistryWritten(u64, Option<Dot>),
    /// A read or write from a local caller.
    Call {
        /// Echoed in the response.
        token: u64,
        /// The request id, which retries reuse.
        request: RequestId,
        /// The database.
        database: DatabaseId,
        /// The requested operation.
        operation: Operation,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Completes `Commit`: the write was committed, now or earlier under the same request id.
    Committed(u64, Dot, Bytes),
    /// Completes `Commit`: the write was a no-op at this version vector.
    Needless(u64, VersionVector, Bytes),
    /// Completes `Read`, or a refused `Commit`.
    Answered(u64, Code, Bytes),
    /// Create a database.
    Create {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// The requested holder count N.
        holders: u8,
        /// The default durability of writes, which sets the write quorum.
        durability: Durability,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Drop a database.
    Drop {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Change a database's holder count.
    SetHolders {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// The requested holder count N.
        holders: u8,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Change a database's default durability and thereby its write quorum.
    SetDurability {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// The new default.
        durability: Durability,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Add a member.
    AddMember {
        /// Echoed in the response.
        token: u64,
        /// The member's peer id.
        peer: PeerId,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Remove a member permanently.
    Forget {
        /// Echoed in the response.
        token: u64,
        /// The member's peer id.
        peer: PeerId,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Sync the registry with enough members to learn every change confirmed so far.
    Compare {
        /// Echoed in the response.
        token: u64,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Start or stop draining this node.
    Drain(bool),
    /// Whether this node's store refuses writes because a disk is full or has failed.
    Refuses(bool),
    /// Free bytes on a database's disk. Sent periodically for the databases in [`super::Controller::cramped`].
    Room(DatabaseId, u64),
    /// This node is shutting down.
    Leave,
    /// A timer tick, with the wall clock in Unix milliseconds for display only.
    Tick(u64),
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a heartbeat to the members.
    Publish(Bytes),
    /// Send to a member; lost frames do no harm.
    Send(PeerId, Frame),
    /// Allow connections from a member that is not in the startup options.
    LetIn(PeerId),
    /// Open the database, creating it if necessary.
    Open(DatabaseId),
    /// Stop accepting writes and merging blocks; respond with `Frozen` and this number.
    Freeze(DatabaseId, u64),
    /// Resume accepting writes and merging blocks.
    Thaw(DatabaseId),
    /// Delete the data; answer with `Destroyed`.
    Destroy(DatabaseId),
    /// Write to the registry, synced, in one block; answer with `RegistryWritten`.
    WriteRegistry(u64, Vec<(Key, Option<Bytes>)>),
    /// Persist a new store id with an open count of 1.
    SetStore(StoreId),
    /// Commit a write under this request id and start a background sync. Respond with `Committed`, `Needless` or `Answered` after
    /// the commit, and with `Durable` after the sync.
    Commit(u64, DatabaseId, RequestId, Bytes),
    /// Read; answer with `Answered`.
    Read(u64, DatabaseId, Bytes),
    /// The response to a `Call`.
    Reply(u64, Code, Answer),
    /// The result of a registry operation.
    Record(u64, Result<RecordDone, RegistryError>),
}
