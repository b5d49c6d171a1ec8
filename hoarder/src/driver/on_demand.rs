//! Opens databases on demand and evicts idle ones.
//!
//! A database is closed only when it is unused, no write awaits confirmation, and every live claimant has its blocks on disk. No
//! member therefore needs blocks from a closed database. A holder with newer writes keeps its copy open and prompts the others
//! until they have opened theirs and stored the writes.

use std::sync::atomic::Ordering::Relaxed;

use crdt::{DatabaseId, DatabaseName, RequestId, VersionVector};
use hoarder_proto::claims::Readiness;
use hoarder_proto::controller::Input;
use hoarder_proto::wire::{Code, Frame};
use kvdb::PeerId;
use tokio::sync::oneshot;

use bytes::Bytes;

use super::{Driver, Event, store};
use crate::fleet::{FleetError, Serving};
use crate::limits::{IDLE_LOOKS, OPEN_PATIENCE, ROTATE_AFTER, WAKE_AGAIN};

/// What waits until a database is open.
#[derive(Debug)]
pub(super) enum Deferred {
    Commit(u64, RequestId, Bytes),
    Read(u64, Bytes),
    Serving(DatabaseName, oneshot::Sender<Result<Serving, FleetError>>),
}

impl Driver {
    /// Runs the work, first opening the database if it is stored here and closed.
    pub(super) fn use_open(&mut self, database: DatabaseId, work: Deferred) {
        let now = self.now();
        if self.handles.touch(&database, now).is_none() && self.may_open(&database) {
            self.waiting
                .entry(database)
                .or_default()
                .push((now + OPEN_PATIENCE, work));
            self.handles.want(database);
            self.open_and_evict();
        } else {
            self.work(database, work);
        }
    }

    fn work(&mut self, database: DatabaseId, work: Deferred) {
        let open = self.handles.get(&database).cloned();
        match work {
            Deferred::Commit(call, request, payload) => {
                self.commits.add(database, (call, request, payload));
            }
            Deferred::Read(call, payload) => store::read(open, call, payload, self.events.clone()),
            Deferred::Serving(name, reply) => drop(reply.send(self.serving(&name))),
        }
    }

    /// Starts the queued group commits. Writes to a database that is not open are rerouted.
    pub(super) async fn commit(&mut self) {
        for (database, group) in self.commits.begin() {
            if let Some(open) = self.handles.get(&database) {
                store::commit(open.clone(), group, self.events.clone());
                continue;
            }
            self.commits.done(&database);
            for (call, ..) in group {
                self.input(Input::Answered(call, Code::NotReady, Bytes::new()))
                    .await;
            }
        }
    }

    pub(super) fn run_deferred(&mut self, database: DatabaseId) {
        for (_, work) in self.waiting.remove(&database).unwrap_or_default() {
            self.work(database, work);
        }
    }

    /// Fails work that waited too long for a database to open, so that another holder is tried.
    pub(super) fn expire_deferred(&mut self) {
        let (now, mut late) = (self.now(), Vec::new());
        self.waiting.retain(|database, works| {
            late.extend(
                works
                    .extract_if(.., |(until, _)| now >= *until)
                    .map(|(_, work)| (*database, work)),
            );
            !works.is_empty()
        });
        for (database, work) in late {
            self.work(database, work);
        }
    }

    /// Whether the database is stored here and is neither frozen nor being handed off.
    fn may_open(&self, database: &DatabaseId) -> bool {
        let still = self.controller.stands_still(database)
            || self.controller.readiness(database) == Readiness::Leaving;
        self.controller.has_data(database) && !still
    }

    /// Opens a database so that it can replicate.
    pub(super) fn wake(&mut self, database: DatabaseId) {
        if self.handles.get(&database).is_none() && self.may_open(&database) {
            self.handles.want(database);
            self.open_and_evict();
        }
    }

    /// Opens queued databases and evicts idle ones to free slots.
    pub(super) fn open_and_evict(&mut self) {
        while let Some(database) = self.handles.begin() {
            match self.controller.registry().live(&database) {
                Some(live) => store::open(
                    self.node.clone(),
                    (database, live.name.clone(), live.generation),
                    self.events.clone(),
                ),
                None => self.not_opened(database),
            }
        }
        let now = self.now();
        let mut missing = self.handles.missing();
        for _ in 0..IDLE_LOOKS {
            self.searched = self.handles.oldest(self.searched).filter(|_| missing > 0);
            let Some((used, database)) = self.searched else {
                break;
            };
            if self.is_idle(&database)
                && (self.controller.is_settled(&database) || now >= used + ROTATE_AFTER)
            {
                self.close(database);
                missing -= 1;
            }
        }
        self.counters.open.store(self.handles.len(), Relaxed);
    }

    /// Whether the database is unused and no live member lags in it.
    fn is_idle(&self, database: &DatabaseId) -> bool {
        let held = self
            .handles
            .get(database)
            .is_none_or(kvdb::Database::is_shared);
        !held
            && self.controller.is_unused(database)
            && self.controller.lacking(database).all(|(_, live)| !live)
    }

    fn close(&mut self, database: DatabaseId) {
        // Reopen the database when the absent member returns.
        if self.controller.lacking(&database).next().is_some() {
            self.owed.insert(database);
        }
        let Some(open) = self.handles.close(&database) else {
            return;
        };
        let events = self.events.clone();
        kvdb::task::spawn(async move {
            let told = open.close_and_tell().await;
            if let Err(error) = &told {
                tracing::error!(%database, %error, "closed an idle database, but its latest writes may not be on disk");
            }
            let _ = events.send(Event::Closed(database, told.ok())).await;
        });
    }

    pub(super) async fn closed(&mut self, database: DatabaseId, vv: Option<VersionVector>) {
        self.handles.closed(&database);
        self.counters.closed.fetch_add(1, Relaxed);
        if let Some(vv) = vv {
            // Blocks may have arrived between the idle check and the close.
            self.stored(database, vv).await;
        }
        if let Some(number) = self.freezing.remove(&database) {
            self.run_deferred(database);
            self.input(Input::Frozen(database, number)).await;
        } else if self.controller.lacking(&database).any(|(_, live)| live) {
            self.wake(database);
        }
        self.open_and_evict();
    }

    pub(super) fn not_opened(&mut self, database: DatabaseId) {
        self.handles.failed(&database);
        self.run_deferred(database);
    }

    pub(super) async fn opened(&mut self, database: DatabaseId, open: kvdb::Database) {
        let now = self.now();
        self.handles.opened(database, open, now);
        self.owed.remove(&database);
        if let Some(number) = self.freezing.remove(&database) {
            for input in self.freeze(database, number).await {
                Box::pin(self.input(input)).await;
            }
        } else {
            self.poll_durable(vec![database]).await;
        }
        self.run_deferred(database);
        self.open_and_evict();
    }

    /// Asks lagging members that are not replicating the database to open it.
    pub(super) fn wake_others(&mut self, database: DatabaseId, connected: &[PeerId]) {
        let now = self.now();
        let lacking: Vec<PeerId> = self
            .controller
            .lacking(&database)
            .filter(|(_, live)| *live)
            .map(|(peer, _)| peer)
            .collect();
        if lacking.is_empty() {
            self.behind.remove(&database);
            return;
        }
        // The next tick repeats the request if it is lost.
        self.behind.insert(database);
        for peer in lacking.into_iter().filter(|peer| !connected.contains(peer)) {
            let woken = self.woken.get(&(database, peer));
            if woken.is_none_or(|woken| now >= *woken + WAKE_AGAIN) {
                self.woken.insert((database, peer), now);
                // Nobody waits for the answer.
                self.links.send(peer, &Frame::State { id: 0, database });
            }
        }
    }

    /// Opens the databases in which this node or a returning member must catch up.
    pub(super) fn reopen_lagging(&mut self) {
        let back = self
            .owed
            .iter()
            .filter(|database| self.controller.lacking(database).any(|(_, live)| live));
        let wanted: Vec<DatabaseId> = back.copied().chain(self.controller.unready()).collect();
        for database in wanted {
            if self.handles.get(&database).is_none() && self.may_open(&database) {
                self.handles.want(database);
            }
        }
        self.expire_deferred();
        let now = self.now();
        self.woken.retain(|_, woken| now < *woken + WAKE_AGAIN);
        self.open_and_evict();
    }
}
