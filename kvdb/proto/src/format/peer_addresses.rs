//! The file `peers`: one address per line.

use std::collections::BTreeMap;

use libp2p_identity::PeerId;
use multiaddr::{Multiaddr, Protocol};

use crate::discovery::address::{is_relayed, without_peer};
use crate::limits::{MAX_REMEMBERED_ADDRESSES, MAX_REMEMBERED_DIALS};
use crate::peer_status::PeerStatus;

pub const HEAD: &str = "kvdb-peers 1";

/// The addresses at which peers were reached, most recent peer first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerAddresses(pub Vec<(PeerId, Vec<Multiaddr>)>);

impl PeerAddresses {
    /// Records the connected peers, and evicts the oldest entries beyond the limit.
    pub fn learn(&mut self, peers: &[PeerStatus]) {
        let good = peers
            .iter()
            .filter(|status| status.misbehaviour == 0 && !status.addresses.is_empty());
        let now: Vec<(PeerId, Vec<Multiaddr>)> = good
            .map(|status| {
                // Skip relayed addresses: the relay is saved as a separate peer, and supplies the current circuits.
                let mut plain = Vec::new();
                for address in status.addresses.iter().map(without_peer) {
                    if !is_relayed(&address) && !plain.contains(&address) {
                        plain.push(address);
                    }
                }
                plain.truncate(MAX_REMEMBERED_ADDRESSES);
                (status.peer, plain)
            })
            .collect();
        self.0
            .retain(|(peer, _)| !now.iter().any(|(other, _)| other == peer));
        // Reserve entries for disconnected peers, which are needed to heal a partition.
        let gone = self.0.len().min(MAX_REMEMBERED_DIALS / 4);
        self.0
            .splice(0..0, now.into_iter().take(MAX_REMEMBERED_DIALS - gone));
        self.0.truncate(MAX_REMEMBERED_DIALS);
    }

    /// Encodes one address per line.
    pub fn encode(&self) -> String {
        let lines = self.0.iter().flat_map(|(peer, addresses)| {
            addresses
                .iter()
                .map(move |address| format!("{address}/p2p/{peer}\n"))
        });
        std::iter::once(format!("{HEAD}\n")).chain(lines).collect()
    }

    /// Decodes a file, skipping invalid lines.
    pub fn decode(text: &str) -> Self {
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

/// Fuzzing entry point: asserts that whatever decodes survives a round trip. Returns whether the text contains a peer.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(text: &str) -> bool {
    let peers = PeerAddresses::decode(text);
    assert_eq!(PeerAddresses::decode(&peers.encode()), peers);
    !peers.0.is_empty()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn status(peer: PeerId, addresses: &[&str]) -> PeerStatus {
        PeerStatus {
            peer,
            addresses: addresses
                .iter()
                .map(|address| address.parse().unwrap())
                .collect(),
            connected_for: Duration::ZERO,
            outgoing: true,
            agent: String::new(),
            protocol: String::new(),
            syncing: true,
            databases: Vec::new(),
            round_trip: None,
            misbehaviour: 0,
        }
    }

    #[test]
    fn however_many_are_connected_some_that_are_gone_are_remembered() {
        let mut remembered = PeerAddresses::default();
        let of = |count: usize| {
            (0..count)
                .map(|_| status(PeerId::random(), &["/ip4/192.0.2.1/tcp/1"]))
                .collect::<Vec<_>>()
        };
        let gone = of(MAX_REMEMBERED_DIALS);
        let there = of(2 * MAX_REMEMBERED_DIALS);
        remembered.learn(&gone);
        for _ in 0..3 {
            remembered.learn(&there);
        }
        let kept = remembered
            .0
            .iter()
            .filter(|(peer, _)| gone.iter().any(|status| status.peer == *peer))
            .count();
        assert_eq!(
            (kept, remembered.0.len()),
            (MAX_REMEMBERED_DIALS / 4, MAX_REMEMBERED_DIALS)
        );
    }

    #[test]
    fn the_latest_peers_are_remembered_up_to_a_limit() {
        let mut remembered = PeerAddresses::default();
        let peers: Vec<PeerId> = (0..=MAX_REMEMBERED_DIALS)
            .map(|_| PeerId::random())
            .collect();
        for peer in &peers {
            remembered.learn(&[status(*peer, &["/ip4/192.0.2.1/tcp/7071"])]);
        }
        assert_eq!(remembered.0.len(), MAX_REMEMBERED_DIALS);
        assert_eq!(remembered.0.first().unwrap().0, *peers.last().unwrap());
        assert!(
            !remembered.0.iter().any(|(peer, _)| *peer == peers[0]),
            "the oldest is forgotten"
        );
        remembered.learn(&[
            status(peers[1], &["/ip4/192.0.2.2/tcp/1"]),
            PeerStatus {
                misbehaviour: 1,
                ..status(peers[0], &["/ip4/192.0.2.9/tcp/1"])
            },
        ]);
        assert_eq!(
            remembered.0.first().unwrap(),
            &(peers[1], vec!["/ip4/192.0.2.2/tcp/1".parse().unwrap()])
        );
        assert_eq!(PeerAddresses::decode(&remembered.encode()), remembered);
    }

    #[test]
    fn a_damaged_file_is_read_as_far_as_it_makes_sense() {
        let peer = PeerId::random();
        let many = (0..100)
            .map(|n| format!("/ip4/192.0.2.1/tcp/{n}/p2p/{peer}"))
            .collect::<Vec<_>>()
            .join("\n");
        let text = format!("{HEAD}\nnonsense\n/ip4/192.0.2.1/tcp/7\n\u{fffd}\n{many}\n/ip4/192.0");
        let read = PeerAddresses::decode(&text);
        assert_eq!(
            (read.0.len(), read.0[0].0, read.0[0].1.len()),
            (1, peer, MAX_REMEMBERED_ADDRESSES)
        );
        let crowd: Vec<String> = (0..1_000)
            .map(|_| format!("/ip4/192.0.2.1/tcp/1/p2p/{}", PeerId::random()))
            .collect();
        assert_eq!(
            PeerAddresses::decode(&format!("{HEAD}\n{}", crowd.join("\n")))
                .0
                .len(),
            MAX_REMEMBERED_DIALS
        );
        for other in ["", "kvdb-peers 2\n", "\0\0\0"] {
            assert_eq!(
                PeerAddresses::decode(&format!("{other}{many}")),
                PeerAddresses::default()
            );
        }
    }

    #[test]
    fn files_from_fuzzing_are_read_as_far_as_they_make_sense() {
        assert!(crate::corpus::texts(read_any) > 0, "no peer");
    }
}
