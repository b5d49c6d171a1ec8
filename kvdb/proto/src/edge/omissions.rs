//! Tracks the values that a [rebase in place](super::in_place) has neither downloaded nor deleted.
//!
//! **The rule.** A copy that omits values exchanges blocks as usual, but sends no node its rows or its digest. A value leaves the list when
//! a block removes it. If a listed value may be live, the copy first sends its writes, and then rebases again to fetch the value.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::{AddOnly, Manifests, Omitted, OmittedValue, greatest};
use crdt::{Change, DatabaseId, Key, Op, VersionVector, View, WallTime};

use super::rebase::RebaseError;
use super::records::{CopyRecord, List, Records, Update};
use super::unsent::block;

/// The stored state of a copy that omits values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Omissions {
    /// The omitted values.
    pub values: Omitted,
    /// The copy does not need the values that had expired by this time.
    pub horizon: WallTime,
    /// The copy's version vector at the end of the rebase.
    pub reissued: VersionVector,
    /// The list reflects the blocks up to this revision.
    pub followed: u64,
    /// The copy needs another rebase.
    pub is_due: bool,
}

impl Omissions {
    /// Applies a copy's new blocks to its list, and stores the result.
    ///
    /// # Errors
    /// The view cannot be read, or the store cannot be written.
    pub fn follow(
        records: &dyn Records,
        database: DatabaseId,
        add_only: &AddOnly,
        view: &impl View,
    ) -> Result<(), RebaseError> {
        let mut record = CopyRecord::load(records, &database)?;
        let mut update = Update::new(records, database);
        Self::follow_in(&mut update, &mut record, add_only, view)?;
        update.commit(&record)
    }

    /// As `follow`, but stores the result in the last commit of an existing update.
    pub(super) fn follow_in(
        update: &mut Update<'_>,
        record: &mut CopyRecord,
        add_only: &AddOnly,
        view: &impl View,
    ) -> Result<(), RebaseError> {
        if let Some(this) = &mut record.omissions
            && this.apply_log(add_only, view)?
        {
            std::mem::take(this).save(update, record);
        }
        Ok(())
    }

    /// Replaces the stored list in the update's last commit.
    pub(super) fn save(self, update: &mut Update<'_>, record: &mut CopyRecord) {
        record.omissions = (!self.values.0.is_empty()).then(|| {
            update.put_last(List::Omitted, &[], self.values.0.clone());
            self
        });
    }

    /// Returns whether the list has changed.
    fn apply_log(&mut self, add_only: &AddOnly, view: &impl View) -> Result<bool, RebaseError> {
        let meta = view.state()?.meta;
        let mut all = Manifests::default();
        all.read(&view.row(&Key::ballots())?, view)?;
        let mut removed = BTreeSet::new();
        let mut touches = BTreeMap::new();
        // A discarded block or a snapshot may have renewed any value.
        self.is_due |= !(meta.log_floor..=meta.revision).contains(&self.followed);
        for entry in view.log(self.followed + 1) {
            let Some(block) = block(view, &entry?.dot)? else {
                self.is_due = true;
                continue;
            };
            // Skip a holder's removal of surplus dots: the values stay alive under other dots.
            if (block.ops().first()).is_some_and(|op| op.key.is_reserved() && op.touch().is_some())
            {
                continue;
            }
            for op @ Op { key, .. } in block.ops().iter().filter(|it| self.values.has_key(&it.key))
            {
                let find = |dot| self.values.get(key, all.original(key, dot));
                for OmittedValue { id, touch: listed } in
                    op.superseded.iter().filter_map(|it| find(*it))
                {
                    if let Some(touch) = op.touch() {
                        let last = touches.entry(id).or_insert(listed);
                        *last = greatest(last.iter().copied().chain([touch]));
                    } else {
                        removed.insert(id);
                    }
                }
                // Members refuse an add-only put at the key of an omitted value, and only a rebase can replace the refused block.
                self.is_due |= op.change != Change::Tombstone
                    && (add_only.covers(key) || find(block.dot()).is_some());
            }
        }
        self.followed = meta.revision;
        self.is_due |= !touches.is_empty();
        let has_changed = !(removed.is_empty() && touches.is_empty());
        if has_changed {
            let kept = self.values.values().filter(|it| !removed.contains(&it.id));
            self.values = kept
                .map(|value| OmittedValue {
                    touch: *touches.get(&value.id).unwrap_or(&value.touch),
                    ..value
                })
                .collect();
        }
        Ok(has_changed)
    }
}
