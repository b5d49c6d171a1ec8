//! Removes a node's copy, once the group no longer needs it.
//!
//! **The rule.** A node relies only on a peer that has seen it leaving and still stays, so two nodes never rely on each other. A
//! ticket group says so in its roster. Other peers say it by offering the database after this node has withdrawn its own offer.

use std::time::Duration;

use hoarder_proto::internal::group::{Group, GroupError, union, unsent, unsent_on_leaving};
use kvdb::internal::Sharing;
use kvdb::{Database, DatabaseId, DatabaseName};
use tokio::time::sleep;

use super::driver::Driver;
use super::state::failed;
use crate::driver::now;
use crate::limits::{DEFAULT_DEADLINE, RETRY_DELAY};

/// How long the peers have to repeat their offers.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Departure<'a> {
    driver: &'a Driver,
    peers: Sharing<'a>,
    name: &'a DatabaseName,
    generation: u64,
    id: DatabaseId,
}

impl<'a> Departure<'a> {
    pub(super) fn new(driver: &'a Driver, name: &'a DatabaseName, generation: u64) -> Self {
        Self {
            driver,
            peers: Sharing(&driver.node),
            name,
            generation,
            id: DatabaseId::of(name, generation),
        }
    }

    /// A failure after the copy is gone leaves the node subscribed. It can repeat the call, or fetches the copy at its next start.
    pub(super) async fn run(self, has_copy: bool, force: bool) -> Result<(), GroupError> {
        self.driver.set_leaving(Some(self.id)).await;
        let steps = async {
            if has_copy && !force {
                self.check().await?;
            }
            self.remove(has_copy).await
        };
        let outcome = steps.await;
        self.driver.set_leaving(None).await;
        outcome
    }

    async fn check(&self) -> Result<(), GroupError> {
        let copy = self.driver.copies.open(self.name).await.map_err(failed)?;
        // Commits the writes that are already queued. A full disk has none, and must not prevent leaving.
        drop(copy.sync().await);
        let blocks = match self.group().await {
            Some(_) => self.unsent_to_group(&copy).await,
            None => self.unsent_to_peers(&copy).await,
        };
        let name = self.name.clone();
        (blocks == 0)
            .then_some(())
            .ok_or(GroupError::Unsent { name, blocks })
    }

    async fn group(&self) -> Option<Group> {
        self.driver
            .group(self.name)
            .await
            .filter(Group::is_subscribed)
    }

    async fn unsent_to_group(&self, copy: &Database) -> u64 {
        let (began, mut needed, mut is_known) = (now(), copy.merged(), false);
        loop {
            let (group, holders) = (self.group().await, self.peers.holders(self.id).await);
            let connected = self.driver.node.peers();
            // Later blocks are their senders' concern, and waiting for them might never end.
            if !is_known {
                let peers = connected.iter().map(|it| it.peer);
                is_known = group
                    .as_ref()
                    .is_some_and(|it| it.is_known_as_paused(peers));
                needed = copy.merged();
            }
            let blocks = unsent_on_leaving(group.as_ref(), &needed, &holders);
            let is_futile = !connected.iter().any(|it| holders.contains_key(&it.peer))
                || (is_known && self.driver.is_paused(self.name).await);
            if blocks == 0 || is_futile || began.elapsed() >= DEFAULT_DEADLINE {
                return blocks;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn unsent_to_peers(&self, copy: &Database) -> u64 {
        let (began, earlier) = (now(), copy.merged());
        let syncing = loop {
            let sessions = self.peers.sessions(self.id).await.into_iter();
            let sessions = sessions
                .map(|(peer, (durable, _))| (peer, durable))
                .collect();
            let is_sent = unsent(None, &earlier, &sessions) == 0;
            if is_sent || sessions.is_empty() || began.elapsed() >= DEFAULT_DEADLINE {
                break sessions;
            }
            sleep(RETRY_DELAY).await;
        };
        self.driver.withdraw_leaving().await;
        let began = now();
        loop {
            let (staying, mut holders) = (
                self.peers.offers(self.id).await,
                self.peers.holders(self.id).await,
            );
            let is_alone = holders.is_empty();
            holders.retain(|peer, _| staying.contains(peer));
            // A peer that has gone meanwhile may have left its latest blocks to this node.
            let blocks = if syncing.keys().all(|it| staying.contains(it)) {
                unsent(None, &earlier, &holders)
            } else {
                unsent(None, &copy.merged(), &holders)
            };
            if blocks == 0 || is_alone || began.elapsed() >= OFFER_TIMEOUT {
                return blocks;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn remove(&self, has_copy: bool) -> Result<(), GroupError> {
        let kept = union(self.peers.holders(self.id).await.values());
        if has_copy {
            let removed = self.driver.node.remove_copy(self.name, self.generation);
            removed.await.map_err(failed)?;
        }
        let left = self.driver.update(self.name, |group, _| {
            if let Some(group) = group.as_mut().filter(|it| it.is_subscribed()) {
                group.leave(&kept);
            }
            Ok(group.is_some())
        });
        if !left.await? {
            // Peers are only told of databases that they may read.
            self.driver.set_leaving(None).await;
            self.peers.report_removed(self.id).await;
        }
        self.driver.set_paused(self.name, None).await
    }
}
