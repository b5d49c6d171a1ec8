//! What a node knows of a subscription.

use std::collections::BTreeMap;

use hoarder_proto::internal::group::{
    GroupError, Right, SubscriptionState, missing, union, unsent,
};
use kvdb::internal::Sharing;
use kvdb::{DatabaseId, DatabaseName, OpenDatabaseError, PeerId};

use super::driver::Driver;
use super::state::failed;
use crate::MemberName;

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
    /// Nothing is `missing`, and the node has caught up with each subscriber that it syncs with. There is at least one, unless the
    /// node is the only subscriber.
    pub is_caught_up: bool,
    /// The blocks that this node has yet to fetch, of those that the group had when it subscribed.
    pub missing: u64,
    /// The blocks that the group would lose with this node's copy.
    pub unsent: u64,
    /// This node, unless it was removed, and the others.
    pub subscribers: Vec<Subscriber>,
}

/// A node of a database's group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscriber {
    /// The node.
    pub peer: PeerId,
    /// The name that it gives itself, which need not be unique.
    pub name: Option<MemberName>,
    /// Its right.
    pub right: Right,
    /// Whether it replicates the database, as it last said.
    pub state: SubscriptionState,
    /// Its connection with this node.
    pub link: Link,
    /// The blocks of this node that it has not acknowledged; `None` if the two have not synced.
    pub lacks: Option<u64>,
}

/// How this node reaches a subscriber.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Link {
    /// It is this node.
    Local,
    /// It is connected, and has heard of every change to the group.
    Connected,
    /// It is connected, and its list of subscribers differs from this node's.
    Differs,
    /// It is connected, but does not accept this node as a subscriber.
    Refuses,
    /// It is not connected.
    Offline,
}

impl Subscription {
    pub(super) async fn of(driver: &Driver, name: &DatabaseName) -> Result<Self, GroupError> {
        driver.check_plain(name)?;
        let (node, me, group) = (
            &driver.node,
            driver.node.peer_id(),
            driver.group(name).await,
        );
        let copy = match driver.copies.open(name).await {
            Err(OpenDatabaseError::NotFound(_)) => None,
            opened => Some(opened.map_err(failed)?),
        };
        // A database that was created after leaving is not the group's.
        let group = group.filter(|it| it.is_subscribed() || copy.is_none());
        let id = group
            .as_ref()
            .map(|it| DatabaseId::of(name, it.database().1));
        let id = id.or(copy.as_ref().map(kvdb::Database::id));
        let id = id.ok_or_else(|| GroupError::NotFound(name.clone()))?;
        let merged = copy.map(|it| it.merged()).unwrap_or_default();
        let (sessions, holders) = (
            Sharing(node).sessions(id).await,
            Sharing(node).holders(id).await,
        );
        let state = match &group {
            Some(group) if !group.is_subscribed() => SubscriptionState::Left,
            _ if driver.is_paused(name).await => SubscriptionState::Paused,
            _ => SubscriptionState::Active,
        };
        let rights: BTreeMap<PeerId, Right> = match &group {
            Some(group) => group.roster().rights(),
            None => holders
                .keys()
                .chain([&me])
                .map(|it| (*it, Right::Write))
                .collect(),
        };
        let connected = node.peers();
        let subscriber = |(&peer, &right): (&PeerId, &Right)| {
            let presence = group.as_ref().and_then(|it| it.roster().presence(&peer));
            let link = match &group {
                _ if peer == me => Link::Local,
                _ if !connected.iter().any(|it| it.peer == peer) => Link::Offline,
                Some(group) if group.is_refused_by(&peer) => Link::Refuses,
                Some(group) if !group.agrees_with(&peer) => Link::Differs,
                _ => Link::Connected,
            };
            let theirs = presence.map_or(SubscriptionState::Active, |it| it.state);
            Subscriber {
                peer,
                name: presence.and_then(|it| it.name.clone()),
                right,
                state: if peer == me { state } else { theirs },
                link,
                lacks: holders.get(&peer).map(|it| missing(&merged, it)),
            }
        };
        let others = group.as_ref().map(|it| it.roster().subscribers());
        let others = others.map(|all| all.into_keys().filter(|it| *it != me).collect::<Vec<_>>());
        let mut missing_blocks = group.as_ref().map_or(0, |it| missing(it.target(), &merged));
        // Blocks that no subscriber has any more will never arrive.
        if others
            .iter()
            .flatten()
            .all(|it| sessions.get(it).is_some_and(|it| it.1))
        {
            let offered = union(sessions.values().map(|it| &it.0));
            missing_blocks = missing_blocks.min(missing(&offered, &merged));
        }
        let is_alone = others.is_some_and(|it| it.is_empty());
        // A reader always counts as synced, although it may have an absent writer's values and be unable to relay them.
        let is_writer = |peer: &PeerId| *peer != me && rights.get(peer) == Some(&Right::Write);
        let has_source = sessions.iter().any(|(peer, (theirs, _))| {
            is_writer(peer) || merged.dominates(theirs) || !rights.keys().any(is_writer)
        });
        let is_synced = (is_alone || has_source) && sessions.values().all(|it| it.1);
        Ok(Self {
            database: name.clone(),
            has_tickets: group.is_some(),
            state,
            right: rights.get(&me).copied().unwrap_or(Right::Removed),
            is_caught_up: state == SubscriptionState::Active && missing_blocks == 0 && is_synced,
            missing: missing_blocks,
            unsent: unsent(group.as_ref(), &merged, &holders),
            subscribers: rights.iter().map(subscriber).collect(),
        })
    }
}
