//! Keeps the values that a running undo is about to restore.
//!
//! **The rule.** The limits hold during an undo, and evict other entries instead of those. Before it writes, the undo also frees the space
//! for the values that it will replace, so a crash leaves a trash within its limits, from which the undo can be repeated.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crdt::{DatabaseId, Dot, Key};
use kvdb_proto::internal::trash::{
    LossKind, MAX_OVERWRITTEN_BYTES, Queue, TrashTotals, TrashedValue, UndoChoice,
};
use kvdb_proto::purge::Selection;
use parking_lot::Mutex;

use crate::Entry;
use crate::clock::{now, wall_time};
use crate::store::{RocksStore, StoreError};

/// How long a protection waits for the request for the undo's next page.
const NEXT_PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Recognizes the pages of one undo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndoId {
    /// The undo's keys.
    pub selection: Selection,
    /// Its choice of values.
    pub choice: UndoChoice,
}

/// Some values, as hashes of their keys and dots.
#[derive(Debug, Default)]
struct Values {
    hashes: HashSet<u64>,
    totals: TrashTotals,
}

fn hash(key: &Key, dot: &Dot) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((
        key.as_bytes(),
        dot.replica.0,
        dot.seq,
    ))
}

impl Values {
    fn contains(&self, key: &Key, dot: &Dot) -> bool {
        self.hashes.contains(&hash(key, dot))
    }

    fn include(&mut self, other: Self) {
        self.hashes.extend(other.hashes);
        self.totals.include(&other.totals);
    }
}

/// The values that an undo restores and replaces in one database.
#[derive(Debug, Default)]
pub struct UndoPlan {
    restored: Values,
    replaced: Values,
}

impl UndoPlan {
    /// Adds an entry of the trash that the undo needs.
    pub fn restore(&mut self, lost: &TrashedValue) {
        self.restored.hashes.insert(hash(&lost.key, &lost.dot));
        self.restored.totals.add(lost);
    }

    /// Adds a live value that the undo removes. The trash keeps no value with an expiry.
    pub fn replace(&mut self, live: &Entry, kind: LossKind) {
        if live.expiry.is_none() {
            let lived_ms = wall_time().0.saturating_sub(live.stamp.unix_ms());
            self.replaced.hashes.insert(hash(&live.key, &live.dot));
            (self.replaced.totals).expect(&live.key, live.len, kind, lived_ms);
        }
    }

    /// Adds the plan of another page.
    pub fn include(&mut self, page: Self) {
        self.restored.include(page.restored);
        self.replaced.include(page.replaced);
    }
}

/// The trash cannot hold the values that an undo replaces, beside those that it restores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrashTooSmall {
    /// The size of both.
    pub needed_bytes: u64,
    /// The limit that they exceed.
    pub limit_bytes: u64,
}

#[derive(Debug)]
struct Protection {
    database: DatabaseId,
    undo: UndoId,
    plan: UndoPlan,
    /// The replaced values do not go to the trash.
    discards: AtomicBool,
    /// Set between two pages.
    awaits_page_until: Mutex<Option<Instant>>,
}

/// Protects an undo's values during one page.
#[derive(Debug)]
pub struct UndoProtection {
    protection: Arc<Protection>,
    has_next_page: bool,
}

impl UndoProtection {
    /// Keeps the protection for a while after this page.
    pub fn expect_next_page(&mut self) {
        self.has_next_page = true;
    }

    /// Keeps the values that the undo replaces out of the trash.
    pub fn discard_replaced(&self) {
        self.protection.discards.store(true, Relaxed);
    }

    /// Whether the undo replaces values.
    pub fn replaces(&self) -> bool {
        self.protection.plan.replaced.totals.entries() > 0
    }
}

impl Drop for UndoProtection {
    fn drop(&mut self) {
        let until = self.has_next_page.then(|| now() + NEXT_PAGE_TIMEOUT);
        *self.protection.awaits_page_until.lock() = until;
    }
}

/// The undos that are running on one store.
#[derive(Debug, Default)]
pub(in crate::store) struct Protections(Mutex<Vec<Arc<Protection>>>);

impl Protections {
    /// Drops the protections that have ended, and reads the others.
    fn read<T>(&self, read: impl FnOnce(&mut Vec<Arc<Protection>>) -> T) -> T {
        let mut all = self.0.lock();
        all.retain(|protection| {
            Arc::strong_count(protection) > 1 || *protection.awaits_page_until.lock() > Some(now())
        });
        read(&mut all)
    }

    pub(super) fn protects(&self, database: &DatabaseId, key: &Key, dot: &Dot) -> bool {
        self.read(|all| {
            let mut own = all.iter().filter(|it| it.database == *database);
            own.any(|it| it.plan.restored.contains(key, dot))
        })
    }

    /// Removes the values that an undo discards.
    pub(in crate::store) fn filter(&self, database: &DatabaseId, lost: &mut Vec<TrashedValue>) {
        self.read(|all| {
            let own = all.iter().filter(|it| it.database == *database);
            for protection in own.filter(|it| it.discards.load(Relaxed)) {
                lost.retain(|value| !protection.plan.replaced.contains(&value.key, &value.dot));
            }
        });
    }

    fn sum(&self, part: impl Fn(&Protection) -> Option<TrashTotals>) -> TrashTotals {
        self.read(|all| {
            let mut sum = TrashTotals::default();
            for totals in all.iter().filter_map(|it| part(it)) {
                sum.include(&totals);
            }
            sum
        })
    }

    /// The replaced values that will go to the trash.
    fn incoming(&self) -> TrashTotals {
        self.sum(|it| (!it.discards.load(Relaxed)).then_some(it.plan.replaced.totals))
    }
}

impl RocksStore {
    /// Protects the values of a plan, in place of those of an abandoned attempt at the same undo.
    pub(crate) fn protect(
        &self,
        database: DatabaseId,
        undo: UndoId,
        plan: UndoPlan,
    ) -> UndoProtection {
        let protection = Arc::new(Protection {
            database,
            undo,
            plan,
            discards: AtomicBool::new(false),
            awaits_page_until: Mutex::default(),
        });
        self.0.trash.protections.read(|all| {
            all.retain(|other| {
                Arc::strong_count(other) > 1
                    || other.database != database
                    || other.undo != protection.undo
            });
            all.push(Arc::clone(&protection));
        });
        UndoProtection {
            protection,
            has_next_page: false,
        }
    }

    /// The protection that an earlier page has left, unless it has ended.
    pub(crate) fn resume_protection(
        &self,
        database: DatabaseId,
        undo: &UndoId,
    ) -> Option<UndoProtection> {
        let is_it = |it: &&Arc<Protection>| it.database == database && it.undo == *undo;
        let protections = &self.0.trash.protections;
        let protection = protections.read(|all| all.iter().rfind(is_it).cloned())?;
        Some(UndoProtection {
            protection,
            has_next_page: false,
        })
    }

    /// Checks that a trash with this limit can hold all values of the running undos. A low disk records nothing, and so needs no space.
    pub(crate) fn check_undo_capacity(&self, limit: u64) -> Result<(), TrashTooSmall> {
        let protections = &self.0.trash.protections;
        let mut needed = protections.sum(|it| Some(it.plan.restored.totals));
        needed.include(&protections.incoming());
        if !self.0.trash.is_recording() || needed.excess(Queue::Overwritten, limit) == 0 {
            return Ok(());
        }
        Err(if needed.bytes() > limit {
            TrashTooSmall {
                needed_bytes: needed.bytes(),
                limit_bytes: limit,
            }
        } else {
            TrashTooSmall {
                needed_bytes: needed.of(Queue::Overwritten).bytes,
                limit_bytes: MAX_OVERWRITTEN_BYTES,
            }
        })
    }

    /// Evicts as much as the values that the running undos replace will take.
    pub(crate) fn free_space_for_undos(&self, limit: u64) -> Result<(), StoreError> {
        if !self.0.trash.is_recording() {
            return Ok(());
        }
        let incoming = self.0.trash.protections.incoming();
        self.trim_trash_before(&incoming, limit, wall_time())
    }
}
