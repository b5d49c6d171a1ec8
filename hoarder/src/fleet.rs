//! A node as a member of a fleet: database placement, quorum reads and writes, and failover.
//!
//! Each database has N holders and a write quorum W, set by its default [`Durability`](crate::Durability). A write is confirmed
//! once W holders have it on disk. Before serving a default call, a holder catches up with a read quorum, normally N − W + 1
//! holders including itself. The quorums intersect, so the call observes every write confirmed before it began, through any
//! member. Stale reads and writes acknowledged by fewer than W holders are outside this guarantee.
//!
//! With a member list, the node's `NetworkOptions` must dial at least one member (`bootstrap`) and list the members (`allow`).
//!
//! ```
//! use hoarder::fleet::{Fleet, Options, WriteOptions};
//! use kvdb::{Key, Node, PeerId};
//!
//! async fn serve(node: Node, members: &[PeerId]) -> Result<(), Box<dyn std::error::Error>> {
//!     let options = Options { members: members.iter().copied().collect(), ..Options::default() };
//!     let fleet = Fleet::start(node, "data".into(), options).await?;
//!     let name = "inventory".parse()?;
//!     fleet.create_default(&name).await?;
//!     let written = fleet.put(&name, &Key::parse("/rack/7")?, "up", WriteOptions::default()).await?;
//!     println!("on disk at {:?}", written.holders);
//!     Ok(())
//! }
//! ```
//!
//! The protocol's state machines are in the `hoarder-proto` crate.

mod access;
mod admin;
mod calls;
pub(crate) mod causes;
pub(crate) mod demand;
pub(crate) mod health;
mod invitations;
pub(crate) mod partitions;
pub(crate) mod reads;
mod recovery;
pub(crate) mod replicas;
pub(crate) mod tolerance;
pub(crate) mod writes;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crdt::DatabaseName;
use futures::FutureExt as _;

use hoarder_proto::member::Freshness;
use hoarder_proto::{Controller, Moment, Output};
use kvdb::Database;
use tokio::sync::{mpsc, oneshot};

use crate::driver::{Command, Counters};

use crate::limits::{ANSWER_GRACE, DEFAULT_DEADLINE, MAX_DEADLINE, RETRY_DELAY};
use crate::types::Guard;
use reads::Reads;

pub use crate::driver::new_request;
pub use crate::error::{FleetError, Unconfirmed};
pub use crate::read::reading::Reading;
pub use crate::types::{
    AccessRecords, Placement, ReadDone, ReadOptions, Serving, WriteDone, WriteOptions,
};
pub use hoarder_proto::claims::ClaimOptions;
pub use hoarder_proto::controller::{
    DatabaseView, FleetStats, MemberView, Options, OptionsError, RegistryError,
};
pub use hoarder_proto::membership::{MemberState, MembershipOptions};
pub use hoarder_proto::names::{MemberName, MemberNames, NameError, Zone};
pub use hoarder_proto::replicas::ReplicaGrant;
pub use hoarder_proto::{DatabaseSettings, PeerId, Refusal, UnconfirmedReason, limits};
pub use tolerance::CanStop;

/// A handle to a fleet member. Cloning is cheap. The member stops on [`Fleet::close`] or when the last handle is dropped.
///
/// Any member accepts any call. It serves the call if it is a ready holder of the database, and otherwise forwards it, failing
/// over when a holder stops responding. A call is retried with the same request id until its deadline. See the [module
/// documentation](self) for the consistency guarantee.
#[derive(Debug, Clone)]
pub struct Fleet {
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) me: PeerId,
    pub(crate) reads: Arc<Reads>,
    pub(crate) guard: Guard,
}

impl Fleet {
    /// Locates a replica for direct reads. There is no quorum check, so the replica may lack confirmed writes; use
    /// [`Fleet::readable`] to observe them.
    ///
    /// # Errors
    /// [`FleetError::NoDatabase`]; [`FleetError::NotReady`] if no holder is ready; [`RegistryError::NotReady`] if this node cannot
    /// know whether there is such a database.
    pub async fn serving(&self, database: &DatabaseName) -> Result<Serving, FleetError> {
        let asked =
            self.ask_synced(|reply| Command::Locate(database.clone(), Freshness::Ready, reply));
        tokio::time::timeout(
            DEFAULT_DEADLINE + ANSWER_GRACE,
            self.on_one(database, asked),
        )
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
        self.on_one(
            database,
            self.readable_within(database, options, ANSWER_GRACE),
        )
        .await
    }

    /// As [`Fleet::readable`], waiting for the driver until `grace` after the deadline.
    pub(crate) async fn readable_within(
        &self,
        database: &DatabaseName,
        options: ReadOptions,
        grace: Duration,
    ) -> Result<Serving, FleetError> {
        let confirmed = options.confirmed;
        let timeout = options.deadline.min(MAX_DEADLINE);
        let freshness = if options.stale && !confirmed {
            Freshness::Stale
        } else {
            Freshness::Checked { confirmed, timeout }
        };
        let asked = self.ask_synced(|reply| Command::Locate(database.clone(), freshness, reply));
        tokio::time::timeout(timeout + grace, asked)
            .await
            .map_err(|_| FleetError::NotReady)?
    }

    /// Waits until every write that a read of the local copy may have observed is on a write quorum.
    pub(crate) async fn write_back(
        &self,
        database: &DatabaseName,
        timeout: Duration,
    ) -> Result<Serving, FleetError> {
        let freshness = Freshness::WrittenBack(timeout.min(MAX_DEADLINE));
        self.ask_synced(|reply| Command::Locate(database.clone(), freshness, reply))
            .await
    }

    /// Whether this member may delete a database's expired values: it knows the time, and has every confirmed touch. `None` if
    /// the database is not the fleet's.
    pub(crate) async fn may_expire(&self, database: crdt::DatabaseId) -> Option<bool> {
        let known = self.look(move |controller, _| {
            let name = controller.registry().name_of(&database)?.0.clone();
            Some((
                name,
                controller.is_time_agreed(),
                controller.is_decider_absent(&database),
            ))
        });
        let Ok((name, true, is_absent)) = known.await.transpose()? else {
            return Some(false);
        };
        // An unreachable decider may have an undecided proposal for a key that an expired put has overwritten. That proposal must
        // not take effect once the put is deleted, so an empty ordered batch first rules it out. If there is no quorum for that
        // batch, expiry continues, because freeing the space matters more.
        if is_absent {
            let options = crate::WriteOptions {
                deadline: crate::limits::BEST_EFFORT_CHECK,
                ..crate::WriteOptions::default()
            };
            let _ = self.ordered_batch(&name, kvdb::Batch::new(), options).await;
        }
        let is_current = self.catch_up(database).await?;
        let is_receiving = self.look(move |it, _| it.is_receiving_import(&database));
        Some(is_current && matches!(is_receiving.await, Ok(false)))
    }

    /// Whether this member has every confirmed write, after a quorum check. `None` if the database is not the fleet's.
    pub(crate) async fn catch_up(&self, database: crdt::DatabaseId) -> Option<bool> {
        let name = self
            .look(move |controller, _| Some(controller.registry().name_of(&database)?.0.clone()));
        let Ok(name) = name.await else {
            return Some(false);
        };
        let options = ReadOptions {
            deadline: crate::limits::BEST_EFFORT_CHECK,
            ..ReadOptions::default()
        };
        let serving = self.readable_within(&name?, options, Duration::ZERO).await;
        Some(matches!(serving, Ok(Serving::Here(_))))
    }

    /// Whether this member has been cut off from all others for so long that retrying a call here is pointless.
    pub(crate) async fn is_deserted(&self) -> bool {
        tokio::time::timeout(RETRY_DELAY, self.look(Controller::is_deserted)).await == Ok(Ok(true))
    }

    /// The local replica, if this node is a ready holder. There is no quorum check; see [`Fleet::readable`].
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn served(&self, database: &DatabaseName) -> Result<Option<Database>, FleetError> {
        let asked = self.ask(|reply| Command::Locate(database.clone(), Freshness::Ready, reply));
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
        self.on_one(
            database,
            self.ask_synced(|reply| Command::Placement(database.clone(), reply)),
        )
        .await
    }

    /// The members that this node sees as live, including itself.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn members(&self) -> Result<Vec<PeerId>, FleetError> {
        self.look(|fleet, _| fleet.membership().live().iter().copied().collect())
            .await
    }

    /// The number of open databases, excluding the registry, and the number of idle databases closed since startup.
    #[must_use]
    pub fn open_databases(&self) -> (usize, u64) {
        let Counters { open, closed, .. } = &*self.counters;
        (open.load(Relaxed), closed.load(Relaxed))
    }

    /// Outbound frames dropped since startup: because a queue was full, and because the member was unreachable.
    #[must_use]
    pub fn lost_frames(&self) -> (u64, u64) {
        self.counters.lost.counts()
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
        self.run(|controller, now| (look(controller, now), Vec::new()))
            .await
    }

    /// As [`Fleet::look`], for a step whose actions the driver must perform.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Controller, Moment) -> (T, Vec<Output>) + Send + 'static,
    ) -> Result<T, FleetError> {
        self.ask(|reply| {
            Command::Run(Box::new(|controller, now| {
                let (result, outputs) = step(controller, now);
                drop(reply.send(result));
                outputs
            }))
        })
        .await
    }

    /// Resolves when the member's task ends, after a close or an internal failure.
    pub async fn ended(&self) {
        self.commands.closed().await;
    }

    /// Announces the shutdown to the other members and stops this one. The node stays open.
    pub async fn close(&self) {
        // An error means that the member has already stopped.
        let _ = self.ask(Command::Close).await;
    }

    /// Sends a command. If it finds no such database or record, syncs the registry and retries once.
    async fn ask_synced<T, E: Into<FleetError>>(
        &self,
        command: impl Fn(oneshot::Sender<Result<T, E>>) -> Command,
    ) -> Result<T, FleetError> {
        match self.ask(&command).await?.map_err(Into::into) {
            Err(FleetError::NoDatabase | FleetError::Registry(RegistryError::NotThere)) => {
                // Boxed to keep the future of every read small.
                self.sync_registry(DEFAULT_DEADLINE).boxed().await?;
                self.ask(&command).await?.map_err(Into::into)
            }
            answered => answered,
        }
    }

    /// Syncs the registry, so that this node has every confirmed change.
    pub(crate) async fn sync_registry(&self, timeout: Duration) -> Result<(), FleetError> {
        let asked = self.ask(|reply| Command::Compare(timeout, reply));
        tokio::time::timeout(timeout + ANSWER_GRACE, asked)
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

/// A handle that does not keep the node in the fleet, for streams that may outlive the user's handles.
#[derive(Clone)]
pub(crate) struct WeakFleet {
    commands: mpsc::WeakSender<Command>,
    reads: Weak<Reads>,
    counters: Arc<Counters>,
    me: PeerId,
}

impl WeakFleet {
    pub(crate) fn new(fleet: &Fleet) -> Self {
        Self {
            commands: fleet.commands.downgrade(),
            reads: Arc::downgrade(&fleet.reads),
            counters: Arc::clone(&fleet.counters),
            me: fleet.me,
        }
    }

    pub(crate) fn upgrade(&self) -> Option<Fleet> {
        Some(Fleet {
            commands: self.commands.upgrade()?,
            reads: self.reads.upgrade()?,
            counters: Arc::clone(&self.counters),
            me: self.me,
            guard: Guard::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use crdt::{Dot, Key};
    use hoarder_proto::controller::RecordDone;
    use hoarder_proto::wire::{Answer, Code, Get, Operation};

    use super::*;
    use crate::driver::{CallResponse, QueuedCall};

    impl Fleet {
        /// A handle whose commands the test receives in place of a driver.
        pub(crate) fn detached() -> (Self, mpsc::Receiver<Command>) {
            let (commands, received) = mpsc::channel(1);
            let fleet = Self {
                commands,
                counters: Arc::default(),
                me: PeerId::random(),
                reads: Arc::new(Reads::new(None)),
                guard: Guard::default(),
            };
            (fleet, received)
        }
    }

    #[tokio::test]
    async fn create_syncs_the_registry_first() {
        let (fleet, mut asked) = Fleet::detached();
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
    async fn get_reports_a_missing_dot() {
        let (fleet, mut asked) = Fleet::detached();
        let holders = tokio::spawn(async move {
            while let Some(command) = asked.recv().await {
                let Command::Calls(left, _, mut calls) = command else {
                    continue;
                };
                let QueuedCall { call, reply } = calls.remove(0);
                let Operation::Read { payload, .. } = call.operation else {
                    continue;
                };
                let wait = Duration::from_millis(Get::decode(payload).unwrap().wait_ms);
                assert!(
                    wait < left,
                    "{wait:?} of {left:?}: the holder's own time ends first"
                );
                drop(reply.send(CallResponse {
                    code: Code::Behind,
                    answer: Answer::plain(PeerId::random(), Bytes::new()),
                }));
            }
        });
        let dot = Dot {
            replica: crdt::ReplicaId([9; 16]),
            seq: 1,
        };
        let read = ReadOptions {
            at: Some(dot),
            deadline: Duration::from_secs(30),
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
