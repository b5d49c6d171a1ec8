//! Adding members to a running fleet, using joint quorums.
//!
//! Members learn of an addition at different times and meanwhile disagree on the size of a majority. Until all old members know
//! the new one, a quorum must hold among both the old members and all members. Any two quorums then intersect, however many
//! members are added at once.
//!
//! That transition begins when the new member first starts. Until then it is a learner, so adding it cannot cost the majority.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{Key, VersionVector};
use kvdb_proto::PeerId;

use super::registry_changes::{RecordDone, RegistryError};
use super::{Controller, Output};
use crate::Moment;
use crate::limits::MAX_MEMBERS;
use crate::membership::public_key;
use crate::registry::{PROTOCOL_LEVEL, encode_number, majority, member_key};

/// Added members that some existing members may not know yet.
#[derive(Debug, Default)]
pub(super) struct Learners {
    /// The registry state when this node learned of each member.
    marks: BTreeMap<PeerId, VersionVector>,
    /// The registry write that marks members as known to all.
    writing: Option<u64>,
}

impl Learners {
    pub(super) fn written(&mut self, token: u64) {
        self.writing.take_if(|writing| *writing == token);
    }
}

impl Controller {
    pub(super) fn add_member(&mut self, token: u64, peer: PeerId, deadline: Moment) {
        match self.member_entries(peer) {
            Ok(entries) => self.change_entries(token, RecordDone::Added, deadline, entries),
            Err(error) => self.refuse(token, error),
        }
    }

    /// The entries that add a member; none if it was added before.
    pub(super) fn member_entries(
        &self,
        peer: PeerId,
    ) -> Result<Vec<(Key, Option<Bytes>)>, RegistryError> {
        if self.registry.forgotten().contains(&peer) {
            return Err(RegistryError::Gone);
        }
        if public_key(&peer).is_none() {
            return Err(RegistryError::Identity);
        }
        if self.membership.known() >= MAX_MEMBERS && !self.membership.is_member(&peer) {
            return Err(RegistryError::TooManyMembers);
        }
        let key = member_key(&peer).filter(|_| !self.registry.added().contains_key(&peer));
        Ok(Vec::from_iter(key.map(|key| (key, Some(encode_number(0))))))
    }

    /// The registry has a member that an operator added.
    pub(super) fn member_added(&mut self, peer: PeerId, now: Moment) {
        if self.registry.forgotten().contains(&peer) {
            return;
        }
        let known_to_all = self.registry.added().get(&peer) == Some(&true);
        if !self.membership.is_member(&peer) {
            tracing::info!(%peer, "member added");
        }
        self.update_learners();
        self.membership.add(peer, known_to_all, now);
        if peer != self.me {
            self.out.push(Output::LetIn(peer));
        }
        self.want_all();
    }

    /// Whether every member that has ever started supports this release's protocol level.
    #[must_use]
    pub fn is_upgraded(&self) -> bool {
        self.membership.others().all(|peer| {
            self.registry
                .protocol(&peer)
                .is_none_or(|level| level >= PROTOCOL_LEVEL)
        })
    }

    /// Sorts the newcomers into learners and members in transition.
    pub(super) fn update_learners(&mut self) {
        let upgraded = self.is_upgraded();
        let new = self
            .registry
            .added()
            .iter()
            .filter(|(peer, known)| !**known && !self.registry.forgotten().contains(peer));
        let (learners, started): (BTreeSet<PeerId>, BTreeSet<PeerId>) = new
            .map(|(peer, _)| *peer)
            .partition(|peer| upgraded && self.registry.store(peer).is_none());
        self.learners.marks.retain(|peer, _| started.contains(peer));
        for peer in started {
            let mark = self.registry_mark();
            self.learners.marks.entry(peer).or_insert(mark);
        }
        self.membership.set_learners(learners);
    }

    /// Marks the added members that all others now know. Only the first live member does this.
    pub(super) fn promote_learners(&mut self) {
        if self.learners.marks.is_empty()
            || self.learners.writing.is_some()
            || self.membership.live().first() != Some(&self.me)
        {
            return;
        }
        let known = self
            .learners
            .marks
            .iter()
            .filter(|(_, mark)| self.has_with_old(|old| old, mark));
        let changes: Vec<_> = known
            .filter_map(|(peer, _)| Some((member_key(peer)?, Some(encode_number(1)))))
            .collect();
        if !changes.is_empty() {
            self.learners.writing = Some(self.write_registry(changes));
        }
    }

    /// Whether a majority of the earlier members has this registry state, so that the new member
    /// may start.
    pub(super) fn is_known_to_old(&self, mark: &VersionVector) -> bool {
        self.has_with_old(majority, mark)
    }

    fn has_with_old(&self, share: fn(usize) -> usize, mark: &VersionVector) -> bool {
        self.membership
            .is_share_of_old(share, |peer| self.has_registry(peer, mark))
    }
}
