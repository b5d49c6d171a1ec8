//! The part of a rebase that concerns add-only keys.
//!
//! **The rule.** A rebase delivers each of its site's *originals* (the unsent blocks that it replaces) only once: it adds the keys that the
//! fleet lacks, and lists the original in a manifest without prefixes. No later rebase adds a listed original's keys again, because the
//! fleet may have deleted them since. A value is set aside unless the fleet has it, or has deleted its key after the site delivered it.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::{Manifest, Manifests};
use crdt::{Dot, Expiry, Key, ReplicaId, Row, Sibling, VersionVector, View};

use super::image::Header;
use super::in_place::split;
use super::rebase::{RebaseError, Remains, put, weight};

/// Compares the old copy's add-only keys with the current copy.
pub(super) struct Adds<'a, V> {
    view: &'a V,
    merged: VersionVector,
    /// The blocks that came with the snapshot, excluding those that this rebase has issued.
    downloaded: VersionVector,
    /// The site's writers in the current copy. Only their manifests count, so that another site cannot make this site drop a value.
    trusted: BTreeSet<ReplicaId>,
    /// The old copy's writers outside the site. Their values may be outdated here, so only their authors may send them again.
    others: BTreeSet<ReplicaId>,
    originals: BTreeMap<Dot, Remains>,
    /// This original and all later ones are left entirely to a later pass, to bound memory.
    postponed: Option<Dot>,
    bytes: usize,
    max_bytes: usize,
}

impl<'a, V: View> Adds<'a, V> {
    pub(super) fn new(old: &Header, view: &'a V, max_bytes: usize) -> Result<Self, RebaseError> {
        let state = view.state()?;
        let own = state
            .vv
            .iter()
            .filter(|(_, entry)| old.site.contains(&entry.author.public_key));
        Ok(Self {
            view,
            merged: state.merged(),
            trusted: own.map(|(writer, _)| *writer).collect(),
            downloaded: state.floors,
            others: old.others.clone(),
            originals: BTreeMap::new(),
            postponed: None,
            bytes: 0,
            max_bytes,
        })
    }

    /// Whether the snapshot says that the site has delivered the value's original.
    fn is_delivered(&self, value: &Sibling, all: &Manifests) -> bool {
        let original = all.first_added(value.dot);
        let within = &self.downloaded;
        let mut blocks = all.added_again(original, within);
        within.covers(&original) || blocks.any(|it| self.trusted.contains(&it.replica))
    }

    /// Whether the current copy has the same bytes at the key, for at least as long.
    fn is_present(&self, key: &Key, value: &Sibling) -> Result<bool, RebaseError> {
        let end = |it: &Sibling| it.expiry.map_or(u64::MAX, Expiry::unix_ms);
        // A holder may have started the lifetime of the fleet's copy.
        let is_pending = value.expiry.and_then(super::pending::pending_ms).is_some();
        for current in split(&self.view.row(key)?, &self.merged)[0].siblings() {
            if (end(current) >= end(value) || (is_pending && current.stamp == value.stamp))
                && value.value == Some(crate::list::value(self.view, key, current)?)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Collects the puts for an add-only key. `values` are the old copy's values that the current copy has never seen, winner last.
    pub(super) fn offer(
        &mut self,
        key: &Key,
        current: &Row,
        values: &[&Sibling],
        all: &Manifests,
    ) -> Result<(), RebaseError> {
        let mut is_free = current.is_empty();
        for value in values.iter().rev() {
            if self.others.contains(&value.dot.replica) || all.has_added(value.dot, &self.merged) {
                continue;
            }
            let op = std::mem::take(&mut is_free)
                .then(|| put(key, value, &[]))
                .transpose()?;
            let original = all.first_added(value.dot);
            if (op.is_some() || self.is_present(key, value)?)
                && self.postponed.is_none_or(|it| original < it)
            {
                let remains = self.originals.entry(original).or_default();
                let bytes = op.as_ref().map_or(0, weight);
                remains.stamp = value.stamp;
                remains.bytes += bytes;
                remains.puts.extend(op);
                self.bytes += bytes;
            }
            while self.originals.len()
                > if self.bytes > self.max_bytes {
                    1
                } else {
                    Manifest::MAX_ORIGINALS
                }
                && let Some((last, remains)) = self.originals.pop_last()
            {
                self.postponed = Some(last);
                self.bytes -= remains.bytes;
            }
        }
        Ok(())
    }

    /// The originals to list in the next manifest, with the puts of each.
    pub(super) fn finish(self) -> BTreeMap<Dot, Remains> {
        self.originals
    }

    /// The dots of the `values` that the fleet lacks, and that the rebase must therefore set aside. The key may have left the grant since
    /// the site delivered them.
    pub(super) fn missing(
        &self,
        key: &Key,
        current: &Row,
        is_add_only: bool,
        values: &[&Sibling],
        all: &Manifests,
    ) -> Result<Vec<Dot>, RebaseError> {
        let mut missing = Vec::new();
        for value in values {
            // Only an empty row proves a delete. A different value may be a correction, but may also be one that this value collided with.
            let is_delivered = self.is_delivered(value, all);
            let is_deleted = is_delivered && current.is_empty();
            let is_present = (is_add_only || is_delivered) && self.is_present(key, value)?;
            if !is_deleted && !is_present {
                missing.push(value.dot);
            }
        }
        Ok(missing)
    }
}
