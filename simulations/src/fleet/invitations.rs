//! Two nodes race for one single-use invitation, through every member and with lost responses. The loser gets another.

use std::collections::BTreeMap;

use hoarder_proto::controller::{Admission, RecordDone, RegistryError};
use hoarder_proto::join::{InvitationId, InvitationSecret, InviteOptions, JoinRefusal};

use crate::observe::NodeId;
use crate::world::World;

/// The state of all races.
#[derive(Debug, Default)]
pub(super) struct Joins {
    /// The invitation that each joiner has.
    tokens: BTreeMap<NodeId, InvitationSecret>,
    requests: BTreeMap<u64, Pending>,
    admitted: BTreeMap<InvitationId, NodeId>,
}

#[derive(Debug)]
enum Pending {
    Invite(InvitationSecret, Vec<NodeId>),
    Redeem {
        id: InvitationId,
        joiner: NodeId,
        at_issuer: bool,
    },
}

impl World {
    /// Makes one attempt for each joiner, and returns whether both have joined.
    pub(super) fn race_to_join(&mut self, issuer: NodeId, joiners: [NodeId; 2]) -> bool {
        let mut waiting = joiners.to_vec();
        waiting.retain(|joiner| !self.fleet.members.contains(joiner));
        let mut uninvited = Vec::new();
        for &joiner in &waiting {
            match self.fleet.joins.tokens.get(&joiner).cloned() {
                Some(secret) => self.redeem_everywhere(issuer, joiner, &secret),
                None => uninvited.push(joiner),
            }
        }
        if !uninvited.is_empty() {
            let secret = InvitationSecret(self.random.id());
            let request = Admission::Invite(secret.clone(), InviteOptions::default());
            self.request_admission(issuer, request, Pending::Invite(secret, uninvited));
        }
        waiting.is_empty()
    }

    fn redeem_everywhere(&mut self, issuer: NodeId, joiner: NodeId, secret: &InvitationSecret) {
        for member in self.fleet.members.clone() {
            let Some((from, to)) = self.peer_of(joiner).zip(self.peer_of(member)) else {
                continue;
            };
            let pending = Pending::Redeem {
                id: secret.id(),
                joiner,
                at_issuer: member == issuer,
            };
            let request = Admission::Redeem(from, secret.prove(&from, &to), None);
            self.request_admission(member, request, pending);
        }
    }

    fn request_admission(&mut self, member: NodeId, request: Admission, pending: Pending) {
        let Some(node) = self.nodes.get(member).filter(|node| node.frozen.is_none()) else {
            return;
        };
        let wall_ms = node.clock.read(self.now).0;
        let token = self.fleet.number();
        self.fleet.joins.requests.insert(token, pending);
        self.run_controller(member, |controller, now| {
            ((), controller.admission(token, request, wall_ms, now))
        });
    }

    pub(super) fn admission_done(
        &mut self,
        token: u64,
        outcome: Result<RecordDone, RegistryError>,
    ) {
        let joins = &mut self.fleet.joins;
        let outcome = outcome.map_err(JoinRefusal::from);
        match (joins.requests.remove(&token), outcome) {
            (Some(Pending::Invite(secret, joiners)), Ok(_)) => {
                for joiner in joiners {
                    joins.tokens.entry(joiner).or_insert(secret.clone());
                }
            }
            (Some(Pending::Redeem { id, joiner, .. }), Ok(_)) => self.admitted(id, joiner),
            (
                Some(Pending::Redeem {
                    id,
                    joiner,
                    at_issuer: true,
                }),
                Err(refusal),
            ) if refusal != JoinRefusal::Unavailable => {
                joins.tokens.remove(&joiner);
                // An issuer with a new disk knows no invitations until it has synced.
                if joins.admitted.get(&id) == Some(&joiner) && refusal != JoinRefusal::Unknown {
                    let text = format!("n{joiner} was admitted and then refused: {refusal}");
                    self.note_violation("joins can be repeated", Err(text));
                }
                self.count("joins_refused");
            }
            _ => {}
        }
    }

    fn admitted(&mut self, id: InvitationId, joiner: NodeId) {
        let first = *self.fleet.joins.admitted.entry(id).or_insert(joiner);
        if first != joiner {
            let text = format!("invitation {id} admitted both n{first} and n{joiner}");
            self.note_violation("invitations are single-use", Err(text));
        }
        // Otherwise the joiner is killed before it has stored the response.
        if self.random.below(3) == 0 && self.fleet.members.insert(joiner) {
            self.fleet.added.insert(joiner);
            self.count("members_joined");
        }
    }
}
