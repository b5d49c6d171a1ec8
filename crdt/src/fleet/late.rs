//! Reports the late attempts of retried puts that change a key's value.
//!
//! A [settlement](crate::fleet::settlement) keeps such an attempt from undoing later writes, but not if two attempts run at once, and
//! not always if the other attempt is in a backup. A holder cannot tell whether the client was told of a success, so it keeps the
//! attempt, and the operator gets a warning.
//!
//! **The rule.** A holder reports an attempt if it already has a lower attempt from another holder, and the new one replaces a value
//! other than that attempt, or restores a deleted key. The lower attempt was then on two disks, so it may have been confirmed.
//! Merging never depends on the result.

use std::collections::BTreeSet;

use crate::data::touch::Kind;
use crate::data::{Block, Dot, Key, WallTime};
use crate::interface::records::{Rank, Twin};
use crate::interface::{Turn, View};

/// A late attempt's put, whose effect is known only after the turn's removals.
#[derive(Debug)]
struct Candidate {
    key: Key,
    dot: Dot,
    /// The key's winner before the attempt was merged.
    before: Option<Dot>,
}

/// The late attempts that have changed a value since the replica was resumed.
#[derive(Debug, Default)]
pub struct LateAttempts {
    /// The number of turns in which that happened.
    pub turns: u64,
    /// The time of the last such turn.
    pub last: Option<WallTime>,
    /// The keys that the last finished turn has changed in this way.
    pub keys: BTreeSet<Key>,
    /// The same for the current turn.
    found: BTreeSet<Key>,
    candidates: Vec<Candidate>,
}

impl LateAttempts {
    /// Examines a block before its ops are applied. `twin` is an attempt from another holder.
    pub(crate) fn observe<V: View>(
        &mut self,
        block: &Block,
        twin: &Twin<'_>,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        if twin.record.rank() > Rank::of_block(block) {
            return Ok(());
        }
        let ops = (twin.ops.iter()).filter_map(|at| block.ops().get(*at as usize));
        for op in ops.filter(|it| it.kind() == Kind::Put) {
            let before = winner(&op.key, now, view, turn)?;
            if before != Some(twin.record.dot) {
                let (key, dot) = (op.key.clone(), block.dot());
                self.candidates.push(Candidate { key, dot, before });
            }
        }
        Ok(())
    }

    /// Finds the candidates that have changed their keys. Call it after the removal of surplus and overwritten values.
    pub(crate) fn judge<V: View>(
        &mut self,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        for Candidate { key, dot, before } in std::mem::take(&mut self.candidates) {
            let after = winner(&key, now, view, turn)?;
            // An attempt that has expired leaves the key without a value.
            if after != before && after.is_none_or(|it| it == dot) {
                self.found.insert(key);
            }
        }
        Ok(())
    }

    pub(crate) fn finish_turn(&mut self, now: WallTime) {
        self.keys = std::mem::take(&mut self.found);
        if !self.keys.is_empty() {
            (self.turns, self.last) = (self.turns + 1, Some(now));
        }
    }
}

fn winner<V: View>(
    key: &Key,
    now: WallTime,
    view: &V,
    turn: &mut Turn,
) -> Result<Option<Dot>, V::Error> {
    Ok(turn.row(view, key)?.row.winner(now).map(|it| it.dot))
}
