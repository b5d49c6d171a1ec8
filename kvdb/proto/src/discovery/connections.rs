//! Tracks a peer's connections, to find dead and redundant ones.

use std::collections::BTreeMap;

use libp2p_swarm::ConnectionId;
use multiaddr::Multiaddr;

use super::limits::CHALLENGE_TIMEOUT;
use super::{Route, Timer, address};
use crate::replication::Moment;

/// A direct connection replaces a relayed one at this age. Hole punching also opens connections that close at once.
const UPGRADE_AFTER: Moment = Moment::from_secs(2);

#[derive(Debug)]
struct Connection {
    route: Route,
    since: Moment,
    /// When a ping must have been answered.
    challenge: Option<Moment>,
    closing: bool,
}

/// The connections to one peer.
#[derive(Debug, Default)]
pub(super) struct Connections(BTreeMap<ConnectionId, Connection>);

impl Connections {
    /// Adds a connection and challenges the others: the peer may have lost them without closing them.
    pub(super) fn add(&mut self, id: ConnectionId, route: Route, now: Moment) {
        for older in self.0.values_mut() {
            older.challenge.get_or_insert(now + CHALLENGE_TIMEOUT);
        }
        let connection = Connection {
            route,
            since: now,
            challenge: None,
            closing: false,
        };
        self.0.insert(id, connection);
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.0.remove(&id);
    }

    pub(super) fn pong(&mut self, id: ConnectionId) {
        if let Some(connection) = self.0.get_mut(&id) {
            connection.challenge = None;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn direct(&self) -> usize {
        let routes = self.routes();
        routes.filter(|route| **route != Route::Relayed).count()
    }

    /// Direct and relayed connections are limited separately, so that circuits cannot block their replacement.
    pub(super) fn counted(&self) -> usize {
        let (all, direct) = (self.0.len(), self.direct());
        // Only a peer's first connection counts as one.
        direct.max(all - direct).max(all.min(2))
    }

    /// An address at which the peer accepted a direct connection.
    pub(super) fn dialled(&self) -> Option<&Multiaddr> {
        self.routes().find_map(|route| match route {
            Route::Dialled(address) => Some(address),
            _ => None,
        })
    }

    pub(super) fn over_loopback(&self) -> bool {
        self.routes().any(
            |route| matches!(route, Route::Dialled(at) | Route::Accepted(at) if address::is_loopback(at)),
        )
    }

    fn routes(&self) -> impl Iterator<Item = &Route> {
        self.0.values().map(|connection| &connection.route)
    }

    /// Whether a challenge has just expired.
    pub(super) fn take_expired(&mut self, timer: &mut Timer) -> bool {
        let challenges = self.0.values_mut().map(|each| &mut each.challenge);
        let expired = challenges.filter_map(|at| at.take_if(|at| timer.is_due(*at)));
        expired.count() > 0
    }

    /// The relayed connections that a direct one has just replaced.
    pub(super) fn take_replaced(&mut self, timer: &mut Timer) -> Vec<ConnectionId> {
        let replaced = self.direct() < self.0.len()
            && self.0.values().any(|each| {
                each.route != Route::Relayed
                    && each.challenge.is_none()
                    && timer.is_due(each.since + UPGRADE_AFTER)
            });
        let mut ids = Vec::new();
        for (id, each) in &mut self.0 {
            if replaced && each.route == Route::Relayed && !each.closing {
                each.closing = true;
                ids.push(*id);
            }
        }
        ids
    }
}
