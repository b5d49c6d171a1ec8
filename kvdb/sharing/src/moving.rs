//! Moves a node and its copy from one group to another.
//!
//! **The rule.** The blocks that the new group lacks enter it only if the user merges them. Otherwise the node declares a cutoff of 0 for
//! their writer ids, and undoes them like any refused blocks. In a group that was founded from another, cutoffs apply to every author.
//!
//! For example, a thief deletes all keys, and B then writes a block on top of those deletes. A, which has none of that, founds a new group,
//! and B moves there. If B's block counted because B is a writer, any node or file could bring it in, and the deletes with it.

use std::collections::BTreeSet;

use crdt::internal::Flaw;
use crdt::{DatabaseName, VersionVector};
use kvdb_proto::PeerId;

use super::addresses::inherited_relays;
use super::declaration::block_rules;
use super::{Founding, Group, GroupError, Host, Right, Ticket, TicketAdmission, missing};

/// Most authors that an error lists.
const MAX_LISTED_AUTHORS: usize = 8;

/// The user's choice for the blocks that the new group lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtraBlocks {
    /// The move fails if there are any.
    Refuse,
    /// They enter the new group.
    Merge,
    /// The node undoes them.
    SetAside,
}

/// The advice that ends every message for a node which its group can no longer help.
pub(crate) fn way_out(name: &DatabaseName) -> String {
    format!(
        "found a new group from this copy with `kvdb share {name} --new-group`, and move the others there with `kvdb subscribe TICKET --leave-group`"
    )
}

impl Group {
    /// A new group, founded from this node's copy. It keeps this group's relays, without which its nodes might never meet.
    #[must_use]
    pub fn found_successor(&self, founding: Founding, host: &Host<'_>) -> Self {
        let mut group = Self::found(self.me, founding, host);
        group.record.inherited_relays = inherited_relays(self.roster(), &self.me);
        group
    }

    /// The state of this node in the ticket's group, which replaces this one. The copy must accept no blocks during the call.
    ///
    /// # Errors
    /// As [`Self::join`], or the copy has blocks that the new group lacks and `choice` does not settle.
    pub fn move_to(
        &self,
        ticket: &Ticket,
        admission: TicketAdmission,
        choice: ExtraBlocks,
        host: &mut Host<'_>,
    ) -> Result<Self, GroupError> {
        let name = ticket.database.clone();
        let copy = host.copy.ok_or_else(GroupError::unreadable_copy)?;
        let blocks = missing(&copy.merged, &admission.target);
        let extra: VersionVector = copy.merged.beyond(&admission.target);
        // A new group whose founder had an empty copy has no blocks either, but is no stranger.
        let is_unrelated = copy
            .merged
            .iter()
            .all(|(id, _)| admission.target.get(&id) == 0)
            && !(admission.target.is_empty() && ticket.charter.is_successor());
        let authors = extra.iter().filter_map(|(id, _)| copy.authors.get(&id));
        let mut authors: BTreeSet<PeerId> = authors.copied().collect();
        let mut group = Self::join(self.me, ticket, admission, None, host)?;
        let may_write = group.right() == Right::Write;
        match choice {
            // The group has accepted the whole copy, even if its roster has lost the cutoffs that this node declared before it left.
            _ if blocks == 0 => group.merge_copy(host),
            ExtraBlocks::Merge if may_write => group.merge_copy(host),
            ExtraBlocks::Refuse if Flaw::MoveMergesUnasked.is_active() => group.merge_copy(host),
            ExtraBlocks::SetAside => {
                let rules = block_rules(group.roster());
                authors.retain(|author| rules.is_unrestricted(author));
                if !authors.is_empty() {
                    let authors = self.list(&authors);
                    return Err(GroupError::CannotSetAside { name, authors });
                }
            }
            ExtraBlocks::Refuse if is_unrelated => {
                return Err(GroupError::UnrelatedGroup(name));
            }
            ExtraBlocks::Merge | ExtraBlocks::Refuse => {
                return Err(GroupError::ExtraWrites {
                    name,
                    blocks,
                    authors: self.list(&authors),
                    may_write,
                });
            }
        }
        Ok(group)
    }

    fn list(&self, peers: &BTreeSet<PeerId>) -> String {
        let listed = peers.iter().take(MAX_LISTED_AUTHORS);
        let labels: Vec<_> = listed.map(|peer| self.label(peer)).collect();
        match peers.len() - labels.len() {
            0 => labels.join(", "),
            more => format!("{} and {more} more", labels.join(", ")),
        }
    }
}
