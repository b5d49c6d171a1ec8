//! Remembers the restrictions that this node has refused, so that no removal is dropped silently.
//!
//! For example, A removes X, and B removes A before any writer has heard of X's removal. B cannot tell A's change from one that a thief
//! signed later with A's key, so it refuses the change.
//!
//! **The rule.** A writer reports such a restriction until a writer changes or confirms X's right.

use crdt::Verifier;
use kvdb_proto::PeerId;

use super::{GroupId, MAX_SUBSCRIBERS, Right, Roster};

pub(crate) const MAX_DISPUTES: usize = 4 * MAX_SUBSCRIBERS;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dispute {
    pub(crate) peer: PeerId,
    pub(crate) right: Right,
    pub(crate) by: PeerId,
    /// The number of the peer's changes when the dispute began. The next change settles it.
    pub(crate) changes: usize,
}

/// The disputes, oldest first. Settled disputes stay in the list, so that a removed node cannot raise them again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Disputes {
    pub(crate) all: Vec<Dispute>,
}

impl Disputes {
    /// Records a dispute for each restriction by a former writer that is in force in `theirs`, and that `ours` did not accept when it
    /// merged `theirs`. Returns `None` at a forged signature.
    pub(crate) fn note(
        &mut self,
        group: &GroupId,
        ours: &Roster,
        theirs: &Roster,
        verifier: &mut dyn Verifier,
    ) -> Option<()> {
        for change in theirs
            .restrictions()
            .filter(|it| !ours.changes.contains(it))
        {
            let peer = change.peer;
            let right = change.right;
            let by = change.by;
            if ours.changes_of(&by).any(|it| it.right == Right::Write)
                && ours.right(&peer).is_some_and(|it| it < right)
                && !self
                    .all
                    .iter()
                    .any(|dispute| (dispute.peer, dispute.right, dispute.by) == (peer, right, by))
            {
                change.verify(group, verifier)?;
                if theirs.right(&peer) == Some(right) {
                    let changes = ours.changes_of(&peer).count();
                    self.all.push(Dispute {
                        peer,
                        right,
                        by,
                        changes,
                    });
                    self.all
                        .drain(..self.all.len().saturating_sub(MAX_DISPUTES));
                }
            }
        }
        Some(())
    }

    pub(crate) fn open(&self, roster: &Roster) -> impl Iterator<Item = &Dispute> {
        self.all
            .iter()
            .filter(move |dispute| roster.changes_of(&dispute.peer).count() == dispute.changes)
    }
}
