//! Buffers that are reused from one turn to the next, so that a small commit allocates only for its
//! data.

use std::collections::BTreeMap;

use crate::step::{Committed, Turn};
use crate::{
    Dot, Effect, Head, HeadsChange, Replica, ReplicaId, RequestId, RequestRecord, RowWrite,
    VvEntry, WriteSet,
};

/// A list with a larger capacity is freed instead of reused.
const MAX_REUSED_ITEMS: usize = 1_024;

/// Empty collections with capacity. An engine has one set for all its databases.
#[derive(Debug, Default)]
pub struct Buffers {
    pub(crate) turn: Option<Turn>,
    pub(crate) rows: Vec<RowWrite>,
    pub(crate) entries: Vec<(ReplicaId, VvEntry)>,
    pub(crate) requests: Vec<(RequestId, RequestRecord)>,
    pub(crate) heads: Vec<(Dot, Head)>,
    /// For [`Committed::effects`].
    pub effects: Vec<Effect>,
    /// For [`Committed::vv`].
    pub vv: Vec<(ReplicaId, u64)>,
}

/// Empties a list for its next use.
pub fn emptied<T>(mut list: Vec<T>) -> Vec<T> {
    list.clear();
    if list.capacity() > MAX_REUSED_ITEMS {
        Vec::new()
    } else {
        list
    }
}

/// Takes a spare list and fills it.
pub fn refill<T>(spare: &mut Vec<T>, items: impl IntoIterator<Item = T>) -> Vec<T> {
    spare.extend(items);
    std::mem::take(spare)
}

/// Removes a map's entries in order. A small map keeps its only B-tree node, which saves an
/// allocation on reuse.
pub fn drain<K: Ord, V>(map: &mut BTreeMap<K, V>) -> impl Iterator<Item = (K, V)> {
    let large = if map.len() > 4 {
        std::mem::take(map)
    } else {
        BTreeMap::new()
    };
    large
        .into_iter()
        .chain(std::iter::from_fn(|| map.pop_first()))
}

impl Buffers {
    /// As [`Replica::begin`].
    pub fn begin(&mut self, replica: &Replica) -> Turn {
        let mut turn = self
            .turn
            .take()
            .unwrap_or_else(|| Turn::new(crate::Heads::default()));
        turn.heads_before.copy_from(replica.heads());
        turn.effects = std::mem::take(&mut self.effects);
        turn
    }

    /// As [`Replica::finish`].
    pub fn finish(&mut self, replica: &mut Replica, turn: Turn) -> crate::Step {
        replica.finish_with(turn, self)
    }

    /// As [`crate::Step::commit_all`].
    ///
    /// # Errors
    /// The store fails.
    pub fn commit_all<S: crate::Store>(
        &mut self,
        steps: impl IntoIterator<Item = crate::Step>,
        store: &mut S,
        durability: crate::Durability,
    ) -> Result<smallvec::SmallVec<[Committed; 1]>, S::Error> {
        crate::Step::commit_with(steps, store, durability, self)
    }

    pub(crate) fn reuse(&mut self, written: WriteSet) {
        self.rows = emptied(written.rows);
        self.entries = emptied(written.vv);
        self.requests = emptied(written.requests);
        if let HeadsChange::Packed { all, .. } = written.heads {
            self.heads = emptied(all);
        }
        if let Some(turn) = &mut self.turn {
            turn.blocks = emptied(written.blocks);
        }
    }
}
