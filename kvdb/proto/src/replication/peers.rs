//! Connected peers, dial scheduling and temporary bans.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crdt::Backoff;
use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

use super::Moment;
use super::machine::Ticket;
use crate::ConnectionId;
use crate::discovery::demand::{DEMAND_GAP, Demand};
use crate::discovery::{DialFailure, HANDSHAKE_HINT, REJECTED};
use crate::ids::peer_in;
use crate::limits::replication::{
    MAX_CONFIGURED_ADDRESSES, MAX_FOUND_ADDRESSES, MAX_PEER_ADDRESSES, MAX_PENALTY, MAX_REDIAL,
    MAX_REMEMBERED_PEERS, MIN_PENALTY, MIN_REDIAL, SHORT_CONNECTION, STABLE_CONNECTION,
};

const REDIAL: Backoff = Backoff::new(MIN_REDIAL, MAX_REDIAL);
/// A connection that lasted this long resets [`REDIAL`]. Some load balancers end every connection after 30 s.
const USEFUL_CONNECTION: Duration = Duration::from_secs(10);
const REOPEN: Backoff = Backoff::new(Duration::from_millis(100), MAX_REDIAL);
const PENALTY: Backoff = Backoff::new(MIN_PENALTY, MAX_PENALTY);

/// Why an address is dialled. If several reasons apply, the greatest wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DialReason {
    /// Discovered by mDNS; redialled while it is advertised.
    Found,
    /// A record of a DNS seed; redialled while the name resolves to it.
    Record,
    /// Requested by a caller; redialled indefinitely once reached.
    Asked,
    /// A bootstrap address; redialled indefinitely.
    Configured,
}

/// An address that is dialled.
#[derive(Debug)]
struct Target {
    reason: DialReason,
    address: Multiaddr,
    /// The peer at this address, if it is known.
    peer: Option<PeerId>,
    dialing: Option<ConnectionId>,
    next: Moment,
    backoff: Backoff,
    demand: Demand,
    connected_at: Option<Moment>,
    /// The last dial led to this node. The next may not, if the address is a load balancer.
    ourself: bool,
    /// The ticket of the caller that waits for the outcome.
    waiting: Option<Ticket>,
    last_cause: Option<String>,
}

impl Target {
    fn is_seed(&self) -> bool {
        matches!(self.reason, DialReason::Configured | DialReason::Record)
    }

    fn next_dial(&self) -> Moment {
        self.demand.advance(self.next, DEMAND_GAP)
    }

    fn is_connected(&self, known: &BTreeMap<PeerId, PeerRecord>) -> bool {
        self.peer
            .is_some_and(|peer| known.get(&peer).is_some_and(|peer| peer.connections > 0))
    }
}

/// A peer's connection and penalty state.
#[derive(Debug, Default)]
pub(super) struct PeerRecord {
    pub(super) connections: u32,
    pub(super) since: Moment,
    pub(super) outgoing: bool,
    /// The peer connected as a guest, so a short connection is no sign of refusal.
    pub(super) guest: bool,
    pub(super) addresses: Vec<Multiaddr>,
    pub(super) agent: String,
    pub(super) protocol: String,
    pub(super) round_trip: Option<Duration>,
    pub(super) misbehaviour: u64,
    penalties: u32,
    refused_until: Moment,
    /// When the peer may connect again after a protocol violation.
    banned_until: Moment,
    /// When a stream is to be opened.
    pub(super) open_at: Option<Moment>,
    pub(super) opening: bool,
    /// `None` until the first attempt, which is immediate.
    pub(super) reopen: Option<Backoff>,
}

/// Disconnected peers whose addresses are kept for dialling on demand.
const MAX_DEPARTED: usize = 100;

/// A disconnected peer, and the addresses that it had.
#[derive(Debug)]
struct DepartedPeer {
    peer: PeerId,
    addresses: Vec<Multiaddr>,
}

/// The outcome of a dial that a caller waits for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DialResult {
    pub(super) ticket: Ticket,
    pub(super) outcome: Result<(), String>,
}

/// The addresses to dial, and the state of connected and penalized peers.
#[derive(Debug, Default)]
pub(super) struct PeerBook {
    targets: Vec<Target>,
    known: BTreeMap<PeerId, PeerRecord>,
    /// Newest first.
    departed: VecDeque<DepartedPeer>,
    dial_results: Vec<DialResult>,
}

/// A connection that was just established; see [`Input::Connected`](super::machine::Input::Connected).
#[derive(Debug)]
pub(super) struct NewConnection {
    pub(super) peer: PeerId,
    pub(super) connection: ConnectionId,
    pub(super) address: Multiaddr,
    pub(super) outgoing: bool,
    pub(super) count: u32,
}

impl PeerBook {
    /// Adds an address to dial; `false` when there are too many.
    pub(super) fn add(
        &mut self,
        address: Multiaddr,
        reason: DialReason,
        now: Moment,
        waiting: Option<Ticket>,
    ) -> bool {
        if self.targets.len() >= MAX_CONFIGURED_ADDRESSES {
            return false;
        }
        if let Some(target) = self
            .targets
            .iter_mut()
            .find(|target| target.address == address && target.waiting.is_none())
        {
            target.reason = target.reason.max(reason);
            target.waiting = waiting;
            target.next = now;
            return true;
        }
        self.targets.push(Target {
            reason,
            peer: peer_in(&address),
            address,
            dialing: None,
            next: now,
            backoff: REDIAL,
            demand: Demand::default(),
            connected_at: None,
            ourself: false,
            waiting,
            last_cause: None,
        });
        true
    }

    /// Adds an address that was found in the local network; `false` when there are too many.
    pub(super) fn found(&mut self, peer: PeerId, address: Multiaddr, now: Moment) -> bool {
        let Ok(address) = address.with_p2p(peer) else {
            return false;
        };
        if let Some(target) = self
            .targets
            .iter_mut()
            .find(|target| target.address == address)
        {
            target.reason = target.reason.max(DialReason::Found);
            return true;
        }
        let has_capacity = self
            .targets
            .iter()
            .filter(|target| target.reason == DialReason::Found)
            .count()
            < MAX_FOUND_ADDRESSES;
        has_capacity && self.add(address, DialReason::Found, now, None)
    }

    /// Removes expired mDNS addresses without closing connections.
    pub(super) fn lost(&mut self, lost: &[(PeerId, Multiaddr)]) {
        for (peer, address) in lost {
            let Ok(address) = address.clone().with_p2p(*peer) else {
                continue;
            };
            // Keep targets for which a caller is waiting.
            self.targets.retain(|target| {
                target.reason != DialReason::Found
                    || target.waiting.is_some()
                    || target.address != address
            });
        }
    }

    /// Replaces the records of the DNS seeds without closing connections.
    pub(super) fn set_records(&mut self, records: &[Multiaddr], now: Moment) {
        self.targets.retain(|target| {
            target.reason != DialReason::Record || records.contains(&target.address)
        });
        for record in records {
            if !self.targets.iter().any(|target| target.address == *record) {
                self.add(record.clone(), DialReason::Record, now, None);
            }
        }
    }

    /// Ends the backoff of the addresses that may lead to a peer.
    pub(super) fn retry(&mut self, peer: PeerId, now: Moment) {
        for target in &mut self.targets {
            if target.peer.is_none_or(|it| it == peer) {
                target.backoff.reset();
                target.next = now;
            }
        }
    }

    /// Ends the backoff of all addresses.
    pub(super) fn retry_all(&mut self, now: Moment) {
        for target in &mut self.targets {
            target.backoff.reset();
            target.next = now;
        }
    }

    /// Raises the demand for the seeds and the addresses that callers have given, unless they are connected or lead to this node.
    pub(super) fn demand(&mut self) {
        for target in &mut self.targets {
            if target.reason != DialReason::Found
                && !target.ourself
                && !target.is_connected(&self.known)
            {
                target.demand.raise();
            }
        }
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = DialFailure> {
        let missing = self
            .targets
            .iter()
            .filter(|target| !target.is_connected(&self.known));
        missing.filter_map(|target| {
            let cause = target.last_cause.clone()?;
            Some(DialFailure {
                seed: target.is_seed(),
                kept: target.reason == DialReason::Asked,
                ourself: target.ourself,
                ..DialFailure::new(target.peer, Some(target.address.clone()), cause)
            })
        })
    }

    /// The targets to dial now, as index, expected peer and address.
    pub(super) fn due(&mut self, now: Moment) -> Vec<(usize, Option<PeerId>, Multiaddr)> {
        let mut due = Vec::new();
        for (index, target) in self.targets.iter_mut().enumerate() {
            if target.is_connected(&self.known) {
                self.dial_results
                    .extend(target.waiting.take().map(|ticket| DialResult {
                        ticket,
                        outcome: Ok(()),
                    }));
            } else if target.dialing.is_none() && target.next_dial() <= now {
                target.demand.met(now);
                due.push((index, peer_in(&target.address), target.address.clone()));
            }
        }
        due
    }

    pub(super) fn is_dialling(&self, address: &Multiaddr) -> bool {
        let mut dialled = self.targets.iter().filter(|it| it.dialing.is_some());
        dialled.any(|it| crate::discovery::address::without_peer(&it.address) == *address)
    }

    /// Records that a dial requested by `due` has begun, or was refused at once.
    pub(super) fn dialled(
        &mut self,
        index: usize,
        outcome: Result<ConnectionId, String>,
        now: Moment,
        jitter: u64,
    ) {
        let Some(target) = self.targets.get_mut(index) else {
            return;
        };
        match outcome {
            Ok(connection) => target.dialing = Some(connection),
            // Another dial is in progress; check again soon.
            Err(_) if target.waiting.is_none() => target.next = now + MIN_REDIAL,
            Err(cause) => self.failed(index, cause, now, jitter),
        }
    }

    pub(super) fn dial_failed(
        &mut self,
        connection: ConnectionId,
        ourself: bool,
        cause: String,
        now: Moment,
        jitter: u64,
    ) {
        let Some(index) = self
            .targets
            .iter()
            .position(|target| target.dialing == Some(connection))
        else {
            return;
        };
        if let Some(target) = self.targets.get_mut(index) {
            target.dialing = None;
            target.ourself = ourself;
        }
        self.failed(index, cause, now, jitter);
    }

    fn failed(&mut self, index: usize, cause: String, now: Moment, jitter: u64) {
        let Some(target) = self.targets.get_mut(index) else {
            return;
        };
        if let Some(waiting) = target.waiting.take() {
            self.dial_results.push(DialResult {
                ticket: waiting,
                outcome: Err(cause.clone()),
            });
            // Do not retry a caller's address that was never reachable.
            if target.connected_at.is_none() && target.reason == DialReason::Asked {
                self.targets.remove(index);
                return;
            }
        }
        let is_other_group = target.reason == DialReason::Found && cause.contains(HANDSHAKE_HINT);
        if target.ourself || is_other_group || target.last_cause.as_ref() == Some(&cause) {
            tracing::debug!(address = %target.address, cause, "still cannot connect");
        } else {
            tracing::warn!(address = %target.address, cause, "cannot connect; retrying indefinitely");
        }
        target.last_cause = Some(cause);
        target.next = now + jittered(target.backoff.next_delay(), jitter);
    }

    pub(super) fn connected(&mut self, new: NewConnection, now: Moment) -> &mut PeerRecord {
        let NewConnection {
            peer,
            connection,
            address,
            outgoing,
            count,
        } = new;
        for target in &mut self.targets {
            if target.dialing == Some(connection) {
                target.dialing = None;
                target.peer = Some(peer);
            }
            if target.peer == Some(peer) && count == 1 {
                target.connected_at = Some(now);
                target.last_cause = None;
                target.ourself = false;
            }
        }
        let known = self.known.entry(peer).or_default();
        known.connections = count;
        if count == 1 {
            known.since = now;
            known.outgoing = outgoing;
            known.addresses.clear();
        }
        if outgoing {
            known.learn(address);
        }
        known
    }

    pub(super) fn disconnected(&mut self, peer: PeerId, left: u32, now: Moment, jitter: u64) {
        if let Some(known) = self.known.get_mut(&peer) {
            known.connections = left;
            if left == 0 {
                known.open_at = None;
                known.opening = false;
                if !known.guest && !known.addresses.is_empty() {
                    self.departed.retain(|it| it.peer != peer);
                    self.departed.push_front(DepartedPeer {
                        peer,
                        addresses: known.addresses.clone(),
                    });
                    self.departed.truncate(MAX_DEPARTED);
                }
            }
        }
        if left > 0 {
            return;
        }
        for target in self
            .targets
            .iter_mut()
            .filter(|target| target.peer == Some(peer))
        {
            let stable = target
                .connected_at
                .is_some_and(|at| at + USEFUL_CONNECTION <= now);
            if stable {
                target.backoff.reset();
            } else if target
                .connected_at
                .is_some_and(|at| now < at + SHORT_CONNECTION)
            {
                target.last_cause = Some(REJECTED.to_owned());
            }
            target.next = now + jittered(target.backoff.next_delay(), jitter);
        }
        self.forget();
    }

    /// The addresses that a peer had when it last disconnected.
    pub(super) fn last_addresses(&self, peer: &PeerId) -> Option<Vec<Multiaddr>> {
        let found = self.departed.iter().find(|it| it.peer == *peer);
        found.map(|it| it.addresses.clone())
    }

    /// Keeps only connected peers and a bounded number of penalized ones.
    fn forget(&mut self) {
        self.known
            .retain(|_, known| known.connections > 0 || known.penalties > 0);
        while self
            .known
            .values()
            .filter(|known| known.connections == 0)
            .count()
            > MAX_REMEMBERED_PEERS
        {
            let gone = self
                .known
                .iter()
                .filter(|(_, known)| known.connections == 0);
            let Some(first) = gone
                .min_by_key(|(_, known)| known.refused_until)
                .map(|(peer, _)| *peer)
            else {
                return;
            };
            self.known.remove(&first);
        }
    }

    /// Refuses streams with a peer for a time that grows with each penalty.
    pub(super) fn penalize(&mut self, peer: PeerId, misbehaved: bool, now: Moment) {
        let Some(known) = self.known.get_mut(&peer) else {
            return;
        };
        if known.refused_until + MAX_PENALTY <= now {
            // Earlier penalties have expired.
            known.penalties = 0;
        }
        known.misbehaviour += u64::from(misbehaved);
        known.refused_until = now + PENALTY.after(known.penalties);
        known.penalties = known.penalties.saturating_add(1);
        if misbehaved {
            known.banned_until = known.refused_until;
        }
    }

    /// Whether the peer broke the protocol and may not connect yet.
    pub(super) fn is_banned(&self, peer: &PeerId, now: Moment) -> bool {
        self.known
            .get(peer)
            .is_some_and(|known| known.banned_until > now)
    }

    pub(super) fn is_refused(&self, peer: &PeerId, now: Moment) -> bool {
        self.known
            .get(peer)
            .is_some_and(|known| known.refused_until > now)
    }

    /// Schedules opening a stream to a connected peer, with backoff.
    pub(super) fn open_stream(&mut self, peer: PeerId, lasted: Option<Duration>, now: Moment) {
        let Some(known) = self
            .known
            .get_mut(&peer)
            .filter(|known| known.connections > 0)
        else {
            return;
        };
        if known.opening {
            return;
        }
        if lasted.is_some_and(|lasted| lasted >= STABLE_CONNECTION) {
            known.reopen = None;
        }
        let delay = known.reopen.as_mut().map(Backoff::next_delay);
        known.reopen.get_or_insert(REOPEN);
        known.open_at = Some(known.refused_until.max(now + delay.unwrap_or_default()));
    }

    /// Peers to open a stream to now.
    pub(super) fn due_streams(&mut self, now: Moment) -> Vec<PeerId> {
        let mut due = Vec::new();
        for (peer, known) in &mut self.known {
            if known.open_at.is_some_and(|at| at <= now) {
                known.open_at = None;
                known.opening = true;
                due.push(*peer);
            }
        }
        due
    }

    pub(super) fn wake(&self) -> Option<Moment> {
        let idle = |target: &&Target| target.dialing.is_none() && !target.is_connected(&self.known);
        let idle = self.targets.iter().filter(idle);
        idle.map(Target::next_dial)
            .chain(self.known.values().filter_map(|known| known.open_at))
            .min()
    }

    /// Whether this node was configured to connect to the peer.
    pub(super) fn is_configured(&self, peer: &PeerId) -> bool {
        self.targets
            .iter()
            .any(|target| target.is_seed() && target.peer == Some(*peer))
    }

    pub(super) fn get_mut(&mut self, peer: &PeerId) -> Option<&mut PeerRecord> {
        self.known.get_mut(peer)
    }

    pub(super) fn is_connected(&self, peer: &PeerId) -> bool {
        self.known
            .get(peer)
            .is_some_and(|known| known.connections > 0)
    }

    /// Records a peer's identify response.
    pub(super) fn identified(
        &mut self,
        peer: &PeerId,
        agent: String,
        protocol: String,
        addresses: Vec<Multiaddr>,
    ) {
        if let Some(known) = self.known.get_mut(peer) {
            known.agent = agent;
            known.protocol = protocol;
            // Drop the outdated addresses, but not the dialled one.
            known.addresses.truncate(known.outgoing.into());
            for address in addresses {
                known.learn(address);
            }
        }
    }

    pub(super) fn ping(&mut self, peer: &PeerId, time: Duration) {
        if let Some(known) = self.known.get_mut(peer) {
            known.round_trip = Some(time);
        }
    }

    /// Drains the dial results for waiting callers.
    pub(super) fn take_dial_results(&mut self) -> Vec<DialResult> {
        std::mem::take(&mut self.dial_results)
    }

    pub(super) fn connected_peers(&self) -> impl Iterator<Item = (&PeerId, &PeerRecord)> {
        self.known.iter().filter(|(_, known)| known.connections > 0)
    }
}

impl PeerRecord {
    pub(super) fn learn(&mut self, address: Multiaddr) {
        if self.addresses.len() < MAX_PEER_ADDRESSES && !self.addresses.contains(&address) {
            self.addresses.push(address);
        }
    }
}

/// Adds up to 25% jitter, so that disconnected nodes do not dial simultaneously.
fn jittered(wait: Duration, jitter: u64) -> Duration {
    wait + wait * u32::try_from(jitter % 256).unwrap_or(0) / 1_024
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u16) -> Multiaddr {
        format!("/ip4/127.0.0.1/tcp/{n}").parse().unwrap()
    }

    fn id(n: usize) -> ConnectionId {
        ConnectionId::new_unchecked(n)
    }

    fn first_connection(peer: PeerId, connection: ConnectionId, outgoing: bool) -> NewConnection {
        NewConnection {
            peer,
            connection,
            address: address(1),
            outgoing,
            count: 1,
        }
    }

    #[test]
    fn addresses_of_a_peer_are_kept_up_to_a_limit() {
        let mut known = PeerRecord::default();
        (0..u16::try_from(2 * MAX_PEER_ADDRESSES).unwrap()).for_each(|n| known.learn(address(n)));
        assert_eq!(known.addresses.len(), MAX_PEER_ADDRESSES);
        assert_eq!(
            known.addresses.first(),
            Some(&address(0)),
            "what was there first stays"
        );
    }

    #[test]
    fn a_lost_bootstrap_peer_is_dialled_for_ever_with_a_bounded_wait() {
        let mut book = PeerBook::default();
        assert!(book.add(address(1), DialReason::Configured, Moment::ZERO, None));
        let mut now = Moment::ZERO;
        let mut waits = Vec::new();
        for n in 0..20 {
            let due = book.due(now);
            assert_eq!(due.len(), 1, "{n}");
            book.dialled(0, Ok(id(n)), now, 0);
            assert_eq!(book.wake(), None);
            book.dial_failed(id(n), false, "refused".into(), now, 255);
            let next = book.wake().unwrap();
            waits.push(next.saturating_sub(now));
            assert!(book.due(now).is_empty());
            now = next;
        }
        assert!(waits.iter().all(|wait| *wait <= MAX_REDIAL * 5 / 4));
        assert!(waits[19] >= MAX_REDIAL);
        // Connected, then lost after a while: the first wait again.
        let peer = PeerId::random();
        book.due(now);
        book.dialled(0, Ok(id(99)), now, 0);
        book.connected(first_connection(peer, id(99), true), now);
        assert_eq!((book.due(now).len(), book.wake()), (0, None));
        now += Duration::from_secs(25);
        book.disconnected(peer, 0, now, 0);
        assert_eq!(book.wake(), Some(now + MIN_REDIAL));
    }

    #[test]
    fn seed_that_led_to_this_node_is_retried() {
        let mut book = PeerBook::default();
        book.add(address(1), DialReason::Configured, Moment::ZERO, None);
        book.due(Moment::ZERO);
        book.dialled(0, Ok(id(1)), Moment::ZERO, 0);
        book.dial_failed(id(1), true, "it is me".into(), Moment::ZERO, 0);
        assert_eq!(book.wake(), Some(MIN_REDIAL));
        assert_eq!(book.due(MIN_REDIAL).len(), 1);
        assert!(
            book.failures()
                .any(|failure| failure.ourself && failure.seed)
        );
    }

    #[test]
    fn mdns_addresses_are_bounded_and_dialled_while_advertised() {
        let mut book = PeerBook::default();
        assert!(book.add(address(1), DialReason::Configured, Moment::ZERO, None));
        let peers: Vec<PeerId> = (0..MAX_FOUND_ADDRESSES).map(|_| PeerId::random()).collect();
        assert!(
            peers
                .iter()
                .all(|peer| book.found(*peer, address(2), Moment::ZERO))
        );
        assert!(
            book.found(peers[0], address(2), Moment::ZERO),
            "known already"
        );
        assert!(!book.found(PeerId::random(), address(2), Moment::ZERO));
        assert_eq!(book.due(Moment::ZERO).len(), 1 + MAX_FOUND_ADDRESSES);
        let all: Vec<(PeerId, Multiaddr)> = peers.iter().map(|peer| (*peer, address(2))).collect();
        book.lost(&all);
        assert_eq!(book.due(Moment::ZERO).len(), 1, "the configured one stays");
        assert!(
            book.found(PeerId::random(), address(2), Moment::ZERO),
            "there is room again"
        );
    }

    #[test]
    fn dns_records_are_dialled_until_they_disappear() {
        let mut book = PeerBook::default();
        book.add(address(1), DialReason::Configured, Moment::ZERO, None);
        book.set_records(&[address(1), address(2), address(3)], Moment::ZERO);
        assert_eq!(book.due(Moment::ZERO).len(), 3);
        book.set_records(&[address(3)], Moment::ZERO);
        assert_eq!(
            book.due(Moment::ZERO),
            [(0, None, address(1)), (1, None, address(3))]
        );
    }

    #[test]
    fn a_configured_address_stays_when_a_caller_dials_it_in_vain() {
        let mut book = PeerBook::default();
        for (reason, waiting) in [
            (DialReason::Configured, None),
            (DialReason::Asked, Some(Ticket(1))),
        ] {
            assert!(book.add(address(1), reason, Moment::ZERO, waiting));
        }
        assert_eq!(book.due(Moment::ZERO).len(), 1);
        book.dialled(0, Ok(id(1)), Moment::ZERO, 0);
        book.dial_failed(id(1), false, "refused".into(), Moment::ZERO, 0);
        assert_eq!(
            book.take_dial_results(),
            [DialResult {
                ticket: Ticket(1),
                outcome: Err("refused".to_owned())
            }]
        );
        assert_eq!(
            (book.wake(), book.due(MIN_REDIAL).len()),
            (Some(MIN_REDIAL), 1)
        );
    }

    #[test]
    fn old_penalties_expire() {
        let mut book = PeerBook::default();
        let peer = PeerId::random();
        book.connected(first_connection(peer, id(1), false), Moment::ZERO);
        let mut now = Moment::ZERO;
        for _ in 0..10 {
            book.penalize(peer, false, now);
            now += MAX_PENALTY;
        }
        assert!(
            book.is_refused(&peer, now.saturating_sub(Duration::from_secs(1))),
            "refused for as long as possible"
        );
        book.penalize(peer, false, now + MAX_PENALTY);
        assert!(!book.is_refused(&peer, now + MAX_PENALTY + MIN_PENALTY));
    }

    #[test]
    fn penalties_grow_and_their_records_are_bounded() {
        let mut book = PeerBook::default();
        let peer = PeerId::random();
        book.connected(first_connection(peer, id(1), false), Moment::ZERO);
        book.penalize(peer, true, Moment::ZERO);
        assert!(
            book.is_refused(&peer, MIN_PENALTY.saturating_sub(Duration::from_millis(1)))
                && !book.is_refused(&peer, MIN_PENALTY)
        );
        book.disconnected(peer, 0, Moment::ZERO, 0);
        book.connected(first_connection(peer, id(2), false), Moment::ZERO);
        book.penalize(peer, true, Moment::ZERO);
        assert!(book.is_refused(&peer, MIN_PENALTY) && !book.is_refused(&peer, MIN_PENALTY * 2));
        for n in 0..MAX_REMEMBERED_PEERS + 10 {
            let peer = PeerId::random();
            book.connected(first_connection(peer, id(n), false), Moment::ZERO);
            book.penalize(peer, true, Moment::ZERO);
            book.disconnected(peer, 0, Moment::ZERO, 0);
        }
        assert_eq!(
            book.known
                .values()
                .filter(|known| known.connections == 0)
                .count(),
            MAX_REMEMBERED_PEERS
        );
    }
}
