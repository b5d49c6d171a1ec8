//! The controller's inputs and outputs.

use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Dot, Key, RequestId, VersionVector};
use kvdb_proto::PeerId;
use thiserror::Error;

use crate::join::{InviteError, JoinRefusal};
use crate::limits::{MAX_DATABASES, MAX_HOLDERS, MAX_MEMBERS, MAX_REPLICA_DATABASES, MAX_REPLICAS};
use crate::registry::GrantError;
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
    /// Remove a member permanently, unless a quorum needs it.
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
    /// Free bytes on a database's disk. Sent periodically for the databases in [`crate::Controller::cramped`].
    Room(DatabaseId, u64),
    /// This node is shutting down.
    Leave,
    /// A timer tick, with the wall clock in Unix milliseconds.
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
    /// Delete the data; respond with `Destroyed`.
    Destroy(DatabaseId),
    /// Write to the registry in one synced block; respond with `RegistryWritten`.
    WriteRegistry(u64, Vec<(Key, Option<Bytes>)>),
    /// Persist a new store id with an open count of 1.
    SetStore(StoreId),
    /// Commit a write under this request id and start a background sync. Respond with `Committed`, `Needless` or `Answered` after
    /// the commit, and with `Durable` after the sync.
    Commit(u64, DatabaseId, RequestId, Bytes),
    /// Perform a read; respond with `Answered`.
    Read(u64, DatabaseId, Bytes),
    /// The response to a `Call`.
    Reply(u64, Code, Answer),
    /// The result of a registry operation.
    Record(u64, Result<RecordDone, RegistryError>),
}

/// The result of a registry operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordDone {
    /// The database was created with this id.
    Created(DatabaseId),
    /// The drop is on disk on a majority of the members.
    Dropped(DatabaseId),
    /// A majority of the previous members has stored the addition.
    Added,
    /// The change is on disk on a majority of the members.
    Changed,
    /// The local registry has every change confirmed before the request.
    Compared,
}

/// Why a registry operation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// The name is taken; nothing was written.
    #[error("the database already exists; nothing was written")]
    Exists,
    /// The name belongs to the registry; nothing was written.
    #[error("this name is reserved for the fleet's registry; choose another; nothing was written")]
    ReservedName,
    /// The fleet has reached its database limit; nothing was written.
    #[error(
        "the fleet has reached its limit of {MAX_DATABASES} databases; drop one first; nothing was written"
    )]
    TooMany,
    /// There is no such database or, when forgetting, no such other member; nothing was written.
    #[error("no such database or member; nothing was written")]
    NotThere,
    /// The number of holders is out of range; nothing was written.
    #[error("a database must have 1 to {MAX_HOLDERS} holders, not {holders}; nothing was written")]
    Holders {
        /// The requested holder count N.
        holders: u8,
    },
    /// More holders than the fleet has members; nothing was written.
    #[error(
        "cannot place {holders} holders in a fleet of {members} members; add members or use fewer holders; nothing was written"
    )]
    Members {
        /// The requested holder count N.
        holders: u8,
        /// The members, dead ones included.
        members: usize,
    },
    /// The write quorum is 0 or exceeds the holder count; nothing was written.
    #[error(
        "the write quorum must be between 1 and the number of holders ({holders}), not {needed}; nothing was written"
    )]
    Durability {
        /// The requested write quorum W.
        needed: u8,
        /// The database's holder count N.
        holders: u8,
    },
    /// Lowering N or W could lose writes or the read quorum, because a holder is offline or behind; nothing was written.
    #[error(
        "cannot lower the holders or the write quorum while a holder is offline or behind; start or forget it, or run `kvdb fleet recover`; nothing was written"
    )]
    Away,
    /// The member was forgotten; nothing was written.
    #[error(
        "the member was forgotten and can rejoin only with a new identity; nothing was written"
    )]
    Gone,
    /// The peer id is not an ed25519 identity; nothing was written.
    #[error(
        "the peer id is not an ed25519 identity; use the id that the node generated; nothing was written"
    )]
    Identity,
    /// The fleet has reached its member limit; nothing was written.
    #[error(
        "the fleet has reached its limit of {MAX_MEMBERS} members; forget one first; nothing was written"
    )]
    TooManyMembers,
    /// The fleet has reached its replica limit; nothing was written.
    #[error(
        "the fleet has reached its limit of {MAX_REPLICAS} replicas; remove one first; nothing was written"
    )]
    TooManyReplicas,
    /// A replica's grant is invalid; nothing was written.
    #[error(
        "a replica needs 1 to {MAX_REPLICA_DATABASES} databases other than the registry; nothing was written"
    )]
    InvalidGrant,
    /// A member cannot also be a replica; nothing was written.
    #[error(
        "the node is a member, and can become a replica only with a new identity; nothing was written"
    )]
    IsMember,
    /// This node has not synced its registry yet, or cannot reach enough members; nothing was written.
    #[error(
        "this node is not in sync with the fleet's registry; retry, or use another member; nothing was written"
    )]
    NotReady,
    /// An invitation was not created or revoked.
    #[error(transparent)]
    Invite(#[from] InviteError),
    /// A node was not admitted.
    #[error(transparent)]
    Join(#[from] JoinRefusal),
    /// The registry could not be written; the change may exist.
    #[error("the registry could not be written; the change may exist")]
    Unknown,
    /// The change is stored locally and will replicate, but did not reach a majority by the deadline.
    #[error(
        "the change is stored on this node and will replicate, but did not reach a majority of the members by the deadline"
    )]
    Unconfirmed,
    /// A replica's grant was refused; nothing was written.
    #[error(transparent)]
    Grant(#[from] GrantError),
    /// The request does not fit the database's partitions; nothing was written.
    #[error(transparent)]
    Partition(#[from] crdt::PartitionError),
    /// Without the member, too few of the others are up to form a majority; nothing was written.
    #[error(
        "without this member, the fleet would have no majority; first start or forget the members that are down, and cancel unfinished removals with `kvdb members add`; nothing was written"
    )]
    NoMajority,
    /// Without the member, a database would lack a quorum; nothing was written.
    #[error(
        "a database needs this member for its quorum; start its holders, add a member or lower its holders; if the member is lost for good, run `kvdb fleet recover`; nothing was written"
    )]
    #[non_exhaustive]
    NeededHolder {
        /// The first such database.
        database: DatabaseId,
    },
    /// The member is still being drained, and is forgotten once no quorum needs it.
    #[error(
        "the member's databases are still moving, and it is forgotten once they have; see `kvdb placement`, or cancel with `kvdb members add`"
    )]
    Retiring,
    /// A running holder cannot be drained before every member is upgraded; nothing was written.
    #[error(
        "the member cannot be drained until every member is upgraded; finish the upgrade first; nothing was written"
    )]
    Outdated,
}

impl From<RegistryError> for JoinRefusal {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Join(refusal) => refusal,
            RegistryError::Gone => Self::Removed,
            RegistryError::TooManyMembers | RegistryError::TooManyReplicas => Self::Full,
            RegistryError::Grant(GrantError::WasAddOnly | GrantError::TooManyAddOnly) => {
                Self::AddOnly
            }
            _ => Self::Unavailable,
        }
    }
}
