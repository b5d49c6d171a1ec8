//! The options and results of fleet calls.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, Dot, OpOutcome, RequestId};
use hoarder_proto::registry::Registry;
use kvdb::{Database, Entry, PeerId};

use crate::Durability;
use crate::limits::DEFAULT_DEADLINE;

/// Options for a write.
///
/// ```
/// use hoarder::{Durability, WriteOptions};
/// let options = WriteOptions { durability: Some(Durability::Require(2)), ..WriteOptions::default() };
/// assert!(!options.attempt);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteOptions {
    /// The acknowledgements to wait for; `None` uses the database's default in a fleet, and otherwise the node's. In a fleet, a write
    /// that asks for fewer than the write quorum skips the quorum check, and later reads may miss it.
    pub durability: Option<Durability>,
    /// Commit even if too few holders are available for the quorum check or the confirmation. A standalone peer or edge replica
    /// always does.
    pub attempt: bool,
    /// Allow a previously ready holder that is catching up to execute an unconditional `local` or `prefer` write.
    pub stale: bool,
    /// How long the caller waits, at most [`crate::limits::MAX_DEADLINE`].
    pub deadline: Duration,
}

impl Default for WriteOptions {
    fn default() -> Self {
        Self {
            durability: None,
            attempt: false,
            stale: true,
            deadline: DEFAULT_DEADLINE,
        }
    }
}

impl From<Durability> for WriteOptions {
    fn from(durability: Durability) -> Self {
        Self {
            durability: Some(durability),
            ..Self::default()
        }
    }
}

/// Options for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadOptions {
    /// Read the nearest copy without a quorum check; it may lack confirmed writes. Without this, a read observes every write that
    /// was confirmed by the database's write quorum before the read began.
    pub stale: bool,
    /// Check the set of holders with the other members instead of relying on a lease. Costs a round trip, and overrides `stale`.
    pub confirmed: bool,
    /// Wait until the holder has merged this dot, which gives read-your-writes at any durability. The value may be newer.
    pub at: Option<Dot>,
    /// How long the caller waits, at most [`crate::limits::MAX_DEADLINE`].
    pub deadline: Duration,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self {
            stale: false,
            confirmed: false,
            at: None,
            deadline: DEFAULT_DEADLINE,
        }
    }
}

/// The result of a successful write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteDone {
    /// The write's dot; `None` if the write was a no-op.
    pub dot: Option<Dot>,
    /// One outcome for each op, in the caller's order.
    pub ops: Vec<OpOutcome>,
    /// The holders that have it on disk: at least as many as `require` asks for, perhaps fewer than `prefer` does.
    pub holders: Vec<PeerId>,
    /// Whether the requested number of holders acknowledged the write. Only `prefer` succeeds with fewer.
    pub confirmed: bool,
    /// The holder that executed the write.
    pub served_by: PeerId,
    /// The serving holder was not ready.
    pub stale: bool,
    /// The id of the request, the caller's own or a random one.
    pub request: RequestId,
    /// How long the call took.
    pub took: Duration,
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadDone {
    /// The winning value; `None` if the key is absent.
    pub entry: Option<Entry>,
    /// The member that served the call.
    pub served_by: PeerId,
    /// The serving holder was not ready, so confirmed writes may be missing. A [`ReadOptions::stale`] read can miss them even if
    /// this is false.
    pub stale: bool,
    /// How long the call took.
    pub took: Duration,
}

/// Where a database can be read.
#[derive(Debug, Clone)]
pub enum Serving {
    /// This node is a ready holder.
    Here(Database),
    /// Other members are ready holders. The list is in routing order and never empty.
    There(Vec<PeerId>),
    /// The local copy, which was ready on this store but may lack confirmed writes. The listed members have ready claims and may
    /// be unreachable.
    Stale(Database, Vec<PeerId>),
}

/// A database as this node sees it in the fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// The database.
    pub database: DatabaseId,
    /// The members that should hold it.
    pub desired: Vec<PeerId>,
    /// The live, ready holders in routing order.
    pub ready: Vec<PeerId>,
}

/// One member's view of the fleet's access records.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct AccessRecords {
    /// The records by name.
    pub records: Arc<BTreeMap<String, Bytes>>,
    /// False from a start with an empty registry until the first sync. Until then, the absence of records means nothing.
    pub loaded: bool,
}

impl AccessRecords {
    /// Returns whether anything changed.
    pub(crate) fn update(&mut self, registry: &Registry, loaded: bool) -> bool {
        let changed = (loaded && !self.loaded) || !Arc::ptr_eq(&self.records, registry.access());
        self.records = Arc::clone(registry.access());
        self.loaded |= loaded;
        changed
    }
}

/// The operator's choices for a recovery.
pub(crate) struct RecoveryRequest {
    /// The members that may be forgotten; `None` computes the plan without applying it.
    pub(crate) forget: Option<BTreeSet<PeerId>>,
    pub(crate) replace_lost: bool,
}

/// Decides whether a handle's writes may still take effect.
#[derive(Clone, Default)]
pub(crate) struct Guard {
    /// Whether the caller is still authorized.
    pub(crate) allows: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
    /// The caller's credential is an access record.
    pub(crate) is_revocable: bool,
    /// The start of the operation that the writes repeat or continue.
    pub(crate) began: Option<std::time::Instant>,
}

impl Guard {
    pub(crate) fn allows(&self) -> bool {
        self.allows.as_ref().is_none_or(|allows| allows())
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard").finish_non_exhaustive()
    }
}
