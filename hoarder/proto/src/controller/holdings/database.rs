//! The controller's state for each database, and the indexes that bound and schedule work on them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use crate::claims::{Holding, Readiness};
use crate::controller::context::{Context, Fence};
use crate::limits::{DEFAULT_HOLDERS, RECONCILE_BATCH};
use crate::registry::{Claim, Stage};
use crate::wire::Cover;
use crate::{Moment, Output};

/// One database at this node. Most databases are idle, so the larger transient parts are boxed.
#[derive(Debug)]
pub(crate) struct Database {
    /// The phase: idle, joining, ready or leaving.
    pub(crate) holding: Holding,
    pub(crate) claim: ClaimWrite,
    /// After a failed write of the claim: when to try again.
    pub(crate) claim_retry: Option<Moment>,
    /// When this node last wrote a claim for a copy that had never been ready.
    pub(crate) joined: Option<Moment>,
    pub(crate) merging: Merging,
    /// N and W in force here; `None` until the settings are known.
    pub(crate) sizes: Option<Sizes>,
    /// Used only while voters do not change by agreement.
    pub(crate) admission: Option<Box<AdmissionFence>>,
    /// Deferred `Cover` requests from members. Each gets its response once this node has the blocks that it names.
    pub(crate) questions: Vec<DeferredCover>,
    pub(crate) declined: Option<Declined>,
    /// The readiness last logged.
    pub(crate) logged: Readiness,
}

/// The fence that delays this node's first acknowledgement as a holder.
#[derive(Debug)]
pub(crate) struct AdmissionFence {
    pub(crate) fence: Fence,
    pub(crate) opened: Option<Moment>,
}

/// A member's `Cover` request that awaits its response.
#[derive(Debug)]
pub(crate) struct DeferredCover {
    pub(crate) from: PeerId,
    pub(crate) cover: Cover,
}

/// The latest write of this node's claim.
#[derive(Debug)]
pub(crate) enum ClaimWrite {
    /// No write has succeeded since startup, or the latest one failed.
    Unknown,
    /// The write with this token is in progress. `None` removes the claim.
    Writing(u64, Option<Claim>),
    /// The claim is on this node's disk, and included in this version of the registry.
    Written(VersionVector),
}

/// Whether the local replica accepts blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Merging {
    Running,
    /// Waits for the response to the `Freeze` with this number.
    Freezing(u64),
    Frozen,
}

/// The number of holders N and the write quorum W.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) holders: u8,
    pub(crate) quorum: u8,
}

impl Sizes {
    /// The N and W in force, given their previous values. `None` if the database does not exist.
    pub(super) fn of(cx: &Context, database: &DatabaseId, before: Option<Self>) -> Option<Self> {
        let settings = cx.registry.live(database)?.settings;
        let mut holders = settings.holders;
        let mut quorum = settings.write_quorum();
        match cx.registry.agreed(database) {
            // A higher W applies at once, unless it must wait for more voters. A lower one applies once it is agreed.
            Some(it) if it.current.peers.len() < holders.into() => quorum = it.copies,
            Some(it) => quorum = quorum.max(it.copies),
            None => quorum = before.map_or(quorum, |it| it.quorum.max(quorum)),
        }
        if cx
            .registry
            .stage(database)
            .is_some_and(|it| it < Stage::Full)
            && cx.agrees_on_voters()
        {
            let declined = cx.registry.declined(database);
            let is_eligible =
                |peer: &&PeerId| cx.registry.store(peer).is_some() && !declined.contains(peer);
            let members = cx.topology.candidates.keys().filter(is_eligible);
            holders = holders.max(Stage::fitting(members.count()).sizes().0);
        }
        Some(Self { holders, quorum })
    }
}

/// Whether enough voters are live for a joiner to catch up.
pub(crate) fn has_sources(cx: &Context, database: &DatabaseId) -> bool {
    let holders = cx.registry.holders(database);
    holders.configuration.current.peers.is_empty()
        || holders.is_complete_with(|peer| cx.membership.live().contains(peer))
}

/// A measurement of the free space on disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MeasuredSpace {
    pub(crate) bytes: u64,
    pub(crate) at: Moment,
}

/// A database that this node has no space for.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Declined {
    /// When this node last wrote or removed its `declined` record in the registry.
    pub(crate) written: Option<Moment>,
    /// The free space after the copy was deleted.
    pub(crate) left: Option<MeasuredSpace>,
}

impl Database {
    fn new(id: DatabaseId, has_data: bool) -> Self {
        Self {
            holding: Holding::new(id, has_data),
            claim: ClaimWrite::Unknown,
            claim_retry: None,
            joined: None,
            merging: Merging::Running,
            sizes: None,
            admission: None,
            questions: Vec::new(),
            declined: None,
            logged: Readiness::None,
        }
    }
}

/// All databases known to this node. The sets are derived from the entries by [`Self::index`], so that no input scans them all.
#[derive(Debug, Default)]
pub(crate) struct Databases {
    pub(crate) all: BTreeMap<DatabaseId, Database>,
    pub(crate) joining: BTreeSet<DatabaseId>,
    leaving: BTreeSet<DatabaseId>,
    /// The joining databases that count against `max_joining`: those that have not caught up, and have a read quorum to copy from.
    copying: BTreeSet<DatabaseId>,
    /// The databases with an admission fence. Reconciled whenever a member's registry advances.
    pub(crate) fenced: BTreeSet<DatabaseId>,
    /// The databases with a join, a handoff or other work pending. Reconciled on every tick and acknowledgement.
    pub(crate) unsettled: BTreeSet<DatabaseId>,
    /// The last database that [`Self::next_unsettled`] returned, if more follow.
    scheduled: Option<DatabaseId>,
    /// The databases that wait for a free slot to join or, in `to_leave`, to hand off.
    pub(crate) to_join: BTreeSet<DatabaseId>,
    pub(crate) to_leave: BTreeSet<DatabaseId>,
    /// The databases of claim writes in progress, by token.
    pub(crate) claim_writes: BTreeMap<u64, DatabaseId>,
}

impl Databases {
    pub(crate) fn get(&self, id: &DatabaseId) -> Option<&Database> {
        self.all.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: &DatabaseId) -> Option<&mut Database> {
        self.all.get_mut(id)
    }

    pub(crate) fn holding(&self, id: &DatabaseId) -> Option<&Holding> {
        self.get(id).map(|database| &database.holding)
    }

    pub(crate) fn holding_mut(&mut self, id: &DatabaseId) -> Option<&mut Holding> {
        Some(&mut self.get_mut(id)?.holding)
    }

    /// Whether the database is known and passes the test.
    pub(crate) fn is(&self, id: &DatabaseId, test: impl FnOnce(&Database) -> bool) -> bool {
        self.get(id).is_some_and(test)
    }

    pub(crate) fn holding_is(&self, id: &DatabaseId, test: impl FnOnce(&Holding) -> bool) -> bool {
        self.holding(id).is_some_and(test)
    }

    pub(crate) fn entry(&mut self, id: DatabaseId) -> &mut Database {
        self.all
            .entry(id)
            .or_insert_with(|| Database::new(id, false))
    }

    /// Registers a database found on disk.
    pub(crate) fn found(&mut self, id: DatabaseId) {
        let database = self.entry(id);
        if database.holding.is_idle() {
            database.holding = Holding::new(id, true);
        }
    }

    pub(crate) fn joins(&self) -> usize {
        self.copying.len()
    }

    pub(crate) fn leaves(&self) -> usize {
        self.leaving.len()
    }

    /// The unsettled databases to reconcile on this tick.
    pub(super) fn next_unsettled(&mut self) -> Vec<DatabaseId> {
        let start = self.scheduled.map_or(Bound::Unbounded, Bound::Excluded);
        let following = self.unsettled.range((start, Bound::Unbounded));
        let next: Vec<_> = following.take(RECONCILE_BATCH).copied().collect();
        self.scheduled = next.get(RECONCILE_BATCH - 1).copied();
        next
    }

    /// Updates the indexes after an entry changed or was removed.
    pub(crate) fn index(
        &mut self,
        cx: &Context,
        id: DatabaseId,
        desired: bool,
        blocks_calls: bool,
    ) {
        let is = |test: fn(&Database) -> bool| self.all.get(&id).is_some_and(test);
        let joining = is(|database| database.holding.is_joining());
        let leaving = is(|database| database.holding.readiness() == Readiness::Leaving);
        let copying = joining && !is(|it| it.holding.has_caught_up()) && has_sources(cx, &id);
        let fenced = is(|it| it.admission.is_some());
        let surplus = !desired && is(|database| database.holding.has_data());
        let pending = is(|database| database.claim_retry.is_some());
        let unsettled = joining || leaving || fenced || surplus || pending || blocks_calls;
        for (set, member) in [
            (&mut self.joining, joining),
            (&mut self.leaving, leaving),
            (&mut self.copying, copying),
            (&mut self.fenced, fenced),
            (&mut self.unsettled, unsettled),
        ] {
            if member {
                set.insert(id);
            } else {
                set.remove(&id);
            }
        }
    }

    pub(crate) fn readiness(&self, database: &DatabaseId) -> Readiness {
        self.holding(database)
            .map_or(Readiness::None, Holding::readiness)
    }

    /// Whether this node has a copy of the database, open or closed.
    pub(crate) fn has_data(&self, database: &DatabaseId) -> bool {
        self.holding_is(database, Holding::has_data)
    }

    /// The number of holders N in force at this node.
    pub(crate) fn holders_of(&self, database: &DatabaseId) -> u8 {
        let sizes = self.get(database).and_then(|state| state.sizes);
        sizes.map_or(DEFAULT_HOLDERS, |sizes| sizes.holders)
    }

    /// The write quorum W in force at this node.
    pub(crate) fn write_quorum(&self, database: &DatabaseId) -> u8 {
        let sizes = self.get(database).and_then(|state| state.sizes);
        sizes.map_or(DEFAULT_HOLDERS, |sizes| sizes.quorum)
    }

    /// Whether merging into the database is paused.
    pub(crate) fn stands_still(&self, database: &DatabaseId) -> bool {
        self.is(database, |state| state.merging != Merging::Running)
    }

    /// Whether the join is paused until space is free.
    pub(crate) fn is_paused(&self, database: &DatabaseId) -> bool {
        self.stands_still(database) && self.holding_is(database, Holding::is_joining)
    }

    /// Whether `Cover` requests for the database are waiting for a response.
    pub(crate) fn is_asked(&self, database: &DatabaseId) -> bool {
        self.is(database, |state| !state.questions.is_empty())
    }

    /// Stops merging into a database.
    pub(super) fn freeze(&mut self, cx: &mut Context, database: DatabaseId) {
        let number = cx.out.id();
        self.entry(database).merging = Merging::Freezing(number);
        cx.out.push(Output::Freeze(database, number));
    }

    pub(super) fn thaw(&mut self, cx: &mut Context, database: DatabaseId) {
        self.entry(database).merging = Merging::Running;
        cx.out.push(Output::Thaw(database));
    }
}
