//! Mutation testing: deliberate bugs, enabled one at a time to show that tests and checkers detect them.
//!
//! Without the cargo feature `mutations`, [`active`] is a constant `false` and the bugs are compiled out.

macro_rules! mutations {
    ($(#[$attribute:meta])* $kind:ident: $($variant:ident $name:literal $about:literal)*) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum $kind {
            $(#[doc = $about] $variant,)*
        }

        impl $kind {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// What it breaks.
            #[must_use]
            pub const fn about(self) -> &'static str {
                match self { $(Self::$variant => $about,)* }
            }

            /// Looks up a variant by its command-line name.
            #[must_use]
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|one| one.name() == name)
            }
        }
    };
}

mutations! {
    /// An injectable bug. This enum is exhaustive and cannot grow: add new bugs to [`Defect`].
    Mutation:
    MergeBeforeParents "merge-before-parents" "A block is merged although a parent is not."
    MergeBeforeSuperseded "merge-before-superseded" "A block is merged although a dot that it supersedes is not."
    MergeOutOfSeq "merge-out-of-seq" "A block is merged although its writer's block before it is not."
    DuplicateMerged "duplicate-merged" "A block that is merged already is merged again."
    SupersededKept "superseded-kept" "Merging leaves the first of the superseded siblings alive."
    SeenForgotten "seen-forgotten" "A write over several siblings supersedes all but one."
    TombstoneTakesAll "tombstone-takes-all" "A delete removes concurrent puts too."
    TieByArrival "tie-by-arrival" "Of two siblings with one stamp the one that came first wins."
    WinnerBySeq "winner-by-seq" "Siblings are ordered by seq and not by stamp."
    ExpiryIgnored "expiry-ignored" "An expired sibling is still seen."
    HeadsKeepParents "heads-keep-parents" "A parent stays a head."
    HeadsDropConcurrent "heads-drop-concurrent" "A merged block replaces all heads."
    ParentsForgotten "parents-forgotten" "A new block names one head as its parent and not all."
    DigestNotLowered "digest-not-lowered" "A superseded sibling stays in the digest."
    KeysNotLowered "keys-not-lowered" "A key that is gone is still counted."
    ClockNotRaised "clock-not-raised" "Merging a block does not raise the clock."
    ClockUnbounded "clock-unbounded" "Stamps of others push the clock without bound."
    NonceFixed "nonce-fixed" "A replica keeps its id over a restart, whatever the disk has lost."
    NonceReadBack "nonce-read-back" "A replica goes on under the id that it finds on its disk."
    SeqReused "seq-reused" "A writer gives its second seq twice."
    BatchTorn "batch-torn" "A batch becomes two blocks."
    RequestForgotten "request-forgotten" "The outcome of a request is not recorded."
    RequestReplaced "request-replaced" "A later answer to a request replaces the first."
    PendingUnchecked "pending-unchecked" "A block released from the pool is merged without looking at what else it waits for."
    PendingKept "pending-kept" "A block in the pool is never released."
    LogSkips "log-skips" "The log leaves a revision out."
    EffectsBeforeSync "effects-before-sync" "A synced commit is answered without its sync."
    EffectsOfFailedCommit "effects-of-failed-commit" "Replies and publications go out although the commit failed."
    DurableBeforeSync "durable-before-sync" "A version vector entry is reported as durable before its sync."
    DurableIsMerged "durable-is-merged" "Peers are told of merged entries as if they were durable."
    ReplicaKeptAfterFailedRead "replica-kept-after-failed-read" "After a failed read the replica goes on with what it had begun."
    PoisonForgotten "poison-forgotten" "After a failed commit the store goes on."
    CreditKept "credit-kept" "A peer never gets its credit back."
    ReconnectedUnoffered "reconnected-unoffered" "After a reconnection no database is offered."
    MissingSkipped "missing-skipped" "The log is read from one block behind the first that a peer lacks."
    ForeignBlockTaken "foreign-block-taken" "A block of another database is merged."
    GossipBlockLost "gossip-block-lost" "A block that comes by gossip is not delivered."
    SnapshotUnstaged "snapshot-unstaged" "Rows of a snapshot are seen before its switch."
    SnapshotOtherView "snapshot-other-view" "A snapshot goes on with another view than the one that it began with."
    SnapshotNewRows "snapshot-new-rows" "A join does not pass by rows that came while it was under way."
    SnapshotRequestsLost "snapshot-requests-lost" "A snapshot brings no outcomes of requests."
    SnapshotHeadsAdded "snapshot-heads-added" "The heads of a snapshot are added to those that are here."
    TruncatedUnheld "truncated-unheld" "History is dropped that no other node has on disk."
    TokenAcrossReset "token-across-reset" "A watch goes on from a token of before a snapshot's switch."
    WatchedDeleteMissed "watched-delete-missed" "Watchers are not told of a key that is gone."
    ConditionIgnored "condition-ignored" "A write is done although its condition does not hold."
    SeenIgnored "seen-ignored" "A write that names what it has seen supersedes all else too."
    OwnForgotten "own-forgotten" "A write that names what it has seen drops its writer's other values."
    UpkeepTakesAll "upkeep-takes-all" "What has not expired is deleted together with what has."
    ForgottenEarly "forgotten-early" "Outcomes of requests are forgotten before their time."
    AnnouncementIgnored "announcement-ignored" "An announcement of something unknown starts no sync."
    FleetOneLess "fleet-one-less" "A write is confirmed with one holder less than it asks for."
    FleetUnreadyCounts "fleet-unready-counts" "A holder that is still joining counts for the confirmation."
    FleetServesAtOnce "fleet-serves-at-once" "A joiner is ready before it has caught up."
    FleetAsksNobody "fleet-asks-nobody" "A returning holder is content with what it has itself, whatever its store is."
    FleetComparesNothing "fleet-compares-nothing" "The registry is not compared with anybody's."
    FleetReleasesAlone "fleet-releases-alone" "A holder lets go without a single yes."
    FleetYesToAll "fleet-yes-to-all" "A holder says yes to what it does not cover."
    FleetAllDecide "fleet-all-decide" "Every ready holder decides conditional writes."
    FleetStaleServes "fleet-stale-serves" "A holder that is not ready just now answers everybody."
    FleetImageUnnoticed "fleet-image-unnoticed" "An older image of a store passes for the store."
    FleetStoreIgnored "fleet-store-ignored" "What a member has counts, whatever store it is on."
    FleetSettlesAtOnce "fleet-settles-at-once" "A member claims right after its start."
    FleetLoweredAtOnce "fleet-lowered-at-once" "A lower number of holders is acted on before more than half know of it."
    FleetUnseasonedCounts "fleet-unseasoned-counts" "A registry on an empty store counts in a comparison."
    FleetWeakerRetry "fleet-weaker-retry" "A retry that asks for more joins an attempt that asked for less."
    FleetPauseUnnoticed "fleet-pause-unnoticed" "After a pause a holder is as ready as before."
    FleetDrainIgnored "fleet-drain-ignored" "A member that is to hold nothing goes on holding databases."
    FleetClaimHere "fleet-claim-here" "A claim counts once it is on this disk, and not on those of more than half."
    FleetReleasesUnasked "fleet-releases-unasked" "A yes counts whatever was asked, and however long ago."
    FleetNeverFreezes "fleet-never-freezes" "A member moves databases while it sees hardly anybody."
    FleetLeastRaised "fleet-least-raised" "The least number of holders is raised while one may still confirm with fewer."
}

mutations! {
    /// An injectable bug, like a [`Mutation`], in an enum that can grow.
    #[non_exhaustive]
    Defect:
    ReadSkipsQuorum "fleet-read-skips-quorum" "A default read is served without the quorum check."
    WriteSkipsQuorum "fleet-write-skips-quorum" "A write is committed without the quorum check."
    QuorumFromHolders "fleet-quorum-from-holders" "The read quorum intersects the number of holders, not the write quorum."
    LeaseNeverExpires "fleet-lease-never-expires" "A holder trusts its view of the holder set after its lease has expired."
    CheckWaitsForAll "fleet-check-waits-for-all" "The quorum check waits for every holder."
    NoFastFailover "fleet-no-fast-failover" "Forwarding waits for the full timeout before it tries the next holder."
    ReplacesAtOnce "fleet-replaces-at-once" "An absent holder is replaced at once although a write quorum remains."
}

#[cfg(not(feature = "mutations"))]
impl Defect {
    /// Whether this defect is switched on.
    #[inline]
    #[must_use]
    pub const fn is_active(self) -> bool {
        false
    }
}

/// Whether the mutation is enabled.
#[cfg(not(feature = "mutations"))]
#[inline]
#[must_use]
pub const fn active(_: Mutation) -> bool {
    false
}

#[cfg(feature = "mutations")]
pub use switch::{active, switch};

#[cfg(feature = "mutations")]
mod switch {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::{Defect, Mutation};

    const NONE: u8 = u8::MAX;
    static ACTIVE: AtomicU8 = AtomicU8::new(NONE);
    static ACTIVE_DEFECT: AtomicU8 = AtomicU8::new(NONE);

    impl Defect {
        /// Whether this defect is switched on.
        #[must_use]
        pub fn is_active(self) -> bool {
            ACTIVE_DEFECT.load(Ordering::Relaxed) == self as u8
        }

        /// Switches on one defect for the whole process, or none.
        pub fn switch(defect: Option<Self>) {
            ACTIVE_DEFECT.store(defect.map_or(NONE, |defect| defect as u8), Ordering::SeqCst);
        }
    }

    /// Whether the mutation is enabled.
    #[must_use]
    pub fn active(mutation: Mutation) -> bool {
        ACTIVE.load(Ordering::Relaxed) == mutation as u8
    }

    /// Enables one mutation for the whole process, or none.
    pub fn switch(mutation: Option<Mutation>) {
        ACTIVE.store(mutation.map_or(NONE, |mutation| mutation as u8), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::{Defect, Mutation};

    #[test]
    fn names_are_unique() {
        for one in Mutation::ALL {
            assert_eq!(Mutation::named(one.name()), Some(*one));
        }
        for one in Defect::ALL {
            assert_eq!((Defect::named(one.name()), Mutation::named(one.name())), (Some(*one), None));
        }
    }
}
