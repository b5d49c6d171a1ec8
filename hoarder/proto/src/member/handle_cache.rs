//! Tracks open databases and decides how many to evict.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use crdt::DatabaseId;

use crate::Moment;

/// The last use of an open database. Sorts by time first, which is the LRU order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LastUse {
    pub(super) at: Moment,
    pub(super) database: DatabaseId,
}

/// The handle of an open database, and when it was last used.
#[derive(Debug)]
struct CachedHandle<H> {
    handle: H,
    used: Moment,
}

/// An LRU cache of at most `limit` database handles, including those being opened or closed.
#[derive(Debug)]
pub(super) struct HandleCache<H> {
    limit: usize,
    open: BTreeMap<DatabaseId, CachedHandle<H>>,
    /// The open databases by their last use.
    ages: BTreeSet<LastUse>,
    opening: BTreeSet<DatabaseId>,
    closing: BTreeSet<DatabaseId>,
    /// Databases that wait for a slot, in request order.
    wanted: VecDeque<DatabaseId>,
    queued: BTreeSet<DatabaseId>,
}

impl<H> HandleCache<H> {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            open: BTreeMap::new(),
            ages: BTreeSet::new(),
            opening: BTreeSet::new(),
            closing: BTreeSet::new(),
            wanted: VecDeque::new(),
            queued: BTreeSet::new(),
        }
    }

    pub(super) fn get(&self, database: &DatabaseId) -> Option<&H> {
        self.open.get(database).map(|it| &it.handle)
    }

    /// Records a use, and returns the handle.
    pub(super) fn touch(&mut self, database: &DatabaseId, now: Moment) -> Option<&H> {
        let CachedHandle { handle, used } = self.open.get_mut(database)?;
        let database = *database;
        self.ages.remove(&LastUse {
            at: *used,
            database,
        });
        self.ages.insert(LastUse { at: now, database });
        *used = now;
        Some(handle)
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    /// How many more may be opened at once.
    fn free_slots(&self) -> usize {
        self.limit
            .saturating_sub(self.open.len() + self.opening.len() + self.closing.len())
    }

    pub(super) fn after(&self, start: Option<DatabaseId>) -> impl Iterator<Item = DatabaseId> + '_ {
        let start = start.map_or(Bound::Unbounded, Bound::Excluded);
        self.open
            .range((start, Bound::Unbounded))
            .map(|(database, _)| *database)
    }

    /// Queues a database for opening, unless it is open or queued.
    pub(super) fn want(&mut self, database: DatabaseId) {
        if !self.open.contains_key(&database)
            && !self.opening.contains(&database)
            && self.queued.insert(database)
        {
            self.wanted.push_back(database);
        }
    }

    /// The next database to open, if a slot is free. Call `opened` or `failed` afterwards.
    pub(super) fn begin(&mut self) -> Option<DatabaseId> {
        if self.free_slots() == 0 {
            return None;
        }
        // A close in progress must finish first.
        let at = self
            .wanted
            .iter()
            .position(|database| !self.closing.contains(database))?;
        let database = self.wanted.remove(at)?;
        self.queued.remove(&database);
        self.opening.insert(database);
        Some(database)
    }

    pub(super) fn opened(&mut self, database: DatabaseId, handle: H, now: Moment) {
        self.opening.remove(&database);
        self.remove(&database);
        self.ages.insert(LastUse { at: now, database });
        self.open
            .insert(database, CachedHandle { handle, used: now });
    }

    pub(super) fn failed(&mut self, database: &DatabaseId) {
        self.opening.remove(database);
    }

    /// Whether an open or a close is in progress.
    pub(super) fn is_changing(&self, database: &DatabaseId) -> bool {
        self.opening.contains(database) || self.closing.contains(database)
    }

    pub(super) fn is_closed(&self, database: &DatabaseId) -> bool {
        !self.open.contains_key(database) && !self.is_changing(database)
    }

    /// Whether the database is queued or being opened.
    pub(super) fn is_wanted(&self, database: &DatabaseId) -> bool {
        self.opening.contains(database) || self.queued.contains(database)
    }

    /// The number of evictions that the queued databases still need.
    pub(super) fn missing(&self) -> usize {
        self.wanted
            .len()
            .saturating_sub(self.free_slots() + self.closing.len())
    }

    /// The least recently used database after the given position, with its last use.
    pub(super) fn oldest(&self, after: Option<LastUse>) -> Option<LastUse> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.ages.range((start, Bound::Unbounded)).next().copied()
    }

    /// Takes a handle for closing. Call `closed` afterwards.
    pub(super) fn close(&mut self, database: &DatabaseId) -> Option<H> {
        let handle = self.remove(database)?;
        self.closing.insert(*database);
        Some(handle)
    }

    pub(super) fn closed(&mut self, database: &DatabaseId) {
        self.closing.remove(database);
    }

    /// Removes a database from the queue.
    pub(super) fn cancel(&mut self, database: &DatabaseId) {
        if self.queued.remove(database) {
            self.wanted.retain(|wanted| wanted != database);
        }
    }

    pub(super) fn remove(&mut self, database: &DatabaseId) -> Option<H> {
        let CachedHandle { handle, used } = self.open.remove(database)?;
        self.ages.remove(&LastUse {
            at: used,
            database: *database,
        });
        Some(handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> DatabaseId {
        DatabaseId([number; 32])
    }

    fn at(seconds: u64) -> Moment {
        Moment::from_secs(seconds)
    }

    fn used(at: Moment, database: DatabaseId) -> LastUse {
        LastUse { at, database }
    }

    /// Fills the free slots.
    fn open(opened: &mut HandleCache<u8>, now: Moment) -> Vec<DatabaseId> {
        let begun: Vec<DatabaseId> = std::iter::from_fn(|| opened.begin()).collect();
        for database in &begun {
            opened.opened(*database, 0, now);
        }
        begun
    }

    #[test]
    fn open_and_changing_databases_stay_within_the_limit() {
        let mut opened = HandleCache::new(4);
        (0..5).for_each(|number| opened.want(id(number)));
        // A repeated request opens it once.
        opened.want(id(0));
        assert_eq!(open(&mut opened, at(1)), (0..4).map(id).collect::<Vec<_>>());
        assert_eq!(
            (opened.len(), opened.missing(), opened.begin()),
            (4, 1, None)
        );
        opened.touch(&id(0), at(2));
        assert_eq!(
            opened.oldest(None),
            Some(used(at(1), id(1))),
            "the oldest use first"
        );
        assert_eq!(
            opened.oldest(Some(used(at(1), id(3)))),
            Some(used(at(2), id(0)))
        );
        assert_eq!(opened.oldest(Some(used(at(2), id(0)))), None);
        assert_eq!(opened.close(&id(1)), Some(0));
        // It keeps its slot until it is closed.
        assert_eq!((opened.missing(), opened.begin()), (0, None));
        opened.closed(&id(1));
        assert_eq!(open(&mut opened, at(3)), [id(4)]);
    }

    #[test]
    fn database_wanted_while_closing_reopens_without_blocking_others() {
        let mut opened = HandleCache::new(2);
        opened.want(id(1));
        open(&mut opened, at(1));
        opened.close(&id(1));
        opened.want(id(1));
        opened.want(id(2));
        assert_eq!(opened.begin(), Some(id(2)), "one slot is free");
        assert_eq!(opened.begin(), None);
        opened.closed(&id(1));
        assert_eq!(opened.begin(), Some(id(1)));
        opened.failed(&id(1));
        assert_eq!((opened.begin(), opened.free_slots()), (None, 1));
    }
}
