//! Reports the status of a subscription, and waits until it has caught up or sent its writes.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::groups::Sharing;
use crate::{DatabaseName, PeerId};
use kvdb_sharing::{Group, Obstacle, Right, SubscriptionState, SubscriptionView, missing};

use super::authors::AuthorCache;
use super::state::failed;
use super::{GroupError, Groups, Joined, SubscribeOptions};
use crate::clock::now;
use kvdb_proto::internal::admission::MemberName;

/// The interval between checks for the peers' responses.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node that has just started may need to connect to its subscribers.
const CONNECT_TIME: Duration = Duration::from_secs(3);

/// This node's subscription to a database.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscription {
    /// The database.
    pub database: DatabaseName,
    /// Whether it is shared by tickets, and not through a network key or an allow list.
    pub has_tickets: bool,
    /// Whether this node replicates it.
    pub state: SubscriptionState,
    /// This node's right.
    pub right: Right,
    /// Nothing is `missing` or `refused`, and the node has every accepted write of its connected subscribers. At least one
    /// subscriber must be connected, unless this node is the only one.
    pub is_caught_up: bool,
    /// The blocks that this node has yet to fetch, of those that the group had when it subscribed.
    pub missing: u64,
    /// The blocks that the group would lose with this node's copy.
    pub unsent: u64,
    /// The blocks that this node has yet to undo, because a restricted node wrote them.
    pub refused: u64,
    /// A problem that needs the user's action, with its remedy.
    pub obstacle: Option<Obstacle>,
    /// The only node that may change the group or purge; `None` if release 0.8.0 or earlier founded it without an owner.
    pub owner: Option<PeerId>,
    /// This node, unless it was removed, and the others.
    pub subscribers: Vec<Subscriber>,
}

/// A node of a database's group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscriber {
    /// The node.
    pub peer: PeerId,
    /// The name that the subscriber has chosen, which need not be unique.
    pub name: Option<MemberName>,
    /// Its right.
    pub right: Right,
    /// Whether the subscriber replicates the database, as it last reported.
    pub state: SubscriptionState,
    /// Its connection with this node.
    pub link: Link,
    /// The blocks of this node that it has not acknowledged; `None` if the two have not synced, or it cannot open its copy.
    pub lacks: Option<u64>,
    /// The subscriber runs release 0.6.0, which weakens the guarantees of removals and of leaving for the whole group.
    pub is_outdated: bool,
    /// When an offline subscriber of a ticket group was last connected to this node, in Unix ms. After a restart, it may be ten minutes early.
    pub last_seen_ms: Option<u64>,
    /// The writer that last admitted it or raised its right; `None` for the founder, and without tickets.
    pub admitted_by: Option<PeerId>,
    /// It may write, and is not known to have heard of every removal and restriction.
    pub is_unaware: bool,
}

/// How this node reaches a subscriber.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Link {
    /// The subscriber is this node.
    Local,
    /// The subscriber is connected, and has every change to the group.
    Connected,
    /// The subscriber is connected, and its list of subscribers differs from this node's.
    Differs,
    /// The subscriber is connected, but does not accept this node as a subscriber.
    Refuses,
    /// The subscriber is not connected.
    Offline,
}

/// The peers that must have this node's blocks before a wait ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recipients {
    /// Other writers, on their disks.
    Writers,
    /// Other writers or, with none connected, all connected readers.
    WritersOrReaders,
}

impl Subscription {
    pub(super) fn of(
        view: &SubscriptionView<'_>,
        name: &DatabaseName,
        me: PeerId,
        last_seen: &BTreeMap<PeerId, u64>,
    ) -> Self {
        let roster = view.group.map(Group::roster);
        let peers = view.peers;
        let rights: BTreeMap<PeerId, Right> = match roster {
            Some(roster) => roster.rights(),
            None => peers
                .remembered
                .keys()
                .chain([&me])
                .map(|it| (*it, Right::Write))
                .collect(),
        };
        let unaware = view.unaware_writers();
        let subscriber = |(peer, right)| {
            let link = match view.group {
                _ if peer == me => Link::Local,
                _ if !peers.connections.contains_key(&peer) => Link::Offline,
                Some(group) if group.is_refused_by(&peer) => Link::Refuses,
                Some(group) if !group.is_up_to_date(&peer) => Link::Differs,
                _ => Link::Connected,
            };
            let theirs = view.state_of(&peer).unwrap_or(SubscriptionState::Active);
            let acknowledged = view.last_acknowledged(&peer);
            Subscriber {
                peer,
                name: roster.and_then(|roster| roster.presence(&peer)?.name.clone()),
                right,
                state: if peer == me { view.state() } else { theirs },
                link,
                admitted_by: roster.and_then(|it| it.admitted_by(&peer)),
                is_unaware: unaware.contains(&peer),
                last_seen_ms: last_seen
                    .get(&peer)
                    .copied()
                    .filter(|_| link == Link::Offline),
                lacks: view
                    .copy
                    .zip(acknowledged)
                    .map(|(ours, theirs)| missing(&ours.merged, theirs)),
                is_outdated: peer != me
                    && theirs != SubscriptionState::Left
                    && roster.is_some_and(|it| it.is_outdated(&peer)),
            }
        };
        Self {
            database: name.clone(),
            has_tickets: view.group.is_some(),
            state: view.state(),
            right: view.right(),
            is_caught_up: view.is_caught_up(),
            missing: view.missing(),
            unsent: view.unsent(),
            refused: view.refused(),
            obstacle: view.obstacle(name),
            owner: roster.and_then(|it| it.charter().owner),
            subscribers: rights.into_iter().map(subscriber).collect(),
        }
    }
}

impl Groups {
    /// The obstacles of all subscriptions. Unlike [`Self::status`], it does not compare the roster for each subscriber.
    #[doc(hidden, alias = "internal")]
    pub async fn obstacles(&self) -> Vec<Obstacle> {
        let mut all = Vec::new();
        for name in self.names().await {
            let found = self.0.inspect(&name, |view| {
                [view.obstacle(&name), view.unheard_restriction(&name)]
            });
            all.extend(found.await.into_iter().flatten().flatten());
        }
        all
    }

    /// Dials the database's missing peers soon, for a caller that waits for them.
    #[doc(hidden, alias = "internal")]
    pub async fn dial_missing(&self, name: &DatabaseName) {
        if let Some(net) = self.0.node.inner().net()
            && let Ok(copy) = self.0.copies.open(name).await
        {
            net.demand(copy.id());
        }
    }

    /// As [`Self::status`], but queries the peers before it reports that the node has caught up. The result then covers the writes
    /// that they made before this call.
    ///
    /// # Errors
    /// As `Groups::status`.
    #[doc(hidden, alias = "internal")]
    pub async fn confirmed_status(&self, name: &DatabaseName) -> Result<Subscription, GroupError> {
        let driver = &self.0;
        let began = now();
        let status = self.status(name).await?;
        self.dial_missing(name).await;
        if !status.is_caught_up {
            return Ok(status);
        }
        let id = driver.copies.open(name).await.map_err(failed)?.id();
        let last_seen = driver.last_seen().await;
        loop {
            let since = Sharing(&driver.node)
                .ask_peers(id, began)
                .await
                .ok_or_else(|| failed("the node is closed"))?;
            let confirmed = driver.inspect(name, |view| {
                let is_confirmed = view.is_confirmed(since, began.elapsed())?;
                let mut status = Subscription::of(view, name, driver.node.peer_id(), &last_seen);
                status.is_caught_up &= is_confirmed;
                Some(status)
            });
            if let Some(status) = confirmed.await? {
                return Ok(status);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the recipients have the blocks that this node has now. Returns how many they still lack after the timeout.
    ///
    /// # Errors
    /// As [`Self::status`]. A node that may not write gets [`GroupError::NotWriter`], because it discards its unsent writes.
    #[doc(hidden, alias = "internal")]
    pub async fn wait_sent(
        &self,
        name: &DatabaseName,
        recipients: Recipients,
        timeout: Duration,
    ) -> Result<u64, GroupError> {
        let driver = &self.0;
        let began = now();
        let check = |state, right| match (state, right) {
            (SubscriptionState::Left, _) => Err(GroupError::NotFound(name.clone())),
            (_, Right::Write) => Ok(()),
            (_, Right::Removed) => Err(GroupError::Removed(name.clone())),
            _ => Err(GroupError::NotWriter(name.clone())),
        };
        let status = self.status(name).await?;
        check(status.state, status.right)?;
        let copy = driver.copies.open(name).await.map_err(failed)?;
        // The view of a database without tickets has no authors.
        let mut authors = AuthorCache::default();
        let blocks = authors.read(name, Ok(copy.clone())).await;
        let blocks = blocks.ok_or_else(|| failed("the copy cannot be read"))?;
        copy.hurry().await;
        loop {
            let unsent = driver.inspect(name, |view| {
                check(view.state(), view.right()).map(|()| match recipients {
                    Recipients::Writers => view.unsent_of(&blocks.merged),
                    Recipients::WritersOrReaders => view.undelivered_of(blocks),
                })
            });
            let unsent = unsent.await??;
            if unsent == 0 || began.elapsed() >= timeout {
                return Ok(unsent);
            }
            tokio::time::sleep(began.elapsed().clamp(POLL_INTERVAL, 10 * POLL_INTERVAL)).await;
        }
    }
}

/// The result of subscribing, which says whether the caller should wait to catch up.
#[derive(Debug)]
pub struct Subscribed {
    /// The database.
    pub name: DatabaseName,
    /// The node already had the ticket's right and its copy, and reaches no subscriber, so the caller does not wait to catch up.
    pub is_offline: bool,
}

impl Subscribed {
    /// As [`Groups::subscribe`].
    ///
    /// # Errors
    /// As `Groups::subscribe`.
    pub async fn to(
        groups: &Groups,
        ticket_or_name: &str,
        options: SubscribeOptions,
    ) -> Result<Self, GroupError> {
        let Joined { name, is_repeat } = groups.join(ticket_or_name, options).await?;
        let began = now();
        let mut is_offline = is_repeat;
        while is_offline && began.elapsed() < CONNECT_TIME {
            tokio::time::sleep(POLL_INTERVAL).await;
            is_offline = groups
                .0
                .inspect(&name, |view| {
                    view.is_ready_offline() && !view.is_caught_up()
                })
                .await?;
        }
        Ok(Self { name, is_offline })
    }
}
