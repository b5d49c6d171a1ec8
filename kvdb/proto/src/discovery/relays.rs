//! The dedicated relays that a node uses: its own, those of its groups, and those of the tickets that it is redeeming.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::str::FromStr;

use libp2p_identity::PeerId;
use multiaddr::{Multiaddr, Protocol};
use multihash::Multihash;

use super::Timer;
use super::address::{circuit, is_dialable, is_relayed};
use super::failure::{DialCause, LOOKUP_FAILED};
use super::reach::first_hop;
use crate::moment::Moment;

/// Maximum dedicated relays that a node stays connected to.
const MAX_DEDICATED_RELAYS: usize = 16;
/// How long a ticket's relay stays in use, unless a group's roster names it by then.
const VISIT: Moment = Moment::from_secs(120);

/// The secret that a node must present to use a dedicated relay.
pub type RelaySecret = [u8; 16];

/// The address that `kvdb relay` prints: `…/p2p/ID/p2p-circuit/certhash/SECRET`. libp2p ignores what follows `p2p-circuit`, so
/// earlier releases take it for an ordinary circuit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RelayAddress {
    /// The relay's peer id.
    pub id: PeerId,
    /// Its host and port.
    pub location: Multiaddr,
    /// Its secret.
    pub secret: RelaySecret,
}

impl RelayAddress {
    /// Parses a relay address; `None` for any other kind of address.
    pub fn of(address: &Multiaddr) -> Option<Self> {
        let location = first_hop(address);
        let rest: Vec<_> = address.iter().skip(location.iter().count()).collect();
        let [
            Protocol::P2p(id),
            Protocol::P2pCircuit,
            Protocol::Certhash(secret),
        ] = rest[..]
        else {
            return None;
        };
        let secret = secret.digest().try_into().ok()?;
        is_dialable(address).then_some(Self {
            id,
            location,
            secret,
        })
    }

    /// The circuit address, without the secret.
    pub fn circuit(&self) -> Multiaddr {
        circuit(self.id, &self.location)
    }

    /// The inverse of [`Self::of`].
    pub fn with_secret(&self) -> Multiaddr {
        let secret = Multihash::wrap(0, &self.secret).unwrap_or_default();
        self.circuit().with(Protocol::Certhash(secret))
    }
}

impl FromStr for RelayAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let address = text.trim().parse().ok().as_ref().and_then(Self::of);
        address.ok_or("not a relay's address; give the whole line that `kvdb relay` prints")
    }
}

impl fmt::Debug for RelayAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.circuit().fmt(f)
    }
}

/// The relay of a circuit address.
pub fn relay_of(address: &Multiaddr) -> Option<PeerId> {
    address.iter().find_map(|part| match part {
        Protocol::P2p(relay) if is_relayed(address) => Some(relay),
        _ => None,
    })
}

/// Whether a relay can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RelayState {
    /// No attempt has ended yet.
    Connecting,
    /// The relay holds this node's reservation.
    Ready,
    /// Why the last attempt failed.
    Failed(DialCause),
}

/// One of a node's dedicated relays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayStatus {
    /// The address.
    pub address: RelayAddress,
    /// The relay is configured in this node's options.
    pub is_own: bool,
    /// The relay belongs to a group, and has been unreachable for a week.
    pub is_retired: bool,
    /// The state.
    pub state: RelayState,
}

impl RelayStatus {
    /// The circuit address that this node publishes for the relay. It includes the secret only for the node's own relay, since any group
    /// may learn the address. It stays published during an outage, because a group forgets a relay that none of its nodes names.
    pub fn dialable(&self) -> Option<Multiaddr> {
        match self.state {
            RelayState::Failed(DialCause::RelayRefused) => None,
            _ if self.is_own => Some(self.address.with_secret()),
            _ => (!self.is_retired).then(|| self.address.circuit()),
        }
    }

    /// The cause and the remedy, if the relay fails.
    pub fn problem(&self) -> Option<String> {
        let (RelayState::Failed(cause), false) = (&self.state, self.is_retired) else {
            return None;
        };
        // Drop the advice that follows a dial error's cause, which is meant for seeds.
        let cause = cause.to_string();
        let cause = cause
            .split_once("; ")
            .map_or(cause.as_str(), |(cause, _)| cause);
        let location = &self.address.location;
        if cause.starts_with(LOOKUP_FAILED) {
            return Some(format!(
                "cannot use the relay at {location}: {cause}; check this host's network and name server"
            ));
        }
        let ticket = if self.is_own {
            ""
        } else {
            ", or subscribe with a new ticket"
        };
        Some(format!(
            "cannot use the relay at {location}: {cause}; check that `kvdb relay` runs there and that its port is open. \
             If it prints another address now, give that whole line to --relay{ticket}"
        ))
    }
}

#[derive(Debug)]
struct Visit {
    relay: RelayAddress,
    until: Moment,
}

#[derive(Debug, Default)]
pub(super) struct Relays {
    visits: VecDeque<Visit>,
    /// The addresses of each relay in use, best first. One that has moved has several.
    pub(super) used: BTreeMap<PeerId, Vec<RelayAddress>>,
}

impl Relays {
    pub(super) fn visit(&mut self, relay: RelayAddress, now: Moment) {
        self.visits.retain(|it| it.relay != relay);
        self.visits.push_front(Visit {
            relay,
            until: now + VISIT,
        });
        self.visits.truncate(MAX_DEDICATED_RELAYS);
    }

    /// The relays to use now: first the `lasting` ones, from the options and the groups, then those of tickets that are being redeemed.
    pub(super) fn choose(
        &mut self,
        lasting: impl Iterator<Item = RelayAddress>,
        timer: &mut Timer,
    ) -> BTreeMap<PeerId, Vec<RelayAddress>> {
        self.visits.retain(|it| !timer.is_due(it.until));
        let mut chosen = BTreeMap::<_, Vec<_>>::new();
        for relay in lasting.chain(self.visits.iter().map(|it| it.relay.clone())) {
            if chosen.len() < MAX_DEDICATED_RELAYS || chosen.contains_key(&relay.id) {
                let known = chosen.entry(relay.id).or_default();
                if !known.contains(&relay) {
                    known.push(relay);
                }
            }
        }
        chosen
    }
}
