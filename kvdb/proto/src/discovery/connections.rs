//! Tracks a peer's connections, to find dead and redundant ones.

use std::collections::BTreeMap;

use multiaddr::Multiaddr;

use super::limits::CHALLENGE_TIMEOUT;
use super::{Route, Timer, address};
use crate::ConnectionId;
use crate::limits::replication::STABLE_CONNECTION;
use crate::moment::Moment;

/// A direct connection replaces a relayed one at this age. Hole punching also opens connections that close at once.
const UPGRADE_AFTER: Moment = Moment::from_secs(2);

/// A duplicate is closed at this age, when the requests that follow a new connection have ended.
const DUPLICATE_AFTER: Moment = Moment::from_secs(5);

/// A challenge fails early once the peer's other connections have answered this many pings. Overload does not trigger this, because it
/// slows those connections too.
const MISSED_PONGS: u32 = 3;

/// A challenge lasts at least this long. Each new connection causes pings on all of them, so several pongs can arrive at once.
const MIN_CHALLENGE: Moment = Moment::from_secs(1);

/// A challenge lasts this long after the last progress of a slow transfer, because its ping may be queued behind that data.
const AFTER_MOVEMENT: Moment = Moment::from_secs(20);

/// How to treat a peer's duplicate and dead connections.
#[derive(Debug, Clone, Copy)]
pub(super) struct Surplus {
    /// This end closes duplicates. Only one end may, or each could close the connection that the other keeps.
    pub(super) closes_duplicates: bool,
    /// A dead connection can be closed alone, since the peer takes no part in gossip.
    pub(super) closes_dead: bool,
}

/// A liveness check: the connection must answer a ping by a deadline, or it is considered dead.
#[derive(Debug)]
struct Challenge {
    began: Moment,
    deadline: Moment,
    /// The earliest time at which the challenge may fail, regardless of the deadline.
    postponed_to: Moment,
    /// Pings answered on the peer's other connections since the challenge began.
    missed: u32,
}

#[derive(Debug)]
struct Connection {
    route: Route,
    since: Moment,
    challenge: Option<Challenge>,
    closing: bool,
}

/// The connections to one peer.
#[derive(Debug, Default)]
pub(super) struct Connections(BTreeMap<ConnectionId, Connection>);

impl Connections {
    /// Adds a connection and challenges the others: the peer may have lost them without closing them.
    pub(super) fn add(&mut self, id: ConnectionId, route: Route, now: Moment) {
        for older in self.0.values_mut().filter(|it| !it.closing) {
            // Overload causes both duplicate dials and late pings. Closing young connections would add to it.
            let deadline = (now + CHALLENGE_TIMEOUT).max(older.since + STABLE_CONNECTION);
            older.challenge.get_or_insert(Challenge {
                began: now,
                deadline,
                postponed_to: now,
                missed: 0,
            });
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

    /// Records an answered ping; returns whether it affected a challenge.
    pub(super) fn pong(&mut self, id: ConnectionId) -> bool {
        let challenged = self.0.values().any(|each| each.challenge.is_some());
        for (other, connection) in &mut self.0 {
            if *other == id {
                connection.challenge = None;
            } else if let Some(challenge) = &mut connection.challenge {
                challenge.missed += 1;
                if challenge.missed == MISSED_PONGS {
                    challenge.deadline = challenge.began + MIN_CHALLENGE;
                }
            }
        }
        challenged
    }

    /// Postpones the challenges, because a slow transfer from or to the peer made progress at `at`.
    pub(super) fn link_moved(&mut self, at: Moment) {
        for challenge in self.0.values_mut().filter_map(|it| it.challenge.as_mut()) {
            // Progress from before the challenge proves nothing, because the peer may have restarted since.
            if at >= challenge.began {
                challenge.postponed_to = at + AFTER_MOVEMENT;
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn direct(&self) -> usize {
        let routes = self.routes();
        routes.filter(|route| **route != Route::Relayed).count()
    }

    /// The number of connections that count toward the per-peer limit. Direct and relayed connections are limited separately, so that
    /// circuits cannot block the direct connection that replaces them.
    pub(super) fn counted(&self) -> usize {
        let all = self.0.len();
        let direct = self.direct();
        // A count of 1 marks a peer's first connection, so one direct and one relayed connection must count as 2.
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
        let expired = challenges.filter_map(|challenge| {
            challenge
                .take_if(|challenge| timer.is_due(challenge.deadline.max(challenge.postponed_to)))
        });
        expired.count() > 0
    }

    /// Marks the dead and duplicate connections as closing, and returns them. Of several live connections, the oldest stays, with its
    /// streams.
    pub(super) fn take_surplus(&mut self, rules: Surplus, timer: &mut Timer) -> Vec<ConnectionId> {
        let mut open: Vec<_> = self.0.iter_mut().filter(|(_, it)| !it.closing).collect();
        open.sort_by_key(|(_, it)| it.since);
        let mut kept = Vec::new();
        let mut surplus = Vec::new();
        let has_live = open.iter().any(|(_, it)| it.challenge.is_none());
        for (id, each) in open {
            let is_relayed = each.route == Route::Relayed;
            each.closing = match &each.challenge {
                // Another connection is live, so closing this one by mistake costs little, and one missed ping is enough.
                Some(it) => {
                    rules.closes_dead
                        && has_live
                        && it.missed > 0
                        && timer.is_due(it.postponed_to.max(it.began + MIN_CHALLENGE))
                }
                None if kept.contains(&is_relayed) => {
                    rules.closes_duplicates && timer.is_due(each.since + DUPLICATE_AFTER)
                }
                None => {
                    kept.push(is_relayed);
                    false
                }
            };
            if each.closing {
                each.challenge = None;
                surplus.push(*id);
            }
        }
        surplus
    }

    /// The relayed connections that a direct one has just replaced.
    pub(super) fn take_replaced(&mut self, timer: &mut Timer) -> Vec<ConnectionId> {
        let replaced = self.direct() < self.0.len()
            && self.0.values().any(|each| {
                each.route != Route::Relayed
                    && !each.closing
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_does_not_fail_while_data_is_moving() {
        let mut connections = Connections::default();
        let at = Moment::from_secs;
        let [older, newer] = [1, 2].map(ConnectionId::new_unchecked);
        connections.add(older, Route::Relayed, at(0));
        connections.add(newer, Route::Relayed, at(1));
        for now in (2..100).map(at) {
            connections.link_moved(now);
            connections.pong(newer);
            assert!(!connections.take_expired(&mut Timer { now, next: None }));
        }
        let now = at(100) + AFTER_MOVEMENT;
        assert!(connections.take_expired(&mut Timer { now, next: None }));
    }
}
