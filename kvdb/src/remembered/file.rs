//! The file `peers`: one address per line.

use std::collections::BTreeMap;

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

use crate::limits::{MAX_REMEMBERED_ADDRESSES, MAX_REMEMBERED_DIALS};

pub(super) const HEAD: &str = "kvdb-peers 1";

/// Where peers were reached, the latest first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Remembered(pub(super) Vec<(PeerId, Vec<Multiaddr>)>);

impl Remembered {
    /// One address a line.
    pub(super) fn encode(&self) -> String {
        let lines = self.0.iter().flat_map(|(peer, addresses)| {
            addresses
                .iter()
                .map(move |address| format!("{address}/p2p/{peer}\n"))
        });
        std::iter::once(format!("{HEAD}\n")).chain(lines).collect()
    }

    /// What can be read of a file; lines that cannot are left out.
    pub(super) fn decode(text: &str) -> Self {
        let mut lines = text.lines();
        if lines.next() != Some(HEAD) {
            return Self::default();
        }
        let mut order = Vec::new();
        let mut peers: BTreeMap<PeerId, Vec<Multiaddr>> = BTreeMap::new();
        for address in lines.filter_map(|line| line.parse::<Multiaddr>().ok()) {
            let Some(Protocol::P2p(peer)) = address.iter().last() else {
                continue;
            };
            if !peers.contains_key(&peer) && order.len() == MAX_REMEMBERED_DIALS {
                continue;
            }
            let known = peers.entry(peer).or_insert_with(|| {
                order.push(peer);
                Vec::new()
            });
            if known.len() < MAX_REMEMBERED_ADDRESSES {
                known.push(without_peer(&address));
            }
        }
        Self(
            order
                .into_iter()
                .filter_map(|peer| Some((peer, peers.remove(&peer)?)))
                .collect(),
        )
    }
}

pub(super) fn without_peer(address: &Multiaddr) -> Multiaddr {
    address
        .iter()
        .filter(|part| !matches!(part, Protocol::P2p(_)))
        .collect()
}

/// Any text is read as far as it makes sense, and says the same when it is written again; tells whether there is a peer in it.
#[cfg(any(test, fuzzing))]
pub(super) fn read_any(text: &str) -> bool {
    let peers = Remembered::decode(text);
    assert_eq!(Remembered::decode(&peers.encode()), peers);
    !peers.0.is_empty()
}
