//! Reports the late attempts of retried puts that change a key's value.
//!
//! A [settlement](crate::fleet::settlement) keeps such an attempt from undoing later writes, but only if a member saw a reason for
//! one. It sees none if two attempts run at once, or if the other attempt is in a backup. A holder cannot tell whether the client
//! was told of a success, so it keeps the attempt, and the operator gets a warning.
//!
//! **The rule.** An attempt is reported if it arrives after a lower attempt of its request and after a block with a higher stamp, and
//! becomes the value of a key whose value was not that lower attempt. Merging never depends on the result.

use std::collections::VecDeque;

use crate::data::touch::Kind;
use crate::data::{Block, Dot, Key, WallTime};
use crate::interface::records::{Rank, Twin};
use crate::interface::{Turn, View};

const MAX_KEYS: usize = 16;

/// A put that is reported unless its turn removes it.
#[derive(Debug)]
struct Candidate {
    key: Key,
    dot: Dot,
}

/// The late attempts that have changed a value since the replica was resumed.
#[derive(Debug, Default)]
pub struct LateAttempts {
    /// The number of changed values.
    pub count: u64,
    /// When the last one was merged.
    pub last: Option<WallTime>,
    /// The keys of the last few, newest first.
    pub keys: VecDeque<Key>,
    candidates: Vec<Candidate>,
}

impl LateAttempts {
    /// Examines a block that arrives after one with a higher stamp, before its ops are applied.
    pub(crate) fn observe<V: View>(
        &mut self,
        block: &Block,
        twins: &[Twin<'_>],
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let rank = Rank::of_block(block);
        for twin in twins.iter().filter(|it| it.record.rank() < rank) {
            let ops = (twin.ops.iter()).filter_map(|at| block.ops().get(*at as usize));
            for op in ops.filter(|it| it.kind() == Kind::Put) {
                if winner(&op.key, now, view, turn)? != Some(twin.record.dot) {
                    let (key, dot) = (op.key.clone(), block.dot());
                    self.candidates.push(Candidate { key, dot });
                }
            }
        }
        Ok(())
    }

    /// Reports the candidates that are still their keys' values. Call it after the turn's removals.
    pub(crate) fn report<V: View>(
        &mut self,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        for Candidate { key, dot } in std::mem::take(&mut self.candidates) {
            if winner(&key, now, view, turn)? == Some(dot) {
                (self.count, self.last) = (self.count + 1, Some(now));
                self.keys.push_front(key);
                self.keys.truncate(MAX_KEYS);
            }
        }
        Ok(())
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
