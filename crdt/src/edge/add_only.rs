//! Add-only prefixes, below which an edge replica can create keys but cannot change them.
//!
//! **The rule.** Below these prefixes, a block may only put keys that have no value, and its
//! request records must not list those puts.
//!
//! A put over an existing value would hide that value even without superseding it. A put that a
//! request record lists could be removed later: a replica could repeat the request id with a higher
//! stamp, and the holders would delete the put as a surplus attempt.
//!
//! A rebase reissues such keys under a manifest without prefixes, which causes no node to delete
//! anything. That manifest only makes nodes reject an original block that arrives late, so that a
//! key which was deleted meanwhile does not return. `kvdb/proto/tests/rebase/add_only.rs` is the
//! model.

use crate::data::prefixes::AddOnly;
use crate::data::{Block, Change, VersionVector};
use crate::edge::reissue::manifest::Manifests;
use crate::interface::write::{Action, WriteOp};
use crate::interface::{Turn, View};

impl AddOnly {
    /// Whether a local op would break the rule. A delete with an empty `seen` list is allowed,
    /// since it only checks a precondition.
    pub(crate) fn refuses(&self, op: &WriteOp, is_taken: bool) -> bool {
        let is_check = op.action == Action::Delete && op.seen.as_ref().is_some_and(Vec::is_empty);
        self.covers(&op.key) && !is_check && (is_taken || op.action.value().is_none())
    }

    /// Checks the part of the rule that needs no rows: below the prefixes, the block has only puts
    /// that supersede nothing and that no request record lists.
    pub fn permits(&self, block: &Block) -> bool {
        let mut ops = block.ops().iter().filter(|op| self.covers(&op.key));
        let named = block.answers().iter().flat_map(|it| &it.ops);
        let mut named = named.filter_map(|at| block.ops().get(usize::try_from(*at).ok()?));
        ops.all(|op| matches!(op.change, Change::Put { .. }) && op.superseded.is_empty())
            && !named.any(|op| self.covers(&op.key))
    }

    /// Whether the block adds keys that its original or another rebase has delivered already.
    pub fn is_late(&self, block: &Block, all: &Manifests, merged: &VersionVector) -> bool {
        self.is_used_by(block) && all.has_added(block.dot(), merged)
    }

    fn is_used_by(&self, block: &Block) -> bool {
        !self.is_empty() && block.ops().iter().any(|op| self.covers(&op.key))
    }

    /// Whether one of the block's keys below the prefixes has a value, even an expired one.
    pub(crate) fn collides<V: View>(
        &self,
        block: &Block,
        view: &V,
        turn: &mut Turn,
    ) -> Result<bool, V::Error> {
        for op in block.ops().iter().filter(|op| self.covers(&op.key)) {
            if !turn.row(view, &op.key)?.row.siblings().is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a member must catch up with a read quorum before it merges these blocks. A key that it lacks may have a confirmed value.
pub fn needs_quorum_check(blocks: &[Block]) -> bool {
    blocks
        .iter()
        .any(|block| block.add_only().is_used_by(block))
}
