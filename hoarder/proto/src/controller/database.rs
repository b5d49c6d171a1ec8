//! The controller's state for each database, and the indexes that bound and schedule work on them.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::decider::Decider;
use super::disk_space::Declined;
use super::lease::Fence;
use super::quorum::Check;
use crate::Moment;
use crate::claims::{Eviction, Holding, Readiness};
use crate::registry::{Claim, Settings};
use crate::wire::Cover;

/// One database at this node. Most databases are idle, so the larger transient parts are boxed.
#[derive(Debug)]
pub(super) struct Database {
    /// The phase: idle, joining, ready or leaving.
    pub(super) holding: Holding,
    pub(super) claim: ClaimWrite,
    /// After a failed write of the claim: when to try again.
    pub(super) claim_retry: Option<Moment>,
    pub(super) merging: Merging,
    /// N and W in force here; `None` until the settings are known.
    pub(super) sizes: Option<Sizes>,
    /// Holds back a lower N or W.
    pub(super) lowering: Option<Box<(Sizes, Fence)>>,
    /// Holds back this node's first acknowledgement as a holder.
    pub(super) admission: Option<Box<Fence>>,
    /// Requests from members that are answered once this node has the blocks they name.
    pub(super) questions: Vec<(PeerId, Cover)>,
    /// Uncommitted writes that wait for enough holders, or for this node to take over as decider.
    pub(super) held: Vec<u64>,
    pub(super) check: Option<Box<Check>>,
    pub(super) decider: Option<Box<Decider>>,
    pub(super) eviction: Option<Box<Eviction>>,
    pub(super) declined: Option<Declined>,
    /// The readiness last logged.
    pub(super) logged: Readiness,
}

/// The latest write of this node's claim.
#[derive(Debug)]
pub(super) enum ClaimWrite {
    /// None has succeeded since the start.
    Unknown,
    /// In progress under this token; `None` removes the claim.
    Writing(u64, Option<Claim>),
    /// On disk here, and covered by this version of the registry.
    Written(VersionVector),
}

/// Whether the local replica accepts blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Merging {
    Running,
    /// Waits for the response to the `Freeze` with this number.
    Freezing(u64),
    Frozen,
}

/// The number of holders N and the write quorum W.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sizes {
    pub(super) holders: u8,
    pub(super) quorum: u8,
}

impl Sizes {
    pub(super) fn of(settings: &Settings) -> Self {
        Self {
            holders: settings.holders,
            quorum: settings.write_quorum(),
        }
    }
}

impl Database {
    fn new(id: DatabaseId, has_data: bool) -> Self {
        Self {
            holding: Holding::new(id, has_data),
            claim: ClaimWrite::Unknown,
            claim_retry: None,
            merging: Merging::Running,
            sizes: None,
            lowering: None,
            admission: None,
            questions: Vec::new(),
            held: Vec::new(),
            check: None,
            decider: None,
            eviction: None,
            declined: None,
            logged: Readiness::None,
        }
    }

    /// Whether calls wait for this node to catch up with other holders.
    pub(super) fn blocks_calls(&self) -> bool {
        self.check.is_some() || !self.held.is_empty()
    }
}

/// All databases known to this node. The sets are derived from the entries by [`Self::index`], so that no input scans them all.
#[derive(Debug, Default)]
pub(super) struct Databases {
    pub(super) all: BTreeMap<DatabaseId, Database>,
    pub(super) joining: BTreeSet<DatabaseId>,
    leaving: BTreeSet<DatabaseId>,
    /// Joiners that have their copy and only wait for leases to expire; they free their slot.
    copied: BTreeSet<DatabaseId>,
    /// Reconciled whenever a member's registry advances.
    pub(super) fenced: BTreeSet<DatabaseId>,
    /// Reconciled on every tick and acknowledgement.
    pub(super) unsettled: BTreeSet<DatabaseId>,
    /// Queued for a free slot.
    pub(super) to_join: BTreeSet<DatabaseId>,
    pub(super) to_leave: BTreeSet<DatabaseId>,
}

impl Databases {
    pub(super) fn get(&self, id: &DatabaseId) -> Option<&Database> {
        self.all.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &DatabaseId) -> Option<&mut Database> {
        self.all.get_mut(id)
    }

    pub(super) fn holding(&self, id: &DatabaseId) -> Option<&Holding> {
        self.get(id).map(|database| &database.holding)
    }

    pub(super) fn holding_mut(&mut self, id: &DatabaseId) -> Option<&mut Holding> {
        Some(&mut self.get_mut(id)?.holding)
    }

    pub(super) fn eviction(&self, id: &DatabaseId) -> Option<&Eviction> {
        self.get(id)?.eviction.as_deref()
    }

    pub(super) fn eviction_mut(&mut self, id: &DatabaseId) -> Option<&mut Eviction> {
        self.get_mut(id)?.eviction.as_deref_mut()
    }

    pub(super) fn check_mut(&mut self, id: &DatabaseId) -> Option<&mut Check> {
        self.get_mut(id)?.check.as_deref_mut()
    }

    /// Whether the database is known and passes the test.
    pub(super) fn is(&self, id: &DatabaseId, test: impl FnOnce(&Database) -> bool) -> bool {
        self.get(id).is_some_and(test)
    }

    pub(super) fn holding_is(&self, id: &DatabaseId, test: impl FnOnce(&Holding) -> bool) -> bool {
        self.holding(id).is_some_and(test)
    }

    pub(super) fn entry(&mut self, id: DatabaseId) -> &mut Database {
        self.all
            .entry(id)
            .or_insert_with(|| Database::new(id, false))
    }

    /// Registers a database found on disk.
    pub(super) fn found(&mut self, id: DatabaseId) {
        let database = self.entry(id);
        if database.holding.is_idle() {
            database.holding = Holding::new(id, true);
        }
    }

    pub(super) fn joins(&self) -> usize {
        self.joining.len().saturating_sub(self.copied.len())
    }

    pub(super) fn leaves(&self) -> usize {
        self.leaving.len()
    }

    /// Updates the indexes after an entry changed or was removed.
    pub(super) fn index(&mut self, id: DatabaseId, desired: bool) {
        let is = |test: fn(&Database) -> bool| self.all.get(&id).is_some_and(test);
        let joining = is(|database| database.holding.is_joining());
        let leaving = is(|database| database.holding.readiness() == Readiness::Leaving);
        let copied = is(|database| {
            database
                .admission
                .as_deref()
                .is_some_and(Fence::is_expiring)
        });
        let fenced = is(|database| database.admission.is_some() || database.lowering.is_some());
        let surplus = !desired && is(|database| database.holding.has_data());
        let pending = is(|database| {
            database.claim_retry.is_some() || database.eviction.is_some() || database.blocks_calls()
        });
        let unsettled = joining || leaving || fenced || surplus || pending;
        for (set, member) in [
            (&mut self.joining, joining),
            (&mut self.leaving, leaving),
            (&mut self.copied, copied),
            (&mut self.fenced, fenced && !copied),
            (&mut self.unsettled, unsettled),
        ] {
            if member {
                set.insert(id);
            } else {
                set.remove(&id);
            }
        }
    }
}
