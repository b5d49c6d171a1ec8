//! A member's side of `/kvdb/join/1`.

use hoarder_proto::controller::Admission;
use hoarder_proto::join::{
    FleetSecret, JoinRefusal, Request, Response, Roster, Side, SignedResponse,
};
use kvdb::{Node, PeerId};

use super::exchange;
use crate::fleet::WeakFleet;
use crate::{Fleet, FleetError};

struct Server {
    node: Node,
    fleet: WeakFleet,
    secret: Option<FleetSecret>,
}

/// Serves joiners until `ended` resolves.
pub(crate) async fn spawn(
    node: Node,
    fleet: &Fleet,
    secret: Option<FleetSecret>,
    ended: impl Future<Output = ()> + Send + 'static,
) -> Result<(), FleetError> {
    let incoming = exchange::accept(&node)?;
    if fleet
        .look(|fleet, _| !fleet.invitations(0).is_empty())
        .await?
    {
        node.admit_guests(true).await;
    }
    let fleet = WeakFleet::new(fleet);
    let server = Server {
        node,
        fleet,
        secret,
    };
    kvdb::task::spawn(async move {
        let server = &server;
        let serve = exchange::serve(&server.node, incoming, |peer, request| {
            server.handle(peer, request)
        });
        tokio::select! {
            () = serve => {}
            () = ended => {}
        }
    });
    Ok(())
}

impl Server {
    async fn handle(&self, peer: PeerId, request: Request) -> Option<SignedResponse> {
        let me = self.node.peer_id();
        Some(match (request, &self.secret) {
            (Request::Redeem(proof, name), _) => {
                let admission = Admission::Redeem(peer, proof, name);
                self.admit(peer, admission).await?.into()
            }
            (Request::Hello(proof, _), Some(secret))
                if secret.verify(Side::Client, &peer, &me, &proof) =>
            {
                SignedResponse {
                    proof: secret.prove(Side::Server, &me, &peer),
                    response: self.admit(peer, Admission::Trusted(peer)).await?,
                }
            }
            (Request::Hello(..), _) => Response::Refused(JoinRefusal::WrongSecret).into(),
        })
    }

    async fn admit(&self, peer: PeerId, admission: Admission) -> Option<Response> {
        let fleet = self.fleet.upgrade()?;
        if let Err(error) = fleet.admission(admission).await {
            let FleetError::Registry(error) = error else {
                return None;
            };
            let refusal = JoinRefusal::from(error);
            // Peers without a secret must not be able to fill the log.
            if refusal != JoinRefusal::Unknown {
                tracing::warn!(%peer, reason = ?refusal, "refused a node's request to join");
            }
            return Some(Response::Refused(refusal));
        }
        let view =
            fleet.look(move |fleet, _| (fleet.roster(), fleet.membership().is_member(&peer)));
        let (members, is_member) = view.await.ok()?;
        // An absent member's addresses show the joiner whether it has taken that member's place.
        let node = self.node.clone();
        let mut saved = kvdb::task::spawn_blocking(move || node.saved_addresses())
            .await
            .ok()?;
        let member = |id| (id, saved.remove(&id).unwrap_or_default());
        let mut roster: Roster = members.into_iter().map(member).collect();
        for status in self.node.peers() {
            if let Some(addresses) = roster.get_mut(&status.peer)
                && !status.addresses.is_empty()
            {
                *addresses = status.addresses;
            }
        }
        roster.insert(self.node.peer_id(), self.node.dialable_addresses());
        Some(if is_member {
            Response::Member(roster)
        } else {
            Response::Replica(roster)
        })
    }
}
