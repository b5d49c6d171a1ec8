//! Connections, dials, subscriptions and streams.

use super::{
    Epoch, Frame, Linked, Moment, Multiaddr, NetMachine, Output, PeerId, PeerReplica, PeerStatus,
    StreamEvent, gossip, sync,
};
use crate::discovery::Replication as _;
use crate::limits::replication::{MAX_CONNECTIONS_PER_PEER, SHORT_CONNECTION};
use crate::replication::peers::NewConnection;
use crate::replication::status::DatabaseStatus;

impl<R> NetMachine<R> {
    pub(super) fn connected(&mut self, new: NewConnection) {
        let NewConnection {
            peer,
            connection,
            outgoing,
            count,
            ..
        } = new;
        let now = self.now;
        let is_subscriber = self.is_subscriber(&peer);
        // The two ends see simultaneous connections in different orders, and could close all of them by enforcing the limit. A subscriber
        // therefore gets twice the limit, and discovery closes the duplicates.
        let limit = MAX_CONNECTIONS_PER_PEER * if is_subscriber { 2 } else { 1 };
        if count > limit || self.book.is_banned(&peer, now) {
            // Bootstrap peers are exempt from the transport's connection limits, but not from this check.
            self.out.push(Output::CloseConnection(connection));
            if !outgoing {
                self.count("incoming_failed");
            }
        }
        let guest = !self.access().of(&peer).replicates();
        let known = self.book.connected(new, now);
        if count == 1 {
            known.guest = guest;
        }
        if is_subscriber {
            // Reset the stream backoff: the subscriber may have changed its address, which ends its stream without any fault.
            known.reopen = None;
        }
        if self.book.is_configured(&peer) {
            self.sync.trust(peer);
        }
        if count == 1 {
            self.count("connections");
            self.gossip(gossip::Input::Connected(peer));
            if self.me < peer && !guest {
                self.book.open_stream(peer, Some(Moment::MAX), now);
            }
        }
        // Reports success to a caller that waits for this peer.
        self.dial_due();
    }

    pub(super) fn disconnected(&mut self, peer: PeerId, left: u32) {
        let now = self.now;
        // A short connection suggests a refusal, unless the peer has identified itself, which shows that it admitted this node. Subscribers
        // are excluded too, because their refusals are reported through the group's roster.
        let is_subscriber = self.is_subscriber(&peer);
        let known = self
            .book
            .get_mut(&peer)
            .filter(|known| !known.guest && !is_subscriber && known.agent.is_empty())
            .map(|known| (known.since, known.outgoing));
        let jitter = (self.random)();
        self.book.disconnected(peer, left, now, jitter);
        if left > 0 {
            // If the stream used the closed connection, the transport ends it.
            return;
        }
        if known.is_some_and(|(since, outgoing)| outgoing && now < since + SHORT_CONNECTION) {
            tracing::warn!(%peer, "peer closed the connection immediately; if this repeats, check that it admits this node (fleet membership or option `allow`)");
        }
        self.count("disconnections");
        self.subscriptions.remove(&peer);
        self.gossip(gossip::Input::Disconnected(peer));
        self.end_link(peer);
        if let Some(addresses) = self.redial.remove(&peer) {
            // Without an address, reconnecting is left to the peer.
            self.out.push(Output::Redial(peer, addresses));
        }
    }

    pub(super) fn found(&mut self, found: Vec<(PeerId, Multiaddr)>) {
        let me = self.me;
        for (peer, address) in found.into_iter().filter(|(peer, _)| *peer != me) {
            let what = if self.book.found(peer, address, self.now) {
                "mdns_found"
            } else {
                "mdns_full"
            };
            self.count(what);
        }
        self.dial_due();
    }

    pub(super) fn dial_due(&mut self) {
        // Iterate in reverse, because a failed target may be removed.
        for (target, peer, address) in self.book.due(self.now).into_iter().rev() {
            self.out.push(Output::Dial {
                target,
                peer,
                address,
            });
        }
    }

    pub(super) fn subscribed(&mut self, peer: PeerId, topic: String) {
        if let Some(database) = self.topics.get(&topic).copied() {
            self.gossip(gossip::Input::Subscribed(peer, database));
        }
        self.subscriptions.entry(peer).or_default().insert(topic);
    }

    pub(super) fn unsubscribed(&mut self, peer: PeerId, topic: &str) {
        if let Some(database) = self.topics.get(topic).copied() {
            self.gossip(gossip::Input::Unsubscribed(peer, database));
        }
        if let Some(topics) = self.subscriptions.get_mut(&peer) {
            topics.remove(topic);
        }
    }

    pub(super) fn stream_opened(&mut self, peer: PeerId, outcome: Result<(), String>) {
        if let Some(known) = self.book.get_mut(&peer) {
            known.opening = false;
        }
        match outcome {
            Ok(()) => self.start_link(peer),
            Err(cause) => {
                self.count("sync_open_failed");
                tracing::info!(%peer, cause, "cannot open sync stream; retrying while connected");
            }
        }
        if !self.links.contains_key(&peer) {
            self.book.open_stream(peer, None, self.now);
        }
    }

    /// Adopts a new stream in place of the previous one, which may have died unnoticed.
    pub(super) fn start_link(&mut self, peer: PeerId) {
        let now = self.now;
        if !self.book.is_connected(&peer) || self.book.is_refused(&peer, now) {
            return;
        }
        self.epoch += 1;
        self.links.insert(
            peer,
            Linked {
                epoch: self.epoch,
                since: now,
            },
        );
        self.link_changes.note(peer, now);
        self.out.push(Output::Link(peer, self.epoch));
        self.count("sync_streams");
        self.sync(sync::Input::PeerUp(peer));
    }

    pub(super) fn end_link(&mut self, peer: PeerId) {
        let Some(Linked { since, .. }) = self.links.remove(&peer) else {
            return;
        };
        self.link_changes.note(peer, self.now);
        self.out.push(Output::Unlink(peer));
        self.sync(sync::Input::PeerDown(peer));
        let now = self.now;
        if self.me < peer {
            self.book
                .open_stream(peer, Some(now.saturating_sub(since)), now);
        }
    }

    pub(super) fn stream_event(&mut self, peer: PeerId, epoch: Epoch, event: StreamEvent<R>) {
        if self.links.get(&peer).is_none_or(|link| link.epoch != epoch) {
            return;
        }
        match event {
            StreamEvent::Frame(hello @ Frame::Hello(_)) => {
                self.sync(sync::Input::Frame(peer, hello));
                self.review_subscriptions(peer);
            }
            StreamEvent::Frame(frame) => self.sync(sync::Input::Frame(peer, frame)),
            StreamEvent::Chunk(database, name, chunk, room) => {
                self.sync(sync::Input::Chunk(peer, database, name, chunk));
                drop(room);
            }
            StreamEvent::Blocks(database, blocks, room) => {
                self.room = Some(room);
                self.sync(sync::Input::Blocks(peer, database, blocks));
                self.room = None;
            }
            StreamEvent::Garbage(what) => self.sync(sync::Input::Garbage(peer, what)),
            StreamEvent::Written(bytes) => self.sync(sync::Input::Written(peer, bytes)),
            StreamEvent::Ended(cause) => {
                tracing::debug!(%peer, cause, "sync stream closed");
                self.end_link(peer);
            }
        }
    }

    /// The sync status of every connected peer, excluding guests.
    #[must_use]
    pub fn peers(&self, now: Moment) -> Vec<PeerStatus> {
        let peers = self.book.connected_peers().map(|(peer, known)| PeerStatus {
            peer: *peer,
            addresses: known.addresses.clone(),
            connected_for: now.saturating_sub(known.since),
            outgoing: known.outgoing,
            agent: known.agent.clone(),
            protocol: known.protocol.clone(),
            syncing: self.links.contains_key(peer),
            databases: self
                .sync
                .sessions(peer)
                .map(|(database, status)| DatabaseStatus {
                    database,
                    synced: status.synced,
                    feeding: status.live,
                    in_flight: status.in_flight,
                    needs_snapshot: status.needs_snapshot,
                    below_floor: status.below_floor,
                    disagrees: self.disagreements.contains_key(&PeerReplica {
                        peer: *peer,
                        database,
                    }),
                })
                .collect(),
            round_trip: known.round_trip,
            misbehaviour: known.misbehaviour,
        });
        peers
            .filter(|status| self.access().of(&status.peer).replicates())
            .collect()
    }
}
