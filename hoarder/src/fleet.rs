//! The library API: a node as a member of a fleet.

mod reading;
mod recovery;

pub use reading::Reading;
use reading::Readings;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Dot, Key, OpOutcome, RequestId};
use kvdb::{Batch, Database, Entry, Node, Op, PeerId, WriteRefusal};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

use crate::Moment;
use crate::barrier::{Durability, UnconfirmedReason};
use crate::controller::{Controller, Options, OptionsError, RecordDone, RegistryError};
use crate::driver::{self, AGAIN, Command, Imports, Look, Lost, Room, new_request};
use crate::limits::{
    ANSWER_GRACE, DEFAULT_DEADLINE, DEFAULT_HOLDERS, DEFAULT_WRITE_QUORUM, DOT_PATIENCE,
    FAULT_TOLERANT_HOLDERS, LINK_PROBE_INTERVAL, MAX_CALL_BYTES, MAX_DEADLINE, MAX_HOLDERS,
    WAY_BACK,
};
use crate::wire::{
    Answer, Code, Get, Operation, Refusal, decode_entry, decode_outcomes, encode_ops,
};

/// A handle to a fleet member. Cloning is cheap. The member stops on [`Fleet::close`] or when the last handle is dropped.
///
/// Any member accepts any call. It serves the call if it is a ready holder of the database, and otherwise forwards it, failing
/// over when a holder stops responding. A call is retried with the same request id until its deadline. See the [crate
/// documentation](crate) for the consistency guarantee.
#[derive(Debug, Clone)]
pub struct Fleet {
    commands: mpsc::Sender<Command>,
    lost: Arc<Lost>,
    room: Arc<Room>,
    me: PeerId,
    readings: Arc<Readings>,
}

/// Why a fleet call failed. Each variant says whether the write may exist.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FleetError {
    /// There is no such database, or it was dropped; nothing was written.
    #[error("no such database in the fleet")]
    NoDatabase,
    /// The write is committed on at least one holder and will replicate, but is not confirmed. Retry with the same request id.
    #[error("{0}")]
    Unconfirmed(Box<Unconfirmed>),
    /// Too few holders are ready, and none is joining; nothing was written.
    #[error("the write requires {needed} holders, with only {ready} ready; nothing was written")]
    NotEnoughHolders {
        /// Ready holders.
        ready: u64,
        /// The number of acknowledgements requested.
        needed: u8,
    },
    /// A limit was exceeded or a condition failed; nothing was written.
    #[error("{0}; nothing was written")]
    Refused(Refusal),
    /// No ready holder was reached, or none completed its quorum check, by the deadline; nothing was written.
    #[error("no ready holder was reached in time; nothing was written")]
    NotReady,
    /// No holder merged the dot in [`ReadOptions::at`] by the deadline.
    #[error("no holder had merged {dot} in time")]
    Behind {
        /// The dot.
        dot: Dot,
    },
    /// The watch token predates the holder's log or does not match it. List again.
    #[error("the watch cannot resume from its token; list again")]
    TooOld,
    /// A listing or watch was interrupted. The items already received are valid but incomplete.
    #[error("the listing or watch was interrupted: {cause}")]
    CutShort {
        /// The underlying failure.
        cause: String,
    },
    /// No response arrived, so the write may exist. Retry with the same request id.
    #[error("no response; the write may or may not exist; retry with the same request id")]
    Unknown {
        /// The id of the request.
        request: RequestId,
    },
    /// A registry operation failed.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// This member has stopped.
    #[error("the fleet is closed")]
    Closed,
    /// The deadline is zero; nothing was written.
    #[error("a call needs a deadline above 0 ms; nothing was written")]
    NoTime,
    /// The number of holders is out of range; nothing was written.
    #[error("a write must wait for 1 to {MAX_HOLDERS} holders, not {needed}; nothing was written")]
    Durability {
        /// The number of acknowledgements requested.
        needed: u8,
    },
    /// The drain state changed but could not be persisted, so a restart reverts it.
    #[error("the drain state changed, but was not persisted and will revert on restart: {cause}")]
    Forgetful {
        /// The underlying failure.
        cause: String,
    },
    /// The options are invalid.
    #[error("cannot start: {0}")]
    Options(#[from] OptionsError),
    /// The fleet could not be started.
    #[error("cannot start: {cause}")]
    Start {
        /// The underlying failure.
        cause: String,
    },
}

/// A committed or no-op write that was not confirmed by its deadline.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{}, but not confirmed: {reason}", .dot.map_or("nothing to write".to_owned(), |dot| format!("written as {dot}")))]
pub struct Unconfirmed {
    /// The write's dot; `None` for a no-op whose observed state is on too few disks.
    pub dot: Option<Dot>,
    /// The holders that had it on disk.
    pub holders: Vec<PeerId>,
    /// The holder that executed the write.
    pub served_by: PeerId,
    /// Why it is not confirmed.
    pub reason: UnconfirmedReason,
    /// The request id to retry with.
    pub request: RequestId,
    /// How long the call took.
    pub took: Duration,
}

/// Options for a write.
///
/// ```
/// use hoarder::{Durability, WriteOptions};
/// let options = WriteOptions { durability: Some(Durability::Require(2)), ..WriteOptions::default() };
/// assert!(!options.attempt);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteOptions {
    /// The acknowledgements to wait for; `None` uses the database's default. A write that asks for fewer than the write quorum
    /// skips the quorum check, and later reads may miss it.
    pub durability: Option<Durability>,
    /// Commit even if too few holders are available for the quorum check or the confirmation.
    pub attempt: bool,
    /// Allow a previously ready holder that is catching up to execute an unconditional `local` or `prefer` write.
    pub stale: bool,
    /// How long the caller waits, at most [`MAX_DEADLINE`].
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
    /// How long the caller waits, at most [`MAX_DEADLINE`].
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

/// Settings of a new database. [`Fleet::default_settings`] gives the ones that suit the fleet; `default()` is two holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// The holder count N, from 1 to 5.
    pub holders: u8,
    /// The default durability of writes, which sets the write quorum W; `None` requires all holders.
    pub durability: Option<Durability>,
}

impl DatabaseSettings {
    /// See [`Fleet::default_settings`].
    pub(crate) fn suited_to(fleet: &Controller) -> Self {
        let members = u8::try_from(fleet.membership().voters().count()).unwrap_or(u8::MAX);
        if fleet.is_upgraded() && members >= FAULT_TOLERANT_HOLDERS {
            Self {
                holders: FAULT_TOLERANT_HOLDERS,
                durability: Some(Durability::Require(DEFAULT_WRITE_QUORUM)),
            }
        } else {
            Self {
                holders: DEFAULT_HOLDERS.min(members),
                durability: None,
            }
        }
    }
}

impl Default for DatabaseSettings {
    fn default() -> Self {
        Self {
            holders: DEFAULT_HOLDERS,
            durability: None,
        }
    }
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

impl Fleet {
    /// Starts the node as a fleet member. The node needs a network on which it connects to the other members. Restrict that
    /// network to the members with [`kvdb::NetworkOptions::allow`], because any connected peer can write the registry. The file
    /// `fleet.state` in `directory` identifies the store and must stay with the node's data.
    ///
    /// At its first start as a member, the node brings all its databases into the fleet, which may then move them to other members.
    /// Databases that are later created directly on the node stay private.
    ///
    /// # Errors
    /// [`FleetError::Options`] with the first invalid option; [`FleetError::Start`].
    pub async fn start(
        node: Node,
        directory: PathBuf,
        options: Options,
    ) -> Result<Self, FleetError> {
        Self::start_with(node, directory, options, Imports::default()).await
    }

    /// As [`Fleet::start`], for a node without private databases: every start imports the local databases that the fleet does not
    /// know. They get `settings`, or else [`Fleet::default_settings`].
    ///
    /// # Errors
    /// As [`Fleet::start`]; [`FleetError::Registry`] if the settings are invalid.
    pub async fn start_exclusive(
        node: Node,
        directory: PathBuf,
        options: Options,
        settings: Option<DatabaseSettings>,
    ) -> Result<Self, FleetError> {
        if let Some(DatabaseSettings {
            holders,
            durability,
        }) = settings
        {
            if !(1..=MAX_HOLDERS).contains(&holders) {
                return Err(RegistryError::Holders { holders }.into());
            }
            if let Some(needed) = durability
                .map(Durability::needed)
                .filter(|needed| !(1..=holders).contains(needed))
            {
                return Err(RegistryError::Durability { needed, holders }.into());
            }
        }
        Self::start_with(
            node,
            directory,
            options,
            Imports {
                exclusive: true,
                settings,
            },
        )
        .await
    }

    async fn start_with(
        node: Node,
        directory: PathBuf,
        options: Options,
        imports: Imports,
    ) -> Result<Self, FleetError> {
        options.check(node.peer_id())?;
        if node.is_open_to_all() {
            tracing::warn!(
                "any peer that connects can write the fleet's registry; restrict `NetworkOptions::allow` to the members"
            );
        }
        let lost = Arc::new(Lost::default());
        let room = Arc::new(Room::default());
        let (me, streams) = (node.peer_id(), node.streams());
        let started = driver::start(
            node,
            directory,
            options,
            imports,
            Arc::clone(&lost),
            Arc::clone(&room),
        )
        .await;
        let (commands, ended) = started.map_err(|cause| FleetError::Start { cause })?;
        let fleet = Self {
            commands,
            lost,
            room,
            me,
            readings: Arc::new(Readings::new(streams)),
        };
        fleet.answer_readers(ended)?;
        Ok(fleet)
    }

    /// The settings for a database whose creator has no preference: three holders and `require(2)`, which keeps serving when one
    /// fails. A smaller fleet, or one with members that predate quorum checks, gets up to two holders that must all acknowledge.
    ///
    /// # Errors
    /// [`RegistryError::NotReady`] if this node cannot sync with the fleet.
    pub async fn default_settings(&self) -> Result<DatabaseSettings, FleetError> {
        self.compare(DEFAULT_DEADLINE).await?;
        self.look(|fleet, _| DatabaseSettings::suited_to(fleet))
            .await
    }

    /// Creates a database. Returns once a majority of the members has stored the change.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn create(
        &self,
        name: &DatabaseName,
        settings: DatabaseSettings,
    ) -> Result<DatabaseId, FleetError> {
        let DatabaseSettings {
            holders,
            durability,
        } = settings;
        let durability = durability.unwrap_or(Durability::Require(holders));
        // Sync first, or this could overwrite the settings of a database just created elsewhere.
        if self
            .ask(|reply| Command::Placement(name.clone(), reply))
            .await?
            .is_err()
        {
            self.compare(DEFAULT_DEADLINE).await?;
        }
        let create = || self.ask(|reply| Command::Create(name.clone(), holders, durability, reply));
        let mut created = create().await?;
        if created == Err(RegistryError::NotReady) {
            self.await_import(name).await?;
            created = create().await?;
        }
        match created? {
            RecordDone::Created(id) | RecordDone::Dropped(id) => Ok(id),
            RecordDone::Added | RecordDone::Changed | RecordDone::Compared => {
                Err(RegistryError::Unknown.into())
            }
        }
    }

    /// Drops a database on all its holders. Returns once a majority of the members has stored the change. The data then never
    /// reappears, even from offline holders, and the name can be reused.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn drop_database(&self, name: &DatabaseName) -> Result<(), FleetError> {
        self.ask_surely(|reply| Command::Drop(name.clone(), reply))
            .await?;
        Ok(())
    }

    /// Changes a database's holder count online. A durability that asked for all holders continues to ask for all.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn set_holders(&self, name: &DatabaseName, holders: u8) -> Result<(), FleetError> {
        self.reconfigure(name, holders, None).await
    }

    /// As [`Fleet::set_holders`], and changes the durability in the same step if one is given. Going from two holders to three
    /// with `require(2)` this way never makes writes wait for the new copy.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn reconfigure(
        &self,
        name: &DatabaseName,
        holders: u8,
        durability: Option<Durability>,
    ) -> Result<(), FleetError> {
        // The settings are one record, so a stale copy would undo an earlier change.
        self.compare(DEFAULT_DEADLINE).await?;
        self.ask_surely(|reply| Command::Holders(name.clone(), holders, durability, reply))
            .await?;
        Ok(())
    }

    /// Changes a database's default durability and thereby its write quorum. A lower write quorum needs a larger read quorum:
    /// with `require(1)`, default calls need every holder.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn set_durability(
        &self,
        name: &DatabaseName,
        durability: Durability,
    ) -> Result<(), FleetError> {
        // As above.
        self.compare(DEFAULT_DEADLINE).await?;
        self.ask_surely(|reply| Command::Durability(name.clone(), durability, reply))
            .await?;
        Ok(())
    }

    /// Puts a value.
    ///
    /// # Errors
    /// As [`Fleet::batch`].
    pub async fn put(
        &self,
        database: &DatabaseName,
        key: &Key,
        value: impl Into<Bytes>,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        self.batch(database, Op::put(key.clone(), value), options)
            .await
    }

    /// Deletes the values that the serving holder has at the key. With default options, that includes all confirmed ones.
    ///
    /// # Errors
    /// As [`Fleet::batch`].
    pub async fn delete(
        &self,
        database: &DatabaseName,
        key: &Key,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        self.batch(database, Op::delete(key.clone()), options).await
    }

    /// Writes a batch or a single [`Op`] atomically. Each op carries its own condition, seen dots and expiry. Fleet writes are
    /// always synced, so the batch's own durability is ignored. A write that asks for at least the write quorum first catches up
    /// with a read quorum, so it observes earlier confirmed writes.
    ///
    /// A batch without a request id gets a random one. Any holder that has the first attempt returns its outcome to a retry. If a
    /// holder fails after committing but before replicating, a retry or failover can commit the write twice.
    ///
    /// Only the decider evaluates conditions, and only holders that agree on the decider confirm the write. A condition is not a
    /// lock: a partition with a different view may commit a write under the same condition.
    ///
    /// # Errors
    /// See [`FleetError`]; each variant says whether the write may exist.
    ///
    /// # Durability
    /// A write confirmed under `require(k)` is on the disks of k nodes and survives the loss of any k − 1.
    ///
    /// # Cancel safety
    /// Once the future is polled, the batch may be written even if the future is dropped. It is never written in part.
    pub async fn batch(
        &self,
        database: &DatabaseName,
        batch: impl Into<Batch>,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        let (batch, options): (Batch, WriteOptions) = (batch.into(), options.into());
        let request = batch.request_id().unwrap_or_else(new_request);
        if let Some(refusal) = WriteRefusal::of(batch.ops()) {
            return Err(FleetError::Refused(refusal.into()));
        }
        let payload = encode_ops(batch.ops());
        if payload.len() > MAX_CALL_BYTES {
            return Err(FleetError::Refused(
                WriteRefusal::BatchTooLarge {
                    bytes: payload.len(),
                }
                .into(),
            ));
        }
        let conditional = batch
            .ops()
            .iter()
            .filter_map(|op| op.terms.as_ref())
            .any(|terms| terms.condition.is_some());
        let WriteOptions {
            durability,
            attempt,
            stale,
            deadline,
        } = options;
        if let Some(needed) = durability
            .map(Durability::needed)
            .filter(|needed| !(1..=MAX_HOLDERS).contains(needed))
        {
            return Err(FleetError::Durability { needed });
        }
        let operation = |_| Operation::Write {
            durability,
            conditional,
            attempt,
            stale,
            payload: payload.clone(),
        };
        let (code, answer, took) = self.call(database, request, operation, deadline).await?;
        match (code, answer.dot) {
            (Code::Done, dot) => {
                let ops =
                    decode_outcomes(answer.payload).map_err(|_| FleetError::Unknown { request })?;
                let Answer {
                    served_by,
                    stale,
                    holders,
                    reason,
                    ..
                } = answer;
                Ok(WriteDone {
                    dot,
                    ops,
                    holders,
                    confirmed: reason.is_none(),
                    served_by,
                    stale,
                    request,
                    took,
                })
            }
            (Code::Unconfirmed, dot) => {
                let reason = answer.reason.unwrap_or(UnconfirmedReason::Deadline);
                let Answer {
                    served_by, holders, ..
                } = answer;
                let unconfirmed = Unconfirmed {
                    dot,
                    holders,
                    served_by,
                    reason,
                    request,
                    took,
                };
                Err(FleetError::Unconfirmed(Box::new(unconfirmed)))
            }
            (code, _) => Err(failure(code, answer).unwrap_or(FleetError::Unknown { request })),
        }
    }

    /// Reads a key. By default, the read observes every write that the write quorum confirmed before the call.
    ///
    /// # Errors
    /// If no holder can serve the read by the deadline. An absent key is not an error.
    pub async fn get(
        &self,
        database: &DatabaseName,
        key: &Key,
        options: ReadOptions,
    ) -> Result<ReadDone, FleetError> {
        let ReadOptions {
            stale,
            confirmed,
            at,
            deadline,
        } = options;
        let operation = |left: Duration| {
            // End well before the holder's deadline, so that it can report the missing dot.
            let wait_ms = u64::try_from((left / 2).min(DOT_PATIENCE).as_millis()).unwrap_or(0);
            Operation::Read {
                stale,
                confirmed,
                payload: Get {
                    key: key.clone(),
                    at,
                    wait_ms,
                }
                .encode(),
            }
        };
        let (code, answer, took) = self
            .call(database, new_request(), operation, deadline)
            .await?;
        let (served_by, stale) = (answer.served_by, answer.stale);
        match (code, at) {
            (Code::Done, _) => {
                let entry = decode_entry(key, answer.payload).map_err(|_| FleetError::NotReady)?;
                Ok(ReadDone {
                    entry: Some(entry),
                    served_by,
                    stale,
                    took,
                })
            }
            (Code::Absent, _) => Ok(ReadDone {
                entry: None,
                served_by,
                stale,
                took,
            }),
            (Code::Behind, Some(dot)) => Err(FleetError::Behind { dot }),
            // A read without an answer has done nothing.
            (code, _) => Err(failure(code, answer).unwrap_or(FleetError::NotReady)),
        }
    }

    /// Locates a replica for direct reads. There is no quorum check, so the replica may lack confirmed writes; use
    /// [`Fleet::readable`] to observe them.
    ///
    /// # Errors
    /// [`FleetError::NoDatabase`]; [`FleetError::NotReady`] if no holder is ready; [`RegistryError::NotReady`] if this node cannot
    /// know whether there is such a database.
    pub async fn serving(&self, database: &DatabaseName) -> Result<Serving, FleetError> {
        let asked = self.ask_surely(|reply| Command::Serving(database.clone(), reply));
        tokio::time::timeout(DEFAULT_DEADLINE + ANSWER_GRACE, asked)
            .await
            .map_err(|_| FleetError::NotReady)?
    }

    /// As [`Fleet::serving`], but [`Serving::Here`] also means that the replica has every write confirmed before this call. With
    /// [`ReadOptions::stale`] there is no such check, and any local copy is preferred. [`ReadOptions::at`] is not considered.
    ///
    /// # Errors
    /// As [`Fleet::serving`].
    pub async fn readable(
        &self,
        database: &DatabaseName,
        options: ReadOptions,
    ) -> Result<Serving, FleetError> {
        let options = ReadOptions {
            deadline: options.deadline.min(MAX_DEADLINE),
            ..options
        };
        let asked = self.ask_surely(|reply| Command::Readable(database.clone(), options, reply));
        tokio::time::timeout(options.deadline + ANSWER_GRACE, asked)
            .await
            .map_err(|_| FleetError::NotReady)?
    }

    /// Whether this member has been cut off from all others for so long that retrying a call here is pointless.
    pub async fn is_deserted(&self) -> bool {
        tokio::time::timeout(AGAIN, self.look(Controller::is_deserted)).await == Ok(Ok(true))
    }

    /// Probes a member while polled, and resolves once it stops responding or the fleet is closed.
    pub async fn unresponsive(&self, peer: PeerId) {
        while self.ask(|reply| Command::Monitor(peer, reply)).await == Ok(true) {
            tokio::time::sleep(LINK_PROBE_INTERVAL).await;
        }
    }

    /// The local replica, if this node is a ready holder. There is no quorum check; see [`Fleet::readable`].
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn served(&self, database: &DatabaseName) -> Result<Option<Database>, FleetError> {
        let asked = self.ask(|reply| Command::Serving(database.clone(), reply));
        match tokio::time::timeout(DEFAULT_DEADLINE, asked).await {
            Ok(Ok(Ok(Serving::Here(database)))) => Ok(Some(database)),
            Ok(Err(closed)) => Err(closed),
            _ => Ok(None),
        }
    }

    /// The desired and ready holders of a database.
    ///
    /// # Errors
    /// [`FleetError::NoDatabase`]; [`RegistryError::NotReady`] if this node cannot know that.
    pub async fn placement(&self, database: &DatabaseName) -> Result<Placement, FleetError> {
        self.ask_surely(|reply| Command::Placement(database.clone(), reply))
            .await
    }

    /// The members that this node sees as live, itself among them.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn members(&self) -> Result<Vec<PeerId>, FleetError> {
        self.ask(Command::Members).await
    }

    /// Starts or stops moving all databases off this node. The setting survives restarts.
    ///
    /// # Errors
    /// [`FleetError::Forgetful`] if the setting could not be persisted; [`FleetError::Closed`].
    pub async fn drain(&self, draining: bool) -> Result<(), FleetError> {
        let remembered = self.ask(|reply| Command::Drain(draining, reply)).await?;
        remembered.map_err(|error| FleetError::Forgetful {
            cause: error.to_string(),
        })
    }

    /// The number of open databases, excluding the registry, and the number of idle databases closed since startup.
    #[must_use]
    pub fn open_databases(&self) -> (usize, u64) {
        self.room.counts()
    }

    /// Outbound frames dropped since startup: because a queue was full, and because the member was unreachable.
    #[must_use]
    pub fn lost_frames(&self) -> (u64, u64) {
        self.lost.counts()
    }

    /// Adds a member to the running fleet. The call is idempotent, and additions may be concurrent. Returns once a majority of
    /// the existing members has stored the change. Then start the new member with the existing members and itself in
    /// [`Options::members`]; it counts in majorities only from its first start.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn add_member(&self, peer: PeerId) -> Result<(), FleetError> {
        self.ask(|reply| Command::Add(peer, reply)).await??;
        Ok(())
    }

    /// Removes a member permanently. Returns once a majority has stored the change. The member no longer counts in majorities,
    /// stops serving when it learns of the removal, and can rejoin only with a new identity.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn forget(&self, peer: PeerId) -> Result<(), FleetError> {
        self.ask(|reply| Command::Forget(peer, reply)).await??;
        Ok(())
    }

    /// Runs a closure on the controller between two steps, for views such as [`Controller::members_view`]. The closure blocks the
    /// member, so keep it short.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Controller, Moment) -> T + Send + 'static,
    ) -> Result<T, FleetError> {
        self.ask(|reply| {
            let look = |controller: &Controller, now| drop(reply.send(look(controller, now)));
            Command::Look(Look(Box::new(look)))
        })
        .await
    }

    /// Resolves when the member's task ends, after a close or an internal failure.
    pub async fn ended(&self) {
        self.commands.closed().await;
    }

    /// Announces the shutdown to the other members and stops this one. The node stays open.
    pub async fn close(&self) {
        // An error says that it is closed already.
        let _ = self.ask(Command::Close).await;
    }

    /// Runs a call, retrying with the same request id while no holder is ready. `operation`
    /// receives the remaining time.
    async fn call(
        &self,
        database: &DatabaseName,
        request: RequestId,
        operation: impl Fn(Duration) -> Operation,
        patience: Duration,
    ) -> Result<(Code, Answer, Duration), FleetError> {
        let began = driver::now();
        let patience = patience.min(MAX_DEADLINE);
        if patience.is_zero() {
            return Err(FleetError::NoTime);
        }
        let (mut unknown, mut behind, mut compared) = (false, false, false);
        loop {
            let left = patience.saturating_sub(began.elapsed());
            let operation = operation(left);
            let write = matches!(operation, Operation::Write { .. });
            let command = |reply| Command::Call(database.clone(), request, operation, left, reply);
            let silent = if write {
                FleetError::Unknown { request }
            } else {
                FleetError::NotReady
            };
            let answered =
                tokio::time::timeout(left + ANSWER_GRACE, self.ask_or(silent.clone(), command))
                    .await;
            let (mut code, answer) = answered.map_err(|_| silent)??;
            // As in `ask_surely`, but for no longer than the caller waits.
            if code == Code::NoDatabase && !compared {
                compared = self
                    .compare(patience.saturating_sub(began.elapsed()))
                    .await
                    .is_ok();
                code = Code::NotReady;
            }
            unknown |= write && code == Code::Broken;
            behind |= code == Code::Behind;
            // A write forwarded with no time left for its response would turn "not written" into "unknown".
            let reserve = if write {
                AGAIN + WAY_BACK.min(patience / 4)
            } else {
                AGAIN
            };
            let retried = code == Code::Behind || (code.is_retried() && !self.is_deserted().await);
            if !retried || patience.saturating_sub(began.elapsed()) <= reserve {
                let code = match code {
                    // An earlier attempt may have committed, even though this one did not.
                    code if unknown && code.is_unwritten() => Code::Broken,
                    // A holder was reached, and lacked the dot.
                    code if behind && code.is_retried() => Code::Behind,
                    code => code,
                };
                return Ok((code, answer, began.elapsed()));
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Syncs the registry and retries before reporting a database as missing.
    async fn ask_surely<T, E: Into<FleetError>>(
        &self,
        command: impl Fn(oneshot::Sender<Result<T, E>>) -> Command,
    ) -> Result<T, FleetError> {
        match self.ask(&command).await?.map_err(Into::into) {
            Err(FleetError::NoDatabase | FleetError::Registry(RegistryError::NotThere)) => {
                self.compare(DEFAULT_DEADLINE).await?;
                self.ask(&command).await?.map_err(Into::into)
            }
            answered => answered,
        }
    }

    /// Syncs the registry, so that this node has every confirmed change.
    async fn compare(&self, patience: Duration) -> Result<(), FleetError> {
        let asked = self.ask(|reply| Command::Compare(patience, reply));
        tokio::time::timeout(patience + ANSWER_GRACE, asked)
            .await
            .map_err(|_| FleetError::NotReady)???;
        Ok(())
    }

    async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, FleetError> {
        self.ask_or(FleetError::Closed, command).await
    }

    /// Sends a command. Fails with `lost` if the driver accepted it but stopped before responding.
    async fn ask_or<T>(
        &self,
        lost: FleetError,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, FleetError> {
        let (reply, answer) = oneshot::channel();
        self.commands
            .send(command(reply))
            .await
            .map_err(|_| FleetError::Closed)?;
        answer.await.map_err(|_| lost)
    }
}

/// The error for a response code; `None` if the outcome is unknown.
fn failure(code: Code, answer: Answer) -> Option<FleetError> {
    match code {
        Code::NoDatabase => Some(FleetError::NoDatabase),
        Code::NotReady | Code::StaleView => Some(FleetError::NotReady),
        Code::Refused | Code::NotEnoughHolders => match Refusal::decode(answer.payload).ok()? {
            Refusal::NotEnoughHolders { ready, needed } => {
                Some(FleetError::NotEnoughHolders { ready, needed })
            }
            refusal => Some(FleetError::Refused(refusal)),
        },
        Code::Done
        | Code::Unconfirmed
        | Code::Absent
        | Code::Broken
        | Code::Behind
        | Code::Underway => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    #[tokio::test]
    async fn a_database_is_made_only_once_this_node_knows_of_every_other() {
        let (commands, mut asked) = mpsc::channel(1);
        let fleet = Fleet {
            commands,
            lost: Arc::default(),
            room: Arc::default(),
            me: member(0),
            readings: Arc::new(Readings::new(None)),
        };
        let driver = tokio::spawn(async move {
            for outcome in [Err(RegistryError::NotReady), Ok(RecordDone::Compared)] {
                let Some(Command::Placement(_, reply)) = asked.recv().await else {
                    panic!("not looked for")
                };
                reply.send(Err(FleetError::NoDatabase)).unwrap();
                let Some(Command::Compare(_, reply)) = asked.recv().await else {
                    panic!("not compared")
                };
                reply.send(outcome).unwrap();
            }
            let Some(Command::Create(.., reply)) = asked.recv().await else {
                panic!("not made")
            };
            reply.send(Err(RegistryError::Exists)).unwrap();
        });
        let name = "a".parse().unwrap();
        for error in [RegistryError::NotReady, RegistryError::Exists] {
            assert_eq!(
                fleet.create(&name, DatabaseSettings::default()).await,
                Err(error.into())
            );
        }
        driver.await.unwrap();
    }

    #[tokio::test]
    async fn a_reader_at_a_dot_hears_that_a_holder_lacked_it_though_none_was_reached_after_that() {
        let (commands, mut asked) = mpsc::channel(1);
        let fleet = Fleet {
            commands,
            lost: Arc::default(),
            room: Arc::default(),
            me: member(0),
            readings: Arc::new(Readings::new(None)),
        };
        let holders = tokio::spawn(async move {
            let mut code = Code::Behind;
            while let Some(command) = asked.recv().await {
                let Command::Call(_, _, Operation::Read { payload, .. }, left, reply) = command
                else {
                    continue;
                };
                let wait = Duration::from_millis(Get::decode(payload).unwrap().wait_ms);
                assert!(
                    wait <= left / 2,
                    "{wait:?} of {left:?}: the holder's own time ends first"
                );
                drop(reply.send((code, Answer::plain(member(1), Bytes::new()))));
                code = Code::NotReady;
            }
        });
        let dot = Dot {
            replica: crdt::ReplicaId([9; 16]),
            seq: 1,
        };
        let read = ReadOptions {
            at: Some(dot),
            deadline: Duration::from_millis(500),
            ..ReadOptions::default()
        };
        let read = fleet
            .get(&"a".parse().unwrap(), &Key::parse("/k").unwrap(), read)
            .await;
        assert_eq!(read, Err(FleetError::Behind { dot }));
        drop(fleet);
        holders.await.unwrap();
    }
}
