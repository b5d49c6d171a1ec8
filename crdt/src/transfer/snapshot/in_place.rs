//! Applies a mirror with few differences to the live rows, in one commit, without building a second copy.

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::data::{Key, KeyRange, Row, VersionVector};
use crate::edge::reissue::Reissues;
use crate::interface::{Dropped, Order, Projection, RowWrite, View};
use crate::transfer::mirror::{Goal, Mirror, MirrorError};

/// Bounds the memory of the search. It equals the maximum number of reissue findings that a join
/// keeps.
const MAX_CONCERNED: usize = 1 << 20;

/// Finds the keys that the commit must look at, besides those with staged records.
#[derive(Debug, Default)]
pub(crate) struct InPlace {
    /// The last key that has been searched.
    after: Option<Key>,
    concerned: BTreeSet<Key>,
}

/// A key's row on both sides.
pub(super) struct Pair {
    pub(super) key: Key,
    pub(super) mine: Row,
    pub(super) theirs: Row,
}

impl Pair {
    pub(super) fn write(self, row: Row) -> RowWrite {
        let stored = self.mine.siblings().iter().map(Dropped::of).collect();
        RowWrite::replacing(self.key, stored, row)
    }
}

impl InPlace {
    /// Searches up to `limit` rows for values that have reissues, and returns whether the search is
    /// complete. A new manifest or reissue can remove such a value even if its row is equal on both
    /// sides.
    pub(super) fn search<V: View>(
        &mut self,
        mirror: &Mirror<'_, V>,
        theirs: &VersionVector,
        reissues: &mut Reissues,
        limit: usize,
    ) -> Result<bool, MirrorError<V::Error>> {
        let all = &mut reissues.manifests;
        let key = Key::ballots();
        all.read(&mirror.filled(&key, &mirror.row(&key)?)?, mirror.view)?;
        let new = theirs.beyond(mirror.merged);
        if new.iter().all(|(writer, _)| all.get(&writer).is_none()) {
            return Ok(true);
        }
        let mut range = KeyRange::stored();
        if let Some(after) = &self.after {
            range.start_from(Bound::Excluded(after.as_bytes()));
        }
        let mut rows = mirror.view.scan(range, Order::Ascending, Projection::Keys);
        for _ in 0..limit {
            let Some((key, row)) = rows.next().transpose()? else {
                return Ok(true);
            };
            if row.dots().any(|it| all.concerns(it)) && self.concerned.len() < MAX_CONCERNED {
                self.concerned.insert(key.clone());
            }
            self.after = Some(key);
        }
        Ok(false)
    }

    /// The rows to apply, in key order.
    pub(super) fn pairs<V: View>(
        self,
        mirror: &Mirror<'_, V>,
    ) -> Result<Vec<Pair>, MirrorError<V::Error>> {
        if matches!(mirror.goal, Goal::RebaseInPlace(_)) {
            return Ok(Vec::new());
        }
        let mut keys = mirror.staged_keys(u64::MAX)?.unwrap_or_default();
        keys.extend(self.concerned);
        let pair = |key| {
            let mine = mirror.view.row(&key)?;
            let theirs = mirror.row(&key)?;
            let theirs = mirror.filled(&key, &theirs)?;
            Ok(Pair { key, mine, theirs })
        };
        keys.into_iter().map(pair).collect()
    }
}
