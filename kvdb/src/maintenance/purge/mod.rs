//! Drives [`PurgeScheduler`]: runs its actions and saves its state in the `purges` file.

mod disk;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::DatabaseId;
use kvdb_proto::ReadError;
use kvdb_proto::internal::trash::TrashPurge;
use kvdb_proto::purge::{Action, PurgeMachine, PurgeScheduler, PurgeState, Request};
use kvdb_proto::replication::status::NetworkView as _;
use libp2p::PeerId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::blocking;
use crate::clock;
use crate::fs::write_synced;
use crate::shards::Shards;
use crate::transport::{NetHandle, purge as transport};
use disk::Disk;

const FILE: &str = "purges";

fn unsaved(error: &io::Error) -> ReadError {
    ReadError::Store {
        cause: format!("cannot write `{FILE}`: {error}"),
    }
}

/// Runs the purges of one node.
#[derive(Debug)]
pub(crate) struct Purger {
    disk: Disk,
    /// Locked across store reads, so that the scheduler sees their results in order. `None` once the purger has stopped.
    state: Mutex<Option<PurgeScheduler>>,
    wake: Notify,
    started: Instant,
}

impl Purger {
    /// Loads the saved state. `lifecycle` must be held wherever a database is opened or removed.
    pub(crate) async fn load(
        shards: Arc<Shards>,
        net: Option<NetHandle>,
        lifecycle: Arc<tokio::sync::Mutex<()>>,
    ) -> Arc<Self> {
        let path = shards.home().join(FILE);
        let loaded = tokio::fs::read(&path).await.and_then(|bytes| {
            PurgeMachine::decode(&bytes.into()).ok_or_else(|| io::Error::other("it is corrupt"))
        });
        let machine = loaded.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "ignoring the purge state file; repeat any purge that was pending");
            }
            PurgeMachine::default()
        });
        Arc::new(Self {
            disk: Disk {
                shards,
                net,
                lifecycle,
            },
            state: Mutex::new(Some(PurgeScheduler::new(machine))),
            wake: Notify::new(),
            started: clock::now(),
        })
    }

    /// Prevents further writes to the data directory, which is about to be unlocked.
    pub(crate) fn stop(&self) {
        *self.state.lock() = None;
    }

    /// Records a local purge durably.
    pub(crate) async fn start(self: &Arc<Self>, request: Request) -> Result<(), ReadError> {
        let started = self.update(move |scheduler, disk, now| scheduler.start(&request, disk, now));
        let ((), saved) = started.await?;
        saved.map_err(|error| unsaved(&error))
    }

    /// Durably [forgets](PurgeScheduler::forget) a database's purges.
    pub(crate) async fn forget(self: &Arc<Self>, database: DatabaseId) -> Result<(), ReadError> {
        let forgotten = self.update(move |scheduler, _, _| {
            scheduler.forget(&database);
            Ok(())
        });
        let ((), saved) = forgotten.await?;
        saved.map_err(|error| unsaved(&error))
    }

    /// The progress of these nodes; empty if the database was never purged.
    pub(crate) async fn status(
        self: &Arc<Self>,
        database: DatabaseId,
        me: PeerId,
        nodes: Vec<PeerId>,
    ) -> Result<Vec<(PeerId, PurgeState)>, ReadError> {
        let status = self.update(move |scheduler, disk, now| {
            scheduler.status(database, (me, &nodes), disk, now)
        });
        Ok(status.await?.0)
    }

    /// Serves peers and polls the scheduler until the future is dropped. Incoming streams are accepted from this call on, even before the
    /// first poll.
    pub(crate) fn run(self: Arc<Self>) -> impl Future<Output = ()> {
        let server = self.disk.net.as_ref().map(|net| {
            let purger = Arc::clone(&self);
            let gate = Arc::clone(&net.gate);
            transport::serve(&net.streams(), move |peer, request: Request| {
                let permitted = gate.policy().may_purge(&peer, &request.database);
                permitted.then(|| Arc::clone(&purger).respond(peer, request))
            })
        });
        async move {
            tokio::join!(futures::future::OptionFuture::from(server), self.poll());
        }
    }

    async fn respond(self: Arc<Self>, peer: PeerId, request: Request) -> PurgeState {
        let response = self.update(move |scheduler, disk, now| {
            // The node may have moved to another group while the request waited for the lock.
            if !disk.access().may_purge(&peer, &request.database) {
                return Ok(PurgeState::Unreachable);
            }
            Ok(scheduler.respond(&request, disk, now))
        });
        response
            .await
            .map_or(PurgeState::Unreachable, |(state, _)| state)
    }

    async fn poll(self: &Arc<Self>) {
        let mut tasks = JoinSet::new();
        let mut was_saved = true;
        loop {
            let polled = self.update(|scheduler, disk, now| {
                let (actions, pause) = scheduler.poll(disk, now);
                let with_trash = |action| (scheduler.trash_purge(&action), action);
                let actions: Vec<_> = actions.into_iter().map(with_trash).collect();
                Ok((actions, pause))
            });
            let Ok(((actions, pause), saved)) = polled.await else {
                return;
            };
            if std::mem::replace(&mut was_saved, saved.is_ok())
                && let Err(error) = saved
            {
                tracing::warn!(%error, "cannot save the purge state file; will retry");
            }
            for (trash, action) in actions {
                tasks.spawn(Arc::clone(self).perform(action, trash));
            }
            while tasks.try_join_next().is_some() {}
            tokio::select! {
                () = crate::idle::pause(pause) => {}
                () = self.wake.notified() => {}
            }
        }
    }

    async fn perform(self: Arc<Self>, action: Action, trash: Option<TrashPurge>) {
        let state = match (&action, &self.disk.net) {
            (Action::Run(job), _) => self.disk.run(*job, trash.as_ref()).await,
            (Action::Send(peer, request), Some(net)) => {
                transport::send(net.streams(), *peer, request).await
            }
            (Action::Send(..), None) => PurgeState::Unreachable,
        };
        if state != PurgeState::Done {
            // Keep the process active, so that the retry does not wait for the next idle wake-up.
            crate::idle::stay_active(crate::idle::ROUND);
        }
        let recorded = self.update(move |scheduler, _, now| {
            scheduler.completed(&action, state, now);
            Ok(())
        });
        // The next poll reports a failed save.
        drop(recorded.await);
    }

    /// Runs one step on the blocking pool, and then saves any unsaved state.
    async fn update<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&mut PurgeScheduler, &Disk, Duration) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<(T, io::Result<()>), ReadError> {
        let purger = Arc::clone(self);
        blocking(move || {
            let mut state = purger.state.lock();
            let scheduler = state.as_mut().ok_or(ReadError::Closed)?;
            let value = step(scheduler, &purger.disk, purger.started.elapsed());
            if scheduler.needs_poll() {
                purger.wake.notify_one();
            }
            let home = purger.disk.shards.home();
            Ok((
                value?,
                scheduler.save(|bytes| write_synced(home, &home.join(FILE), bytes)),
            ))
        })
        .await
    }
}
