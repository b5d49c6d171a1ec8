//! The relays of a group, and the addresses that a subscriber gives to it.

use kvdb_proto::PeerId;
use kvdb_proto::internal::{RelayAddress, interleave, relay_of};
use multiaddr::Multiaddr;

use super::roster::{Right, Roster};
use kvdb_proto::internal::admission::{MAX_ADDRESS_BYTES, MAX_ADDRESSES};

/// Most addresses of dedicated relays that one group can have.
const MAX_GROUP_RELAYS: usize = 4;
/// Most addresses that the roster keeps of a node that has left. Far more nodes can have left than can subscribe at once.
const MAX_LAST_ADDRESSES: usize = 3;

/// The addresses that a node leaves behind, so that it can be found if it returns. They omit the secrets of its relays, so that the group
/// stops using those.
pub(crate) fn last_addresses(roster: &Roster, me: &PeerId) -> Vec<Multiaddr> {
    let without_secret = |address: &Multiaddr| match RelayAddress::of(address) {
        Some(relay) => relay.circuit(),
        None => address.clone(),
    };
    let published = roster.presence(me).into_iter().flat_map(|it| &it.addresses);
    published
        .take(MAX_LAST_ADDRESSES)
        .map(without_secret)
        .collect()
}

/// The dedicated relays in the addresses of the group's nodes. The relays of writers come first.
pub(crate) fn relays(roster: &Roster) -> Vec<RelayAddress> {
    let mut nodes: Vec<_> = roster.rights().into_iter().collect();
    nodes.retain(|(_, right)| *right != Right::Removed);
    nodes.sort_by_key(|(_, right)| *right != Right::Write);
    let nodes: Vec<_> = nodes.into_iter().map(|(peer, _)| peer).collect();
    published_relays(roster, &nodes)
}

/// The dedicated relays that a founder takes from its old group. Removed nodes count too, since a thief may have removed all others.
pub(crate) fn inherited_relays(roster: &Roster, me: &PeerId) -> Vec<Multiaddr> {
    let mut nodes: Vec<_> = roster.rights().into_keys().collect();
    nodes.sort_by_key(|peer| peer != me);
    let relays = published_relays(roster, &nodes);
    relays.iter().map(RelayAddress::with_secret).collect()
}

/// The first distinct relays in the addresses of these nodes.
pub(crate) fn published_relays(roster: &Roster, nodes: &[PeerId]) -> Vec<RelayAddress> {
    let presences = nodes.iter().filter_map(|it| roster.presence(it));
    let mut relays = Vec::new();
    for relay in presences
        .flat_map(|it| &it.addresses)
        .filter_map(RelayAddress::of)
    {
        if relays.len() < MAX_GROUP_RELAYS && !relays.contains(&relay) {
            relays.push(relay);
        }
    }
    relays
}

/// A node's most useful addresses, without those through a relay that it knows only from another group.
///
/// Of the dedicated relays that the node has learned from the roster, the result includes only the node's best. A failing relay therefore
/// stays in the roster until another replaces it.
pub(crate) fn dialable(
    addresses: &[Multiaddr],
    roster: &Roster,
    is_listed: impl Fn(&PeerId) -> bool,
) -> Vec<Multiaddr> {
    let rights = roster.rights();
    let relays = relays(roster);
    let mut has_relay = false;
    let shared = addresses.iter().filter_map(|address| {
        let is_own = RelayAddress::of(address).is_some();
        has_relay |= is_own;
        if is_own
            || relay_of(address)
                .is_none_or(|relay| rights.contains_key(&relay) || is_listed(&relay))
        {
            return Some(address.clone());
        }
        relays
            .iter()
            .find(|it| it.circuit() == *address)
            .filter(|_| !std::mem::replace(&mut has_relay, true))
            .map(RelayAddress::with_secret)
    });
    let mut shared: Vec<_> = shared.filter(|it| it.len() <= MAX_ADDRESS_BYTES).collect();
    interleave(&mut shared);
    shared.truncate(MAX_ADDRESSES);
    shared
}
