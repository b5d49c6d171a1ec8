//! Measures a copy, to decide what an eviction removes and whether a rebase fits on the disk. Sizes are estimates before compression.

use std::collections::BTreeSet;

use crdt::internal::Manifests;
use crdt::{
    Change, Dot, Key, KeyRange, Order, Prefix, Projection, Row, Sibling, VersionVector, View,
};

use super::{Eviction, Evictor, KEPT_REQUESTS, Step};
use crate::clock::internal::Elapsed;
use crate::edge::pending::has_outlived;
use crate::edge::rebase::RebaseError;
use crate::edge::records::CopyRecord;
use crate::edge::scope::Scope;
use crate::edge::unsent::block;
use crate::engine::internal::Space;
use crate::format::layout::is_apart;

/// A stored sibling or request record, besides its key and value.
const ENTRY_BYTES: u64 = 64;
/// A block, besides its ops.
const BLOCK_BYTES: u64 = 256;
/// What a difference counts toward the limit of a join in place.
const DIFFERENCE_BYTES: u64 = 300;
/// Less garbage does not justify a rebase.
const MIN_GARBAGE_BYTES: u64 = 64 << 10;

/// The values that an eviction removes.
#[derive(Debug, Default)]
pub(super) struct Selection {
    elapsed: Elapsed,
    pub(super) confirmed: VersionVector,
    includes_confirmed: bool,
    /// Originals with a live value that the site may have. Their reissues would declare an evicted value deleted, although another
    /// replica may have renewed it.
    pinned: BTreeSet<Dot>,
}

impl Selection {
    pub(super) fn includes(&self, key: &Key, value: &Sibling, all: &Manifests) -> bool {
        has_outlived(value, self.elapsed)
            && (self.includes_confirmed || !self.confirmed.covers(&value.dot))
            && !self.pinned.contains(&all.original(key, value.dot))
    }
}

fn each_value(
    view: &impl View,
    mut visit: impl FnMut(&Key, &Row, &Sibling, &Manifests),
) -> Result<(), RebaseError> {
    let mut manifests = Manifests::default();
    manifests.read(&view.row(&Key::ballots())?, view)?;
    for found in view.scan(
        KeyRange::of(&Prefix::root()),
        Order::Ascending,
        Projection::Keys,
    ) {
        let (key, row) = found?;
        for value in row.siblings() {
            visit(&key, &row, value, &manifests);
        }
    }
    Ok(())
}

/// The bytes of a copy, once the selected values are gone.
#[derive(Debug, Default)]
struct Sizes {
    selected: u64,
    selected_confirmed: u64,
    confirmed: u64,
    /// The confirmed values that clients may remove.
    removable: u64,
    unsent: u64,
    unsent_values: u64,
    unsent_blocks: u64,
    image: u64,
    /// The blocks of a rebase. They share large values with the rows.
    reissues: u64,
}

impl Sizes {
    fn of(view: &impl View, selection: &Selection, scope: &Scope) -> Result<Self, RebaseError> {
        let (mut sizes, mut last) = (Self::default(), None);
        each_value(view, |key, _, value, all| {
            let (dot, len) = (value.dot, u64::from(value.len));
            let bytes = ENTRY_BYTES + key.as_bytes().len() as u64 + len;
            let is_confirmed = selection.confirmed.covers(&dot);
            if selection.includes(key, value, all) {
                sizes.selected += bytes;
                sizes.selected_confirmed += bytes * u64::from(is_confirmed);
            } else if is_confirmed {
                let is_reissued =
                    all.get(&dot.replica).is_some() || all.speakers(dot).next().is_some();
                sizes.confirmed += bytes;
                sizes.removable += bytes * u64::from(scope.covers(key));
                sizes.image += bytes * u64::from(is_reissued);
            } else {
                sizes.unsent += bytes;
                sizes.unsent_values += 1;
                sizes.unsent_blocks += u64::from(last.replace(dot) != Some(dot));
                sizes.image += bytes;
                sizes.reissues += bytes - len * u64::from(is_apart(value.len));
            }
        })?;
        sizes.reissues += sizes.unsent_blocks * BLOCK_BYTES;
        Ok(sizes)
    }

    /// A download that is not applied in place is staged, and then built beside the old rows.
    fn rebase(&self, removed: u64, space: Space) -> u64 {
        let is_in_place = self.unsent_values * DIFFERENCE_BYTES + removed <= space.in_place_bytes();
        // Removing a value frees its size once, and adds it to the download twice.
        let second_copy = if is_in_place {
            self.removable
        } else {
            self.confirmed
        };
        self.image + self.reissues + KEPT_REQUESTS * BLOCK_BYTES + 2 * removed + second_copy
    }
}

/// The free bytes that the disk lacks for the switch of a rebase onto the blocks in `fleet`. A switch that ran out of space would
/// leave the copy unavailable.
///
/// # Errors
/// The view cannot be read.
pub fn lacking_for_switch(
    view: &impl View,
    fleet: &VersionVector,
    space: Space,
) -> Result<u64, RebaseError> {
    if space.reserve == 0 {
        return Ok(0);
    }
    let selection = Selection {
        confirmed: fleet.clone(),
        ..Selection::default()
    };
    let (sizes, meta) = (
        Sizes::of(view, &selection, &Scope::default())?,
        view.state()?.meta,
    );
    let requests = meta.requests.min(sizes.unsent_blocks) * ENTRY_BYTES;
    let needed = sizes.image + requests + sizes.reissues.saturating_sub(meta.history_bytes);
    Ok((space.for_rebases(needed) - space.reserve / 4).saturating_sub(space.free))
}

/// A request to find out whether an eviction would help a copy.
#[derive(Debug, Clone)]
pub struct Survey {
    /// The copy.
    pub record: CopyRecord,
    /// The grant.
    pub scope: Scope,
    /// The blocks that the fleet has confirmed.
    pub confirmed: VersionVector,
    /// The copy's disk.
    pub space: Space,
    /// The free bytes that the rebases of other copies need.
    pub set_aside: u64,
}

impl Survey {
    /// Plans the eviction of the values that have certainly expired by `now`. The copy takes `stored` bytes of the disk.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn run(
        &self,
        view: &impl View,
        now: Option<Elapsed>,
        stored: u64,
    ) -> Result<Option<Evictor>, RebaseError> {
        let (space, earlier) = (self.space, self.record.eviction.as_ref());
        let released = earlier.map(|it| it.released).unwrap_or_default();
        let now = now.unwrap_or(Elapsed::until(released));
        let (mut selection, has_renewals) = self.select(view, now)?;
        let mut sizes = Sizes::of(view, &selection, &self.scope)?;
        let (history, removed) = match earlier {
            Some(it) => (
                view.state()?.meta.history_bytes,
                it.removed_bytes + it.confirmed_bytes.saturating_sub(sizes.confirmed),
            ),
            None => self.unsent_history(view)?,
        };
        let free = |it: &Sizes| space.free + stored.saturating_sub(it.confirmed + it.unsent);
        let set_aside = |it: &Sizes| self.set_aside + it.rebase(removed, space);
        // The rebase downloads confirmed values again unless the holders delete them first, so these go last.
        if !has_renewals && free(&sizes) < space.evicts_below(set_aside(&sizes)) {
            selection.includes_confirmed = true;
            sizes = Sizes::of(view, &selection, &self.scope)?;
        }
        let dead_history = history.saturating_sub(sizes.unsent + sizes.unsent_blocks * BLOCK_BYTES);
        let garbage = sizes.selected.max(sizes.selected_confirmed + dead_history);
        let helps = match earlier {
            Some(it) => {
                sizes.selected + history > 0 || it.rebase_bytes != sizes.rebase(removed, space)
            }
            None => {
                garbage >= MIN_GARBAGE_BYTES.max(sizes.unsent / 8)
                    && free(&sizes) >= space.for_rebases(set_aside(&sizes))
            }
        };
        let revision = view.state()?.meta.revision;
        Ok(helps.then(|| Evictor {
            database: self.record.id(),
            selection,
            result: Eviction {
                confirmed_bytes: sizes.confirmed,
                removed_bytes: removed,
                rebase_bytes: sizes.rebase(removed, space),
                released: if has_renewals {
                    released
                } else {
                    now.reached()
                },
                ..Eviction::default()
            },
            revision,
            next: Step::Mark,
            failure: None,
        }))
    }

    /// Selects the unconfirmed values. Also returns whether the site may have renewed a live value that other nodes have.
    fn select(&self, view: &impl View, now: Elapsed) -> Result<(Selection, bool), RebaseError> {
        let (mut pinned, mut has_renewals) = (BTreeSet::new(), false);
        let earlier = self.record.eviction.as_ref();
        each_value(view, |key, row, value, all| {
            let is_confirmed = self.confirmed.covers(&value.dot);
            let is_shared = is_confirmed || earlier.is_none_or(|it| it.exposed.covers(&value.dot));
            if is_shared && !has_outlived(value, now) && self.scope.covers(key) {
                has_renewals |= row.generation(&value.dot) > 0;
                if !is_confirmed && self.record.site.len() > 1 {
                    pinned.insert(all.original(key, value.dot));
                }
            }
        })?;
        let selection = Selection {
            elapsed: now,
            confirmed: self.confirmed.clone(),
            includes_confirmed: false,
            pinned,
        };
        Ok((selection, has_renewals))
    }

    /// The bytes of the unconfirmed blocks, and of the confirmed values that they remove. Those values are gone, so they count with
    /// the mean size of the new ones.
    fn unsent_history(&self, view: &impl View) -> Result<(u64, u64), RebaseError> {
        let (mut bytes, mut puts, mut put_bytes, mut removed) = (0, 0, 0, 0);
        for entry in view.log(0) {
            let dot = entry?.dot;
            if !self.confirmed.covers(&dot)
                && let Some(block) = block(view, &dot)?
            {
                bytes += block.bytes().len() as u64;
                for op in block.ops().iter().filter(|it| it.touch().is_none()) {
                    removed += op
                        .superseded
                        .iter()
                        .filter(|it| self.confirmed.covers(it))
                        .count() as u64;
                    if let Change::Put { value, .. } = &op.change {
                        puts += 1;
                        put_bytes += (op.key.as_bytes().len() + value.len()) as u64;
                    }
                }
            }
        }
        Ok((
            bytes,
            removed * (ENTRY_BYTES + put_bytes / u64::max(puts, 1)),
        ))
    }
}
