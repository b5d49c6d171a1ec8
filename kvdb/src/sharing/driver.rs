//! Drives a node's [`Group`]s: gives them their inputs, stores their changes, and applies their access rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use crate::api::groups::Sharing;
use crate::backup::{clear_restored, restored_from};
use crate::{DatabaseId, DatabaseName, Multiaddr, Node, OpenDatabaseError, PeerId};
use crdt::{VersionVector, Zip215};
use kvdb_proto::internal::GroupRules;
use kvdb_proto::replication::internal::PeerStates;
use kvdb_sharing::{
    Departure, Group, GroupError, GroupId, GroupProtocol, Host, LocalCopy, Presence, Right,
    SubscriptionState, SubscriptionView, distinct_names,
};
use tokio::sync::{Mutex, Notify};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::RETRY_DELAY;
use super::authors::AuthorCache;
use super::last_seen::LAST_SEEN;
use super::messages::serve;
use super::salvage::SalvageFiles;
use super::state::{State, failed, store};
use super::ticker::Ticker;
use crate::api::copies::OpenCopies;
use crate::api::partitions::Partitions;
use crate::clock::wall_ms;
use kvdb_proto::internal::admission::MemberName;

/// The subscriptions, with the access rules and persistent connections that were last applied to the node.
#[derive(Debug, Default)]
struct Applied {
    state: State,
    authors: AuthorCache,
    rules: Option<GroupRules>,
    kept: BTreeMap<PeerId, Vec<Multiaddr>>,
}

#[derive(Debug)]
pub(super) struct Driver {
    pub(super) node: Node,
    pub(super) copies: OpenCopies,
    pub(super) salvage: Arc<dyn SalvageFiles>,
    /// Serializes the changes that callers request.
    pub(super) changing: Mutex<()>,
    name: Option<MemberName>,
    applied: Mutex<Applied>,
    /// Tells the next tick that roster exchanges may be due.
    pub(super) is_changed: AtomicBool,
    wake: Arc<Notify>,
    /// The background tasks. They hold a strong reference to the driver only while they work, so dropping the node's handles stops it.
    tasks: parking_lot::Mutex<Vec<AbortHandle>>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.close();
    }
}

impl Driver {
    pub(super) async fn start(
        node: Node,
        name: Option<MemberName>,
        salvage: Arc<dyn SalvageFiles>,
    ) -> Result<Arc<Self>, String> {
        let state = State::load(&node).await?;
        let groups = state.groups.clone();
        let driver = Arc::new(Self {
            copies: OpenCopies::new(node.clone()),
            wake: Sharing(&node).stream_signal(),
            node,
            salvage,
            changing: Mutex::default(),
            name,
            applied: Mutex::new(Applied {
                state,
                ..Applied::default()
            }),
            is_changed: true.into(),
            tasks: parking_lot::Mutex::default(),
        });
        // Listen before applying the rules, which admit connections. A peer that found no listener would take this node for release 0.6.0.
        let listeners = GroupProtocol::ALL.map(|protocol| {
            Some((
                protocol,
                driver.node.streams()?.accept_queued(protocol.name())?,
            ))
        });
        driver.apply(&mut *driver.applied.lock().await).await;
        driver
            .void_restored_tickets()
            .await
            .map_err(|it| it.to_string())?;
        for (protocol, incoming) in listeners.into_iter().flatten() {
            let server = crate::task::spawn(serve(Arc::downgrade(&driver), protocol, incoming));
            driver.tasks.lock().push(server.abort_handle());
        }
        for (name, group) in groups.iter().filter(|(_, group)| group.is_subscribed()) {
            match driver.node.database_at(name, group.database().1).await {
                Ok(_) => {}
                // The database was dropped through the `kvdb` crate, which knows nothing of groups, so leave its group now.
                Err(OpenDatabaseError::Generation { .. }) => {
                    let left = driver.update_group(name, |group, host| {
                        group.leave(&VersionVector::default(), host);
                        Ok(())
                    });
                    left.await.map_err(|it| it.to_string())?;
                }
                Err(error) => tracing::error!(%name, %error, "cannot open a subscribed database"),
            }
        }
        let ticks = crate::task::spawn(
            Ticker::new().run(Arc::downgrade(&driver), Arc::clone(&driver.wake)),
        );
        driver.tasks.lock().push(ticks.abort_handle());
        Ok(driver)
    }

    /// Invalidates this node's tickets at the first start after a restore from a backup.
    async fn void_restored_tickets(&self) -> Result<(), GroupError> {
        let names = self.map_groups(|group| group.database().0.clone()).await;
        let directory = self.node.data_dir();
        // Without groups, keep the restore marker: a fleet member needs it, and never has groups.
        if names.is_empty() || restored_from(directory).map_err(failed)?.is_none() {
            return Ok(());
        }
        for name in names {
            let voided = self.update_group(&name, |group, host| {
                group.tickets().void_all(host);
                Ok(())
            });
            voided.await?;
        }
        clear_restored(directory).map_err(failed)
    }

    pub(super) async fn note_seen(&self, connected: impl Iterator<Item = PeerId>) {
        let Applied { state, kept, .. } = &mut *self.applied.lock().await;
        if let Some(record) = state
            .last_seen
            .note(connected, |it| kept.contains_key(it), wall_ms())
        {
            // Ignore the error: a failing disk is reported as a health condition.
            drop(store(&self.node, LAST_SEEN.to_owned(), Some(record)).await);
        }
        Sharing(&self.node).report_last_seen(&state.last_seen.times);
    }

    pub(super) async fn last_seen(&self) -> BTreeMap<PeerId, u64> {
        self.applied.lock().await.state.last_seen.times.clone()
    }

    pub(super) fn close(&self) {
        self.tasks.lock().drain(..).for_each(|it| it.abort());
    }

    pub(super) fn check_plain(&self, name: &DatabaseName) -> Result<(), GroupError> {
        let layout = || Partitions(&self.node).layout(name);
        let is_plain = !name.is_partition() && matches!(layout(), Ok(None));
        is_plain
            .then_some(())
            .ok_or_else(|| GroupError::Partitioned(name.clone()))
    }

    pub(super) async fn group(&self, name: &DatabaseName) -> Option<Group> {
        self.applied.lock().await.state.groups.get(name).cloned()
    }

    pub(super) async fn names(&self) -> Vec<DatabaseName> {
        let state = &self.applied.lock().await.state;
        let names: BTreeSet<_> = state.groups.keys().chain(state.paused.keys()).collect();
        names.into_iter().cloned().collect()
    }

    pub(super) async fn map_groups<T>(&self, read: impl Fn(&Group) -> T) -> Vec<T> {
        self.applied
            .lock()
            .await
            .state
            .groups
            .values()
            .map(read)
            .collect()
    }

    pub(super) async fn name_of(&self, id: &GroupId) -> Option<DatabaseName> {
        let groups = &self.applied.lock().await.state.groups;
        let (name, _) = groups.iter().find(|(_, it)| it.id() == id)?;
        Some(name.clone())
    }

    /// Runs `judge` on a view of a database's subscription, whether or not the database is shared by tickets.
    pub(super) async fn inspect<T>(
        &self,
        name: &DatabaseName,
        judge: impl FnOnce(&SubscriptionView<'_>) -> T,
    ) -> Result<T, GroupError> {
        let opened = self.copies.open(name).await;
        let Applied { state, authors, .. } = &mut *self.applied.lock().await;
        // A database that was created after leaving is not the group's.
        let is_missing = matches!(opened, Err(OpenDatabaseError::NotFound(_)));
        let group = state
            .groups
            .get(name)
            .filter(|it| it.is_subscribed() || is_missing);
        let id = match (group, &opened) {
            (Some(group), _) => group.database_id(),
            (None, Ok(database)) => database.id(),
            (None, Err(_)) if is_missing => return Err(GroupError::NotFound(name.clone())),
            (None, Err(error)) => return Err(failed(error)),
        };
        let peers = &Sharing(&self.node).peers(id).await;
        let mut anonymous = LocalCopy::default();
        let copy = match (group, opened) {
            (None, Ok(database)) => {
                anonymous.merged = database.merged();
                Some(&anonymous)
            }
            (_, opened) => authors.read(name, opened).await,
        };
        let is_paused = state.is_paused(name, id);
        Ok(judge(&SubscriptionView {
            group,
            copy,
            peers,
            is_paused,
        }))
    }

    pub(super) async fn set_paused(
        &self,
        name: &DatabaseName,
        generation: Option<u64>,
    ) -> Result<(), GroupError> {
        let mut applied = self.applied.lock().await;
        applied
            .state
            .set_paused(&self.node, name, generation)
            .await?;
        self.apply(&mut applied).await;
        self.hurry();
        Ok(())
    }

    pub(super) async fn set_departure(&self, departure: Option<Departure>) {
        let mut applied = self.applied.lock().await;
        applied.state.departure = departure;
        self.apply(&mut applied).await;
        self.hurry();
    }

    pub(super) async fn set_moving(&self, database: Option<DatabaseId>) {
        let mut applied = self.applied.lock().await;
        applied.state.moving = database;
        self.apply(&mut applied).await;
        self.hurry();
    }

    /// The state, name and addresses that this node announces to a database's group.
    pub(super) async fn presence(&self, name: &DatabaseName, id: DatabaseId) -> Presence {
        let state = &self.applied.lock().await.state;
        let is_leaving = state
            .departure
            .as_ref()
            .is_some_and(|it| it.database() == id);
        Presence {
            state: if is_leaving || state.is_paused(name, id) {
                SubscriptionState::Paused
            } else {
                SubscriptionState::Active
            },
            name: self.name.clone(),
            addresses: self.node.dialable_addresses(),
        }
    }

    /// Changes or creates a group. Nothing changes unless that succeeds and is stored. Not cancel safe.
    pub(super) async fn update<T>(
        &self,
        name: &DatabaseName,
        change: impl FnOnce(&mut Option<Group>, &mut Host<'_>) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let opened = self.copies.open(name).await;
        let applied = &mut *self.applied.lock().await;
        let mut group = applied.state.groups.get(name).cloned();
        // Read under the lock, so that no update sees older inputs than the one before it.
        let peers = &match &group {
            Some(group) => Sharing(&self.node).peers(group.database_id()).await,
            None => PeerStates {
                connections: Sharing(&self.node).connections(),
                ..PeerStates::default()
            },
        };
        let copy = applied.authors.read(name, opened).await;
        let result = {
            let signer = &*self.node.signer();
            let verifier = &mut Zip215(rand::rng());
            change(
                &mut group,
                &mut Host {
                    signer,
                    verifier,
                    now_ms: wall_ms(),
                    copy,
                    peers,
                },
            )?
        };
        let Some(group) = group else {
            return Ok(result);
        };
        let before = applied.state.groups.get(name);
        let is_new = !before.is_some_and(|it| it.is_stored_as(&group));
        let has_new_rules = is_new || !before.is_some_and(|it| it.has_links_of(&group));
        if before.is_some_and(|it| it.id() != group.id()) {
            tracing::info!(database = %name, "the database moves to another group");
        }
        let before = before.filter(|it| it.id() == group.id());
        let rights = |it: &Group| it.roster().rights();
        let changes = is_new.then(|| (before.map_or_default(rights), rights(&group)));
        applied.state.put_group(&self.node, group).await?;
        if has_new_rules {
            self.apply(applied).await;
        }
        if let Some((before, after)) = changes {
            log_changes(name, &before, &after);
            self.mark_changed();
            if before.is_empty() {
                self.wake.notify_one();
            }
        }
        Ok(result)
    }

    /// As [`Self::update`], for an existing group.
    pub(super) async fn update_group<T>(
        &self,
        name: &DatabaseName,
        change: impl FnOnce(&mut Group, &mut Host<'_>) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let no_group = || GroupError::NotShared(name.clone());
        self.update(name, |group, host| {
            change(group.as_mut().ok_or_else(no_group)?, host)
        })
        .await
    }

    async fn apply(&self, applied: &mut Applied) {
        let node = &self.node;
        let mut rules = applied.state.rules();
        let groups = applied.state.groups.values();
        rules.names = distinct_names(node.peer_id(), self.name.as_ref(), groups).into();
        if applied.rules.as_ref() != Some(&rules) {
            if !applied.state.groups.is_empty() {
                node.admit_guests(true).await;
            }
            Sharing(node)
                .set_rules(applied.rules.insert(rules).clone())
                .await;
        }
        let mut wanted = BTreeMap::<PeerId, Vec<Multiaddr>>::new();
        for (peer, addresses) in applied.state.groups.values().flat_map(Group::wanted_peers) {
            let known = wanted.entry(peer).or_default();
            for address in addresses {
                if !known.contains(&address) {
                    known.push(address);
                }
            }
        }
        for peer in applied.kept.keys().filter(|it| !wanted.contains_key(it)) {
            node.release_peer(*peer).await;
        }
        for (peer, addresses) in &wanted {
            if applied.kept.get(peer) != Some(addresses) {
                node.keep_connected(*peer, addresses.clone()).await;
            }
        }
        applied.kept = wanted;
    }

    /// Makes the next tick look for due requests.
    pub(super) fn mark_changed(&self) {
        self.is_changed.store(true, SeqCst);
        crate::idle::note_activity();
    }

    pub(super) fn hurry(&self) {
        self.mark_changed();
        self.wake.notify_one();
    }

    /// Waits up to `limit` until the connected subscribers have this node's roster or, if the node has left, until one of them knows that.
    pub(super) async fn announced(&self, name: &DatabaseName, limit: Duration) {
        self.hurry();
        let has_heard = |group: Group| {
            let wanted = group.wanted_peers();
            let connected = self.node.peers();
            let mut peers = connected.iter().filter(|it| wanted.contains_key(&it.peer));
            peers.all(|it| group.is_subscribed() && group.request(&it.peer).is_none())
        };
        let heard = async {
            while !self.group(name).await.is_none_or(has_heard) {
                sleep(RETRY_DELAY).await;
            }
        };
        drop(timeout(limit, heard).await);
    }
}

fn log_changes(
    database: &DatabaseName,
    before: &BTreeMap<PeerId, Right>,
    after: &BTreeMap<PeerId, Right>,
) {
    let peers: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    for peer in peers
        .into_iter()
        .filter(|it| before.get(it) != after.get(it))
    {
        let right = after.get(peer).unwrap_or(&Right::Removed);
        tracing::info!(%database, %peer, ?right, "a subscriber's right has changed");
    }
}
