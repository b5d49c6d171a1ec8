//! Connects to a known peer at one address, through its relay if it has one.

use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::internal::{RelayAddress, RelayState, RelayStatus, first_hop, is_public, relay_of};
use kvdb_proto::replication::limits::HANDSHAKE_TIMEOUT;
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};
use tokio::time::{sleep, timeout};

use super::handle::Command;
use super::{DialError, NetHandle};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a starting node waits for its router and its relay.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

impl NetHandle {
    /// Connects to `peer` at `address`. Returns the id of the node found there, which may differ from `peer`.
    pub(crate) async fn reach(
        &self,
        peer: PeerId,
        address: &Multiaddr,
    ) -> Result<PeerId, DialError> {
        let mut address = address.clone();
        if let Some(relay) = relay_of(&address).filter(|_| !self.gate.is_connected(&peer)) {
            // Connect to the relay first. libp2p would dial it implicitly, but then fails all but one of several concurrent circuits.
            if let Some(relay) = RelayAddress::of(&address) {
                address = relay.circuit();
                self.visit(relay).await?;
            } else if !self.gate.is_connected(&relay) {
                self.probe(first_hop(&address)).await?;
            }
            address.push(Protocol::P2p(peer));
        }
        if self.gate.is_connected(&peer) {
            return Ok(peer);
        }
        self.probe(address).await
    }

    async fn visit(&self, relay: RelayAddress) -> Result<(), DialError> {
        self.request(|reply| Command::Visit(relay.clone(), reply))
            .await
            .ok_or(DialError::Closed)?;
        let ready = async {
            loop {
                let status = self
                    .relays()
                    .into_iter()
                    .find(|it| it.address.id == relay.id);
                match status.map(|it| it.state) {
                    Some(RelayState::Connecting) => sleep(POLL_INTERVAL).await,
                    Some(RelayState::Ready) => return Ok(()),
                    Some(RelayState::Failed(cause)) => return Err(cause.to_string()),
                    None => {
                        return Err(
                            "p2p.relay is off, or this node uses too many relays".to_owned()
                        );
                    }
                }
            }
        };
        let outcome = timeout(HANDSHAKE_TIMEOUT, ready).await;
        let outcome = outcome.unwrap_or_else(|_| Err("the relay does not respond".to_owned()));
        outcome.map_err(|cause| DialError::Failed {
            address: relay.circuit(),
            cause,
        })
    }

    /// Dials the missing peers of a database soon, because a caller waits for them.
    pub(crate) fn demand(&self, database: DatabaseId) {
        // Members wait for blocks often, and the driver would ignore their demand.
        if self.gate.policy().rules.peers.is_empty() {
            // A full queue must not delay the caller beyond its timeout. The backoff then applies as before.
            drop(self.commands.try_send(Command::Demand(database)));
        }
    }

    pub(crate) async fn latest_address(&self, peer: PeerId) -> Option<Multiaddr> {
        self.request(|reply| Command::LatestAddress(peer, reply))
            .await?
    }

    pub(crate) fn upnp_problem(&self) -> Option<String> {
        let shared = self.shared.lock();
        let has_relay = shared.relays.iter().any(|it| it.state == RelayState::Ready);
        let misses_peers = shared.peers.is_empty() && !shared.dial_failures.is_empty();
        shared.upnp.problem(misses_peers && !has_relay)
    }

    pub(crate) fn relays(&self) -> Vec<RelayStatus> {
        self.shared.lock().relays.clone()
    }

    /// The remote address or the circuit of a peer's connection.
    pub(crate) fn path_to(&self, peer: &PeerId) -> Option<Multiaddr> {
        self.shared.lock().paths.get(peer).cloned()
    }

    /// Waits briefly for this node's own relay and for UPnP.
    pub(crate) async fn settled(&self, upnp: bool) {
        let is_pending =
            |relay: &RelayStatus| relay.is_own && relay.state == RelayState::Connecting;
        let is_mapped = |address: &Multiaddr| {
            is_public(address) && !matches!(address.iter().next(), Some(Protocol::Ip6(_)))
        };
        let settled = async {
            while self.relays().iter().any(is_pending)
                || (upnp && !self.shared.lock().announced.iter().any(is_mapped))
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        // A timeout is not an error here: the relay and UPnP report their own failures.
        let _ = timeout(SETTLE_TIMEOUT, settled).await;
    }
}
