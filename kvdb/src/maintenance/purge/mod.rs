//! Drives [`PurgeMachine`]: polls it, runs its actions, and saves its state in the `purges` file.

mod disk;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use crdt::DatabaseId;
use kvdb_proto::ReadError;
use kvdb_proto::purge::{Action, Link, PurgeMachine, PurgeState, Request, Stored};
use kvdb_proto::replication::status::PeerStatus;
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
/// Polling starts at the first interval after any activity and slows to the second.
const POLL: crdt::Backoff = crdt::Backoff::new(Duration::from_millis(25), Duration::from_secs(1));

/// Runs the purges of one node.
#[derive(Debug)]
pub(crate) struct Purger {
    disk: Disk,
    /// Held across store reads, so that the machine sees them in order. `None` once stopped.
    state: Mutex<Option<State>>,
    wake: Notify,
    started: Instant,
}

#[derive(Debug)]
struct State {
    machine: PurgeMachine,
    saved: Bytes,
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
        let saved = machine.encode();
        Arc::new(Self {
            disk: Disk {
                shards,
                net,
                lifecycle,
            },
            state: Mutex::new(Some(State { machine, saved })),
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
        let started = self
            .update(move |machine, disk, now| {
                let stored = inspect(machine, disk, &request)?;
                machine.start(&request, &stored, now);
                match machine.request(&request.database) {
                    Some(accepted) if accepted.horizon.dominates(&request.horizon) => Ok(()),
                    _ => Err(ReadError::Store {
                        cause: "the replica was replaced or removed meanwhile".to_owned(),
                    }),
                }
            })
            .await;
        self.wake.notify_one();
        let ((), saved) = started?;
        saved.map_err(|error| ReadError::Store {
            cause: format!("cannot write `{FILE}`: {error}"),
        })
    }

    /// The progress of these nodes; empty if the database was never purged.
    pub(crate) async fn status(
        self: &Arc<Self>,
        database: DatabaseId,
        me: PeerId,
        nodes: Vec<PeerId>,
    ) -> Result<Vec<(PeerId, PurgeState)>, ReadError> {
        let connected = self.links(&self.peers(), &database);
        let status = self.update(move |machine, disk, now| {
            let Some(request) = machine.request(&database).cloned() else {
                return Ok(Vec::new());
            };
            let own = accept(machine, disk, &request, now)?;
            let state = |node| {
                let state = machine.peer_state(&database, &node, connected.contains_key(&node))?;
                Some((node, if node == me { own } else { state }))
            };
            Ok(nodes.into_iter().filter_map(state).collect())
        });
        Ok(status.await?.0)
    }

    /// Serves peers and polls the machine until dropped. Accepts streams from the call on.
    pub(crate) fn run(self: Arc<Self>) -> impl Future<Output = ()> {
        let server = self.disk.net.as_ref().map(|net| {
            let (purger, gate) = (Arc::clone(&self), Arc::clone(&net.gate));
            transport::serve(net.streams(), move |peer, request: Request| {
                let permitted = gate.policy().may_write(&peer, &request.database);
                permitted.then(|| Arc::clone(&purger).respond(request))
            })
        });
        async move {
            tokio::join!(futures::future::OptionFuture::from(server), self.poll());
        }
    }

    async fn respond(self: Arc<Self>, request: Request) -> PurgeState {
        let database = request.database;
        let accepted = self.update(move |machine, disk, now| accept(machine, disk, &request, now));
        match accepted.await {
            Ok((state, _)) => {
                if state == PurgeState::Erasing {
                    self.wake.notify_one();
                }
                state
            }
            Err(ReadError::Closed) => PurgeState::Unreachable,
            Err(error) => {
                tracing::warn!(%database, %error, "cannot accept a peer's purge");
                PurgeState::Failed
            }
        }
    }

    async fn poll(self: &Arc<Self>) {
        let mut tasks = JoinSet::new();
        let mut pause = POLL;
        let mut was_saved = true;
        loop {
            let purger = Arc::clone(self);
            let polled = self.update(move |machine, disk, now| {
                let requests: Vec<Request> = machine.requests().cloned().collect();
                for request in &requests {
                    if let Err(error) = accept(machine, disk, request, now) {
                        tracing::debug!(database = %request.name, %error, "cannot check a purged database");
                    }
                }
                let peers = std::cell::LazyCell::new(|| purger.peers());
                Ok(machine.poll(|database| purger.links(&peers, database), now))
            });
            let Ok((actions, saved)) = polled.await else {
                return;
            };
            if std::mem::replace(&mut was_saved, saved.is_ok())
                && let Err(error) = saved
            {
                tracing::warn!(%error, "cannot save the purge state file; will retry");
            }
            for action in actions {
                tasks.spawn(Arc::clone(self).perform(action));
            }
            tokio::select! {
                () = tokio::time::sleep(pause.next_delay()) => {}
                () = self.wake.notified() => pause.reset(),
                Some(_) = tasks.join_next() => pause.reset(),
            }
        }
    }

    async fn perform(self: Arc<Self>, action: Action) {
        let state = match (&action, &self.disk.net) {
            (Action::Run(job), _) => self.disk.run(*job).await,
            (Action::Send(peer, request), Some(net)) => {
                transport::send(net.streams(), *peer, request).await
            }
            (Action::Send(..), None) => PurgeState::Unreachable,
        };
        let recorded = self.update(move |machine, _, now| {
            match action {
                Action::Run(_) => machine.finished(state, now),
                Action::Send(peer, request) => machine.responded(peer, &request, state, now),
            }
            Ok(())
        });
        // The next poll reports a failed save.
        drop(recorded.await);
    }

    fn peers(&self) -> Vec<PeerStatus> {
        self.disk
            .net
            .as_ref()
            .map(NetHandle::peers)
            .unwrap_or_default()
    }

    /// The peers to send a database's purge to.
    fn links(&self, peers: &[PeerStatus], database: &DatabaseId) -> BTreeMap<PeerId, Link> {
        let mut links = links(peers, database);
        if let Some(access) = self.disk.net.as_ref().map(|net| net.gate.policy()) {
            links.retain(|peer, _| access.may_read(peer, database) && !access.is_read_only());
        }
        links
    }

    /// Runs one step on the blocking pool, and then saves any unsaved state.
    async fn update<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&mut PurgeMachine, &Disk, Duration) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<(T, io::Result<()>), ReadError> {
        let purger = Arc::clone(self);
        blocking(move || {
            let mut state = purger.state.lock();
            let state = state.as_mut().ok_or(ReadError::Closed)?;
            let value = step(&mut state.machine, &purger.disk, purger.started.elapsed())?;
            let bytes = state.machine.encode();
            if bytes == state.saved {
                return Ok((value, Ok(())));
            }
            let home = purger.disk.shards.home();
            let saved = write_synced(home, &home.join(FILE), &bytes).map(|()| state.saved = bytes);
            Ok((value, saved))
        })
        .await
    }
}

fn inspect(machine: &PurgeMachine, disk: &Disk, request: &Request) -> Result<Stored, ReadError> {
    disk.inspect(request, machine.request(&request.database))
}

fn accept(
    machine: &mut PurgeMachine,
    disk: &Disk,
    request: &Request,
    now: Duration,
) -> Result<PurgeState, ReadError> {
    let stored = inspect(machine, disk, request)?;
    let state = machine.accept(request, &stored, now);
    // A node can be done without running a job, for example if it serves no replica.
    if state == PurgeState::Done && disk.shards.check_erasable(Some(request.database)).is_err() {
        return Ok(PurgeState::Failed);
    }
    Ok(state)
}

fn links(peers: &[PeerStatus], database: &DatabaseId) -> BTreeMap<PeerId, Link> {
    let link = |peer: &PeerStatus| {
        let replicates = peer
            .databases
            .iter()
            .any(|session| session.database == *database);
        (
            peer.peer,
            if replicates {
                Link::Replicating
            } else {
                Link::Connected
            },
        )
    };
    peers.iter().map(link).collect()
}
