//! Reports the late attempts of retried puts that change a key's value.
//!
//! A [settlement](crate::fleet::settlement) keeps such an attempt from undoing later writes, but not if two attempts run at once, and
//! not always if the other attempt is in a backup. A holder cannot tell whether the client was told of a success, so it keeps the
//! attempt, and the operator gets a warning.
//!
//! **The rule.** A holder that has stored a lower attempt reports a new one that replaces another value or restores a deleted key, if there
//! is a sign that the request was confirmed before. One sign is that the lower attempt came from another holder, so it was on two disks.
//! The other is that the replaced value is newer than both attempts. Merging never depends on the result.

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
    before: Option<Rank>,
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
    /// Examines a block before its ops are applied. `is_own` says that this holder committed the attempt `twin`.
    pub(crate) fn observe<V: View>(
        &mut self,
        block: &Block,
        twin: &Twin<'_>,
        is_own: bool,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let rank = Rank::of_block(block);
        let lower = twin.record.rank();
        // A holder that catches up can receive both attempts at once, in an order that says nothing about the confirmation.
        let is_unstored = || turn.blocks.iter().any(|(_, it)| it.dot() == lower.dot);
        if lower > rank || is_unstored() {
            return Ok(());
        }
        let ops = (twin.ops.iter()).filter_map(|at| block.ops().get(*at as usize));
        for op in ops.filter(|it| it.kind() == Kind::Put) {
            let before = winner(&op.key, now, view, turn)?;
            if before != Some(lower) && (!is_own || before > Some(rank)) {
                let key = op.key.clone();
                let dot = block.dot();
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
            if after != before && after.is_none_or(|it| it.dot == dot) {
                self.found.insert(key);
            }
        }
        Ok(())
    }

    pub(crate) fn finish_turn(&mut self, now: WallTime) {
        self.keys = std::mem::take(&mut self.found);
        if !self.keys.is_empty() {
            self.turns += 1;
            self.last = Some(now);
        }
    }
}

fn winner<V: View>(
    key: &Key,
    now: WallTime,
    view: &V,
    turn: &mut Turn,
) -> Result<Option<Rank>, V::Error> {
    Ok(turn.row(view, key)?.row.winner(now).map(Rank::of))
}
