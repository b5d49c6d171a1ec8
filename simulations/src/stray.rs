//! Useless addresses, such as private ones that have spread: a node's own, one where the wrong peer
//! responds, and one where nothing listens.

use kvdb_proto::ConnectionId;
use kvdb_proto::replication::machine::Input;
use kvdb_proto::{Multiaddr, PeerId};

use crate::net::DIAL_TIMEOUT;
use crate::node::Node;
use crate::observe::{NodeId, Observation};
use crate::time::Time;
use crate::world::{Event, World};

/// The outcome of dialling a useless address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stray {
    /// To the node itself.
    Itself,
    /// To another peer than the one that the address names.
    AnotherPeer,
    /// To nobody.
    Nobody,
}

/// The address without its peer id.
fn place(address: &Multiaddr) -> String {
    address
        .to_string()
        .split("/p2p/")
        .next()
        .unwrap_or_default()
        .to_owned()
}

fn named(place: &str, peer: &PeerId) -> Option<Multiaddr> {
    format!("{place}/p2p/{peer}").parse().ok()
}

/// Gives each node one address of each kind.
pub(crate) fn add(nodes: &mut [Node]) {
    let known: Vec<(PeerId, String)> = nodes
        .iter()
        .map(|node| (node.peer, place(&node.address)))
        .collect();
    let count = known.len();
    for (at, node) in nodes.iter_mut().enumerate() {
        let (Some((_, mine)), Some((next, _)), Some((after, there))) = (
            known.get(at),
            known.get((at + 1) % count.max(1)),
            known.get((at + 2) % count.max(1)),
        ) else {
            continue;
        };
        // Its own address without a peer id, as a peer would report it.
        let own = mine.parse().ok();
        let shared = if next == after {
            None
        } else {
            named(there, next)
        };
        let dead = named("/ip4/172.17.0.2/tcp/4001", next);
        node.bootstrap
            .extend([own, shared, dead].into_iter().flatten());
    }
}

impl World {
    /// Fails the dial of a useless address after a delay; `None` for any other address.
    pub(crate) fn dial_stray(&mut self, from: NodeId, address: &Multiaddr) -> Option<ConnectionId> {
        if self.nodes.iter().any(|node| node.address == *address) {
            return None;
        }
        let to = self
            .nodes
            .iter()
            .find(|node| place(&node.address) == place(address))
            .map(|node| node.id);
        let answers = |id: NodeId| {
            self.nodes
                .get(id)
                .is_some_and(|node| node.process().is_some())
        };
        let (stray, mark, takes, cause) = match to {
            Some(to) if to == from => (
                Stray::Itself,
                "dials_to_itself",
                Time::ms(1),
                "this node answered",
            ),
            Some(to) if answers(to) => (
                Stray::AnotherPeer,
                "dials_to_another_peer",
                Time::ms(5),
                "another peer answered",
            ),
            _ => (Stray::Nobody, "dials_to_nobody", DIAL_TIMEOUT, "timed out"),
        };
        self.count(mark);
        self.observe(&Observation::StrayDial {
            node: from,
            address,
            stray,
        });
        let connection =
            ConnectionId::new_unchecked(usize::try_from(self.net.next_id()).unwrap_or(usize::MAX));
        let input = Input::DialFailed {
            connection,
            ourself: stray == Stray::Itself,
            cause: cause.to_owned(),
        };
        let incarnation = self.incarnation(from);
        self.after(takes, Event::Input(from, incarnation, Box::new(input)));
        Some(connection)
    }
}
