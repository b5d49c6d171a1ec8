//! Adding members to a running fleet, using joint quorums.
//!
//! Members learn of an addition at different times and meanwhile disagree on the size of a majority. Until all old members know
//! the new one, a quorum must hold among both the old members and all members. Any two quorums then intersect, however many
//! members are added at once.
//!
//! That transition begins when the new member first starts. Until then it is a learner, so adding it cannot cost the majority.

use std::collections::{BTreeMap, BTreeSet};

use crdt::VersionVector;
use kvdb_proto::PeerId;

use crate::controller::context::Context;
use crate::interface::RegistryError;
use crate::limits::MAX_MEMBERS;
use crate::membership::public_key;
use crate::registry::{Entries, encode_number, member_key};
use crate::{Moment, Output};

/// Added members that some existing members may not know yet.
#[derive(Debug, Default)]
pub(crate) struct Learners {
    /// The registry state when this node learned of each member.
    marks: BTreeMap<PeerId, VersionVector>,
    /// The registry write that marks members as known to all.
    writing: Option<u64>,
}

impl Learners {
    pub(crate) fn written(&mut self, token: u64) {
        self.writing.take_if(|writing| *writing == token);
    }

    /// Applies the addition of a member.
    pub(crate) fn member_added(&mut self, cx: &mut Context, peer: PeerId, now: Moment) {
        let known_to_all = cx.registry.added().get(&peer) == Some(&true);
        if !cx.membership.is_member(&peer) {
            tracing::info!(%peer, "member added");
        }
        self.update(cx);
        cx.membership.add(peer, known_to_all, now);
        if peer != cx.me {
            cx.out.push(Output::LetIn(peer));
        }
    }

    /// Sorts the newcomers into learners and members in transition.
    pub(crate) fn update(&mut self, cx: &mut Context) {
        let upgraded = cx.is_upgraded();
        let new = cx
            .registry
            .added()
            .iter()
            .filter(|(peer, known)| !**known && !cx.registry.forgotten().contains(peer));
        let (learners, started): (BTreeSet<PeerId>, BTreeSet<PeerId>) = new
            .map(|(peer, _)| *peer)
            .partition(|peer| upgraded && cx.registry.store(peer).is_none());
        self.marks.retain(|peer, _| started.contains(peer));
        for peer in started {
            let mark = cx.registry_mark();
            self.marks.entry(peer).or_insert(mark);
        }
        cx.membership.set_learners(learners);
    }

    /// Marks the added members that all others now know. Only the first live member does this.
    pub(crate) fn promote(&mut self, cx: &mut Context) {
        if self.marks.is_empty()
            || self.writing.is_some()
            || cx.membership.live().first() != Some(&cx.me)
        {
            return;
        }
        let known = self.marks.iter().filter(|(_, mark)| {
            cx.membership
                .is_share_of_old(|old| old, |peer| cx.has_registry(peer, mark))
        });
        let changes: Vec<_> = known
            .filter_map(|(peer, _)| Some((member_key(peer)?, Some(encode_number(1)))))
            .collect();
        if !changes.is_empty() {
            self.writing = Some(cx.out.write_registry(changes));
        }
    }
}

/// The entries that add a member; none if it was added before.
pub(crate) fn member_entries(cx: &Context, peer: PeerId) -> Result<Entries, RegistryError> {
    if cx.registry.forgotten().contains(&peer) {
        return Err(RegistryError::Gone);
    }
    if public_key(&peer).is_none() {
        return Err(RegistryError::Identity);
    }
    if cx.membership.known() >= MAX_MEMBERS && !cx.membership.is_member(&peer) {
        return Err(RegistryError::TooManyMembers);
    }
    let key = member_key(&peer).filter(|_| !cx.registry.added().contains_key(&peer));
    Ok(Vec::from_iter(key.map(|key| (key, Some(encode_number(0))))))
}
