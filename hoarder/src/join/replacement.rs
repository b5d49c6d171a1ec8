//! Removes the member whose place a wiped node has taken.
//!
//! The node joins with a new identity, while its old one still counts toward majorities and read quorums. After two such
//! replacements, a fleet of three would have no quorum.

use std::io;
use std::time::Duration;

use hoarder_proto::join::Roster;
use kvdb::{Multiaddr, Node, PeerId};
use kvdb_proto::discovery::address::{ip, is_relayed, without_peer};

use crate::{Controller, Fleet, FleetError, MemberState};

/// A local record. It is [`PENDING`] until the replaced members are identified, then lists their ids, and is empty once they are gone.
const RECORD: &str = "fleet-predecessors";
const PENDING: &str = "pending";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a refusal to forget a predecessor, which can last until an operator acts.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The work that remains after a node has joined by the fleet's secret.
#[derive(Debug)]
pub struct Replacement {
    node: Node,
    roster: Roster,
    state: String,
}

pub(super) async fn begin(node: &Node) -> io::Result<()> {
    save(node, PENDING.to_owned()).await
}

async fn save(node: &Node, state: String) -> io::Result<()> {
    let node = node.clone();
    let write = move || node.put_local_record(RECORD, state.as_bytes(), &[]);
    kvdb::task::spawn_blocking(write)
        .await?
        .map_err(io::Error::other)
}

impl Replacement {
    pub(super) fn load(node: &Node, roster: &Roster) -> Option<Self> {
        let state = node.local_records().ok()?.remove(RECORD)?;
        let state = String::from_utf8_lossy(&state).into_owned();
        (!state.is_empty()).then(|| Self {
            node: node.clone(),
            roster: roster.clone(),
            state,
        })
    }

    /// Forgets the dead members that had this member's name and addresses, or with `anywhere` only its name. Returns once their
    /// databases have enough other holders, so that the next node can be wiped. Name the member first.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn run(mut self, fleet: &Fleet, anywhere: bool) -> Result<(), FleetError> {
        while !self.state.is_empty() {
            let next = match self.state.as_str() {
                PENDING => self.find(fleet, anywhere).await?,
                ids => retire(fleet, ids.split(' ').flat_map(str::parse).collect())
                    .await?
                    .then(String::new),
            };
            match next {
                Some(state) if save(&self.node, state.clone()).await.is_ok() => self.state = state,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        Ok(())
    }

    /// The predecessors' ids; `None` until they are certain.
    async fn find(&self, fleet: &Fleet, anywhere: bool) -> Result<Option<String>, FleetError> {
        let view = |fleet: &Controller, now| {
            (
                fleet.figures(now),
                fleet.members_view(now),
                fleet.member_names(),
            )
        };
        let (stats, members, names) = fleet.look(view).await?;
        let name = |peer| Some(names.get(peer)?.split('~').next()?.to_owned());
        let me = self.node.peer_id();
        let own_name = name(&me);
        let own_addresses = self.node.dialable_addresses();
        let dead = members
            .iter()
            .filter(|it| it.standing == MemberState::Dead)
            .map(|it| &it.peer);
        let (here, elsewhere): (Vec<&PeerId>, Vec<_>) = dead
            .filter(|peer| own_name.is_some() && name(peer) == own_name)
            .partition(|peer| {
                self.roster
                    .get(peer)
                    .is_some_and(|theirs| is_within(theirs, &own_addresses))
            });
        let elsewhere = if anywhere { elsewhere } else { Vec::new() };
        // Until the membership has settled, a live member may not have been heard yet.
        let certain = stats.checked && (stats.settled || elsewhere.is_empty());
        let ids: Vec<_> = here
            .into_iter()
            .chain(elsewhere)
            .map(PeerId::to_string)
            .collect();
        Ok(certain.then(|| ids.join(" ")))
    }
}

/// Whether all direct IP addresses in `theirs` are this node's. One match is not enough: all machines have the same loopback address.
fn is_within(theirs: &[Multiaddr], own: &[Multiaddr]) -> bool {
    let mut direct = theirs
        .iter()
        .filter(|address| ip(address).is_some() && !is_relayed(address))
        .peekable();
    direct.peek().is_some() && direct.all(|address| own.contains(&without_peer(address)))
}

/// Forgets the members, and returns whether their claims are gone.
async fn retire(fleet: &Fleet, peers: Vec<PeerId>) -> Result<bool, FleetError> {
    for &peer in &peers {
        if fleet
            .look(move |fleet, _| fleet.membership().is_member(&peer))
            .await?
        {
            let outcome = fleet.forget(peer).await;
            tracing::info!(%peer, ?outcome, "forgetting the member that this node replaces");
            if outcome.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            return Ok(false);
        }
    }
    let are_claims_gone = fleet.look(move |fleet, _| {
        let registry = fleet.registry();
        let is_clear = |id| {
            !peers
                .iter()
                .any(|peer| registry.claims(&id).contains_key(peer))
        };
        registry.all().all(|(id, _)| is_clear(id))
    });
    are_claims_gone.await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predecessor_that_still_seems_connected_is_recognized() {
        let peer = PeerId::random();
        let own = "/ip4/10.0.0.1/tcp/7";
        let dialled = format!("{own}/p2p/{peer}");
        let relayed = format!("/ip4/10.0.0.2/tcp/7/p2p/{peer}/p2p-circuit");
        let theirs = [&dialled, &relayed, own].map(|address| address.parse().unwrap());
        assert!(is_within(&theirs, &[own.parse().unwrap()]));
        assert!(!is_within(
            &theirs,
            &["/ip4/10.0.0.2/tcp/7".parse().unwrap()]
        ));
    }
}
