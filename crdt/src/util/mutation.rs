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

            /// A description of the bug.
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
pub(super) use mutations;

mutations! {
    /// An injectable bug. This enum is exhaustive and cannot grow: new bugs are internal.
    Mutation:
    MergeBeforeParents "merge-before-parents" "A block is merged before its parent."
    MergeBeforeSuperseded "merge-before-superseded" "A block is merged before a dot that it supersedes."
    MergeOutOfSeq "merge-out-of-seq" "A block is merged before its writer's previous block."
    DuplicateMerged "duplicate-merged" "A block is merged twice."
    SupersededKept "superseded-kept" "Merging leaves the first of the superseded siblings alive."
    SeenForgotten "seen-forgotten" "A write over several siblings supersedes all but one."
    TombstoneTakesAll "tombstone-takes-all" "A delete removes concurrent puts too."
    TieByArrival "tie-by-arrival" "Siblings with equal stamps are ranked by arrival order."
    WinnerBySeq "winner-by-seq" "Siblings are ordered by seq and not by stamp."
    ExpiryIgnored "expiry-ignored" "An expired sibling stays visible."
    HeadsKeepParents "heads-keep-parents" "A parent stays a head."
    HeadsDropConcurrent "heads-drop-concurrent" "A merged block replaces all heads."
    ParentsForgotten "parents-forgotten" "A new block links to only one of the heads."
    DigestNotLowered "digest-not-lowered" "A superseded sibling stays in the digest."
    KeysNotLowered "keys-not-lowered" "A deleted key is still counted."
    ClockNotRaised "clock-not-raised" "Merging a block does not raise the clock."
    ClockUnbounded "clock-unbounded" "Remote stamps advance the clock without bound."
    NonceFixed "nonce-fixed" "A replica keeps its id across a restart that lost writes."
    NonceReadBack "nonce-read-back" "A replica reuses the id stored on its disk."
    SeqReused "seq-reused" "A writer assigns its second seq twice."
    BatchTorn "batch-torn" "A batch becomes two blocks."
    RequestForgotten "request-forgotten" "The outcome of a request is not recorded."
    RequestReplaced "request-replaced" "A request's record names the copy that was merged last."
    PendingUnchecked "pending-unchecked" "A pending block is merged without checking its other dependencies."
    PendingKept "pending-kept" "A pending block is never released."
    LogSkips "log-skips" "The log skips a revision."
    EffectsBeforeSync "effects-before-sync" "A synced commit is acknowledged without an fsync."
    EffectsOfFailedCommit "effects-of-failed-commit" "Replies and publications go out although the commit failed."
    DurableBeforeSync "durable-before-sync" "A version vector entry is reported as durable before its sync."
    DurableIsMerged "durable-is-merged" "Merged entries are advertised as durable."
    ReplicaKeptAfterFailedRead "replica-kept-after-failed-read" "A replica continues its turn after a failed read."
    PoisonForgotten "poison-forgotten" "The store continues after a failed commit."
    CreditKept "credit-kept" "A peer's flow-control credit is never returned."
    ReconnectedUnoffered "reconnected-unoffered" "After a reconnection no database is offered."
    MissingSkipped "missing-skipped" "Sync skips the first block that a peer lacks."
    ForeignBlockTaken "foreign-block-taken" "A block of another database is merged."
    GossipBlockLost "gossip-block-lost" "Gossiped blocks are not delivered."
    SnapshotUnstaged "snapshot-unstaged" "Snapshot rows are visible before the switch."
    SnapshotOtherView "snapshot-other-view" "A snapshot transfer resumes from a different view."
    SnapshotNewRows "snapshot-new-rows" "A snapshot join does not skip rows that were written during the join."
    SnapshotRequestsLost "snapshot-requests-lost" "A snapshot omits request outcomes."
    SnapshotHeadsAdded "snapshot-heads-added" "Snapshot heads are added to the local heads instead of joined."
    TruncatedUnheld "truncated-unheld" "Compaction drops history that no other node has on disk."
    TokenAcrossReset "token-across-reset" "A watch resumes from a token that predates a snapshot switch."
    WatchedDeleteMissed "watched-delete-missed" "Watchers are not notified of deletes."
    ConditionIgnored "condition-ignored" "A write is applied although its condition fails."
    SeenIgnored "seen-ignored" "A write with seen dots also supersedes unseen siblings."
    OwnForgotten "own-forgotten" "A write with seen dots drops its writer's other values."
    UpkeepTakesAll "upkeep-takes-all" "Expiry also deletes unexpired siblings."
    ForgottenEarly "forgotten-early" "Request outcomes are discarded too early."
    AnnouncementIgnored "announcement-ignored" "Neither an announcement nor a missing acknowledgement starts a sync."
    FleetOneLess "fleet-one-less" "A write is confirmed with one acknowledgement too few."
    FleetUnreadyCounts "fleet-unready-counts" "A holder that is still joining counts for the confirmation."
    FleetServesAtOnce "fleet-serves-at-once" "A joiner is ready before it has caught up."
    FleetAsksNobody "fleet-asks-nobody" "A returning holder trusts its own copy even if its store changed."
    FleetComparesNothing "fleet-compares-nothing" "The registry is not synced with other members."
    FleetReleasesAlone "fleet-releases-alone" "A holder deletes its copy without any hand-off confirmation."
    FleetYesToAll "fleet-yes-to-all" "A holder confirms a hand-off of blocks that it lacks."
    FleetAllDecide "fleet-all-decide" "Every ready holder decides conditional writes."
    FleetStaleServes "fleet-stale-serves" "A stale holder serves all unconditional calls."
    FleetImageUnnoticed "fleet-image-unnoticed" "A rolled-back store goes undetected."
    FleetStoreIgnored "fleet-store-ignored" "A member's report counts even if its store changed."
    FleetSettlesAtOnce "fleet-settles-at-once" "A member claims databases without waiting for the settle window."
    FleetLoweredAtOnce "fleet-lowered-at-once" "A change of voters finishes before the other holders know of it."
    FleetUnseasonedCounts "fleet-unseasoned-counts" "An empty store counts in a registry sync."
    FleetWeakerRetry "fleet-weaker-retry" "A retry with stronger durability joins a weaker attempt."
    FleetPauseUnnoticed "fleet-pause-unnoticed" "A holder stays ready after a pause."
    FleetDrainIgnored "fleet-drain-ignored" "A draining member keeps its databases."
    FleetClaimHere "fleet-claim-here" "A claim counts before a majority has stored it."
    FleetReleasesUnasked "fleet-releases-unasked" "A hand-off accepts confirmations of earlier attempts."
    FleetNeverFreezes "fleet-never-freezes" "A member moves databases while fewer than half of the members are live."
    FleetLeastRaised "fleet-least-raised" "A change of voters finishes before the new quorum has the earlier writes."
}

mutations! {
    /// An injectable bug, like a [`Mutation`].
    #[non_exhaustive]
    Defect:
    ReadSkipsQuorum "fleet-read-skips-quorum" "A default read is served without the quorum check."
    WriteSkipsQuorum "fleet-write-skips-quorum" "A write is committed without the quorum check."
    QuorumFromHolders "fleet-quorum-from-holders" "The read quorum intersects the number of holders, not the write quorum."
    LeaseNeverExpires "fleet-lease-never-expires" "A holder trusts its view of the holder set after its lease has expired."
    ReadLeaseNeverExpires "fleet-read-lease-never-expires" "A holder skips the quorum check after its read lease has expired."
    WriteIgnoresReadLease "fleet-write-ignores-read-lease" "A write is confirmed before the holders of read leases have it."
    CheckWaitsForAll "fleet-check-waits-for-all" "The quorum check waits for every holder."
    NoFastFailover "fleet-no-fast-failover" "Forwarding waits for the full timeout before it tries the next holder."
    ReplacesAtOnce "fleet-replaces-at-once" "An absent holder is replaced at once although a write quorum remains."
    InvitationNotReserved "fleet-invitation-not-reserved" "An invitation counts as unused until its redemption is on disk."
    ListingSkipsQuorum "fleet-listing-skips-quorum" "Listings, sibling reads and watches open without the quorum check."
    ListingNoFailover "fleet-listing-no-failover" "A forwarded listing waits for an unresponsive holder until it times out."
    WatchResumesFromNow "fleet-watch-resumes-from-now" "A watch that fails over skips the changes since its last event."
    CheckNeverSyncs "fleet-check-never-syncs" "A quorum check waits for a local write that is never synced."
    ProposalNotRecovered "fleet-proposal-not-recovered" "A new decider ignores its predecessor's unfinished proposal."
    ProposalMergedEarly "fleet-proposal-merged-early" "A decider merges its proposal without a quorum of votes."
    DeciderNeverSuspected "fleet-decider-never-suspected" "Conditional writes wait for a decider that makes no progress."
    LateCopyStays "late-copy-stays" "The second copy of a request stays visible."
    AbsentDeleteUnrecorded "absent-delete-unrecorded" "A delete that finds nothing leaves no request record."
    ClockTrusted "fleet-clock-trusted" "A member trusts its own clock against the others."
    SuspendUnnoticed "fleet-suspend-unnoticed" "A holder keeps its leases across a suspend."
    TouchByArrival "touch-by-arrival" "The touch that is merged last wins."
    ExpiryUnchecked "expiry-unchecked" "A node deletes expired values without consulting other nodes."
    DelegationUnchecked "fleet-delegation-unchecked" "A holder commits delegated writes before it has caught up with their sender."
    LongLeasePromisedShort "fleet-long-lease-promised-short" "The grantor of a long read lease keeps its promise only as long as for a short one."
    RefusalUnrecorded "refusal-unrecorded" "A failed condition leaves no request record."
    RecordsUnheld "records-unheld" "Request records are discarded although a holder is absent."
    CopiesByValue "copies-by-value" "The second copy of a request is removed if no sibling has its value."
    SmallSkewKept "fleet-small-skew-kept" "A member uses its own clock if that is within 5 s of the fleet's time."
    ReplicasUnawaited "expiry-replicas-unawaited" "A holder deletes expired values while an edge replica is offline."
    DecisionNotAdopted "fleet-decision-not-adopted" "A new coordinator ignores its predecessor's proposal."
    JointIgnored "fleet-joint-ignored" "During a change of voters, quorums hold only among the old voters."
    DeleteUnordered "fleet-delete-unordered" "A default delete is committed without agreement."
    UnseenPutReplaced "fleet-unseen-put-replaced" "An agreed write outranks an overlapping put, and the next one replaces that put."
    ReportOmitsMerged "fleet-report-omits-merged" "A voter reports its state before the chosen blocks that it has merged are on disk."
    OutageTrusted "fleet-outage-trusted" "Values expire at once by the length of an outage that the system clocks suggest."
    ReaderKeepsRefused "group-reader-keeps-refused" "A read-only subscriber keeps the writes that every writer has refused."
    ReaderRelaysAll "group-reader-relays-all" "A node accepts any block from a read-only subscriber."
    MirrorUnpreserved "mirror-unpreserved" "Local commits change the mirror while a node catches up."
    MirrorValueUnawaited "mirror-value-unawaited" "A range counts as equal although one of its values has arrived only in part."
    DataBeforeRights "group-data-before-rights" "A connection carries blocks before its rosters are exchanged."
    LeavesOnOldAcks "group-leaves-on-old-acks" "A writer unsubscribes on acknowledgements from before it began to leave."
    UnseenRemovalLifted "group-unseen-removal-lifted" "A readmission also cancels the removals that it has not seen."
    VoucherOutlivesRemoval "group-ticket-outlives-removal" "A writer redeems another's ticket although it knows of a later restriction."
    RevocationIgnored "group-revocation-ignored" "A writer redeems a ticket that it knows to be revoked."
    ReadmissionMerges "group-readmission-merges" "A new ticket lets a node's refused writes in."
    ReadersUnawaited "group-readers-unawaited" "A node reports that it has caught up although a connected reader has more."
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
        ACTIVE.store(
            mutation.map_or(NONE, |mutation| mutation as u8),
            Ordering::SeqCst,
        );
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
            assert_eq!(
                (Defect::named(one.name()), Mutation::named(one.name())),
                (Some(*one), None)
            );
        }
    }
}
