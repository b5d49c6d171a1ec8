//! A member with a new identity may be replacing a lost one. It is unready until that replacement is complete.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use crate::controller::context::Context;
use crate::registry::ClaimState;

/// The holders that were absent when this node started without its share of the databases.
///
/// Established members have none, or one lost member would take all the others out of a load balancer.
#[derive(Debug, Default)]
pub(crate) struct Predecessors(BTreeSet<PeerId>);

impl Predecessors {
    /// Call it after the first registry sync.
    pub(crate) fn find(cx: &Context, has_responded: impl Fn(&PeerId) -> bool) -> Self {
        let claims = || cx.registry.all().map(|(id, _)| cx.registry.claims(&id));
        let mut own = claims().filter_map(|it| it.get(&cx.me)).peekable();
        if own.peek().is_some() && own.all(|claim| claim.state != ClaimState::Joining) {
            return Self::default();
        }
        let is_absent = |peer: &PeerId| !has_responded(peer) || !cx.membership.is_member(peer);
        let holders = claims().flat_map(|it| it.keys().copied());
        Self(holders.filter(is_absent).collect())
    }

    /// A database whose quorums still count a forgotten predecessor, although the fleet has the members to replace it.
    pub(crate) fn unfinished(&self, cx: &Context) -> Option<DatabaseId> {
        let mut forgotten = self.0.iter().filter(|it| !cx.membership.is_member(it));
        forgotten.find_map(|peer| {
            cx.registry.all().find_map(|(id, live)| {
                let counts = cx.registry.claims(&id).get(peer)?.ever_ready;
                let fits = usize::from(live.settings.holders) <= cx.membership.known();
                (counts && fits).then_some(id)
            })
        })
    }
}
