//! Connects to a known node that has several addresses.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kvdb_proto::internal::first_hop;
use libp2p::{Multiaddr, PeerId};
use tokio::time::{sleep, timeout};

use super::node::Node;

/// The head start of each address over the next.
const DIAL_STAGGER: Duration = Duration::from_millis(250);

impl Node {
    /// Connects to a node at the first of its addresses that works, unless it is connected. Concurrent calls share their dials.
    /// It also tries the address that mDNS gives for the node.
    ///
    /// # Errors
    /// The causes of the failed dials.
    #[doc(hidden, alias = "internal")]
    pub async fn connect_any(&self, peer: PeerId, addresses: &[Multiaddr]) -> Result<(), String> {
        let dial = |rank: u32, address: Multiaddr| async move {
            sleep(DIAL_STAGGER * rank).await;
            let outcome = self.reach(peer, &address).await;
            (address, outcome)
        };
        let mut dials: FuturesUnordered<_> = (0..)
            .zip(addresses)
            .map(|(rank, address)| dial(rank, address.clone()))
            .collect();
        let mut causes = Vec::new();
        let mut found = None;
        loop {
            if found.is_none() {
                found = self
                    .latest_address(peer)
                    .await
                    .filter(|it| !addresses.contains(it));
                dials.extend(found.clone().map(|it| dial(0, it)));
            }
            let Ok(next) = timeout(DIAL_STAGGER, dials.next()).await else {
                continue;
            };
            let Some((address, outcome)) = next else {
                break;
            };
            match outcome {
                Ok(reached) if reached == peer => return Ok(()),
                Ok(_) => causes.push(format!("{} leads to another node", first_hop(&address))),
                Err(error) => causes.push(error.to_string()),
            }
        }
        Err(causes.join("; "))
    }
}
