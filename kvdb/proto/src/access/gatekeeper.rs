//! Decides which peers may connect, which protocols they may speak, and when they are disconnected.
//!
//! A peer keeps its tier while it is connected, because libp2p's behaviours negotiate their protocols once per connection. A
//! change of tier therefore takes a reconnect.

use std::collections::BTreeMap;
use std::sync::Arc;

use libp2p_identity::PeerId;

use super::{Access, Policy};
use crate::limits::replication::{GUEST_TIMEOUT, MAX_GUESTS, PIN_TIMEOUT};
use crate::moment::Moment;

/// The lowest tier for each protocol prefix. Any other protocol needs [`Tier::Full`].
const PROTOCOLS: [(&str, Tier); 12] = [
    ("/ipfs/ping/", Tier::Guest),
    ("/kvdb/join/", Tier::Guest),
    ("/kvdb/access/", Tier::Guest),
    ("/kvdb/group/", Tier::Guest),
    ("/ipfs/id/", Tier::Replica),
    ("/kvdb/sync/", Tier::Replica),
    ("/kvdb/purge/", Tier::Replica),
    ("/kvdb/clock/", Tier::Replica),
    ("/kvdb/copies/", Tier::Replica),
    ("/kvdb/instance/", Tier::Replica),
    ("/libp2p/circuit/relay/", Tier::Replica),
    ("/libp2p/dcutr", Tier::Replica),
];

/// A set of protocols. Each tier includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// Asking for admission.
    Guest,
    /// Protocols that check each database, or that name none.
    Replica,
    /// Every protocol.
    Full,
}

impl Tier {
    /// Whether a protocol may be negotiated, in either direction.
    #[must_use]
    pub fn permits(self, protocol: &str) -> bool {
        let listed = |(prefix, tier): &(&str, Self)| self >= *tier && protocol.starts_with(prefix);
        self == Self::Full || PROTOCOLS.iter().any(listed)
    }
}

#[derive(Debug)]
struct Connected {
    tier: Tier,
    since: Moment,
    closing: bool,
    is_relay: bool,
    /// The number of relay circuits that the peer has requested as a guest.
    circuits: usize,
}

/// The tiers of the connected peers.
#[derive(Debug, Default)]
pub struct Gatekeeper {
    policy: Arc<Policy>,
    connected: BTreeMap<PeerId, Connected>,
    pins: BTreeMap<PeerId, usize>,
}

impl Gatekeeper {
    /// The policy in force.
    #[must_use]
    pub fn policy(&self) -> &Arc<Policy> {
        &self.policy
    }

    /// Replaces the policy.
    pub fn set_policy(&mut self, policy: Arc<Policy>) {
        self.policy = policy;
    }

    /// The tier of a new connection; `None` denies it.
    #[must_use]
    pub fn admit(&self, peer: &PeerId) -> Option<Tier> {
        let granted = self.policy.of(peer).tier()?;
        let current = self.connected.get(peer);
        Some(current.map_or(granted, |current| current.tier.min(granted)))
    }

    /// Records a connection with the tier from [`Self::admit`].
    pub fn connected(&mut self, peer: PeerId, tier: Tier, now: Moment) {
        let first = Connected {
            tier,
            since: now,
            closing: false,
            is_relay: *self.policy.of(&peer) == Access::Relay,
            circuits: 0,
        };
        // A disconnect in progress does not close this new connection, so `due` must consider the peer again.
        self.connected.entry(peer).or_insert(first).closing = false;
    }

    /// Whether the peer has a connection that is not being closed.
    #[must_use]
    pub fn is_connected(&self, peer: &PeerId) -> bool {
        self.connected.get(peer).is_some_and(|peer| !peer.closing)
    }

    /// Records that a peer's last connection closed. Returns whether to redial it at once, in its new tier.
    pub fn disconnected(&mut self, peer: &PeerId) -> bool {
        let access = self.policy.of(peer);
        let before = self.connected.remove(peer);
        before.is_some_and(|before| access.replicates() && access.tier() != Some(before.tier))
    }

    /// Defers a guest's timeout and promotion until [`Self::unpin`], so that an exchange can finish.
    pub fn pin(&mut self, peer: PeerId) {
        *self.pins.entry(peer).or_default() += 1;
    }

    /// Undoes one [`Self::pin`].
    pub fn unpin(&mut self, peer: PeerId) {
        if let Some(count @ 2..) = self.pins.remove(&peer) {
            self.pins.insert(peer, count - 1);
        }
    }

    /// The peers to disconnect now. Call it after every change, and at [`Self::wake`].
    pub fn due(&mut self, now: Moment) -> Vec<PeerId> {
        let mut due = Vec::new();
        let mut guests = Vec::new();
        for (peer, state) in self.open() {
            if self.deadline(peer, state).is_some_and(|at| at <= now) {
                due.push(*peer);
            } else if !state.is_relay && !self.policy.of(peer).replicates() {
                guests.push((self.pins.contains_key(peer), state.since, *peer));
            }
        }
        // Evict idle guests first, but not the newest, which has had no time to send a request.
        guests.sort_by_key(|(_, since, _)| *since);
        let excess = guests.len().saturating_sub(MAX_GUESTS);
        guests.pop();
        guests.sort_unstable();
        due.extend(guests.iter().take(excess).map(|(.., peer)| *peer));
        for peer in &due {
            self.connected
                .entry(*peer)
                .and_modify(|state| state.closing = true);
        }
        due
    }

    /// When the next peer is due to be disconnected.
    #[must_use]
    pub fn wake(&self) -> Option<Moment> {
        self.open()
            .filter_map(|(peer, state)| self.deadline(peer, state))
            .min()
    }

    /// Counts a guest's request for a circuit, and returns its total.
    pub(super) fn count_circuit(&mut self, peer: &PeerId) -> Option<usize> {
        let state = self.connected.get_mut(peer)?;
        state.circuits = state.circuits.saturating_add(1);
        Some(state.circuits)
    }

    fn open(&self) -> impl Iterator<Item = (&PeerId, &Connected)> {
        self.connected.iter().filter(|(_, state)| !state.closing)
    }

    fn deadline(&self, peer: &PeerId, state: &Connected) -> Option<Moment> {
        let is_relay = *self.policy.of(peer) == Access::Relay;
        if is_relay || state.is_relay {
            return (is_relay != state.is_relay).then_some(Moment::ZERO);
        }
        match (state.tier, self.policy.of(peer).tier()) {
            (Tier::Guest, Some(_)) if self.pins.contains_key(peer) => {
                Some(state.since + PIN_TIMEOUT)
            }
            (Tier::Guest, Some(Tier::Guest)) => Some(state.since + GUEST_TIMEOUT),
            (current, granted) => (granted != Some(current)).then_some(Moment::ZERO),
        }
    }
}
