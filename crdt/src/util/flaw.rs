//! The injectable bugs that are no part of the API. The lists in `mutation` are released, so new bugs go here.

use super::mutation::mutations;

mutations! {
    /// An injectable bug, like a [`Mutation`](super::Mutation).
    Flaw:
    RetryPlain "fleet-retry-plain" "A client's retry is a second plain attempt."
    RepeatPlain "fleet-repeat-plain" "A member makes a second plain attempt when a proxy repeats the first."
    ReroutePlain "fleet-reroute-plain" "A member sends a plain attempt to a second holder after an unknown outcome."
    RetryUnfenced "fleet-retry-unfenced" "A retry is agreed in one round, without a fence."
    FenceIgnored "fleet-fence-ignored" "A holder commits a plain attempt although it has the request's fence."
    OfflineValueRaisesAttempt "fleet-offline-value-raises-attempt" "A plain attempt is stamped above a later value that passed no quorum check."
    EndedAttemptForgotten "fleet-ended-attempt-forgotten" "An agreed write that replaces an attempt does not end the higher ones."
    RetryKeysUnrecorded "fleet-retry-keys-unrecorded" "A holder finds a plain attempt in a snapshot only if it has the block of an attempt."
    PurgeSkipsTrash "purge-skips-trash" "A purge erases nothing from the trash."
    TrashHorizonIgnored "trash-horizon-ignored" "Each repetition of a purge erases the trash again."
    RepairKeepsTrashHorizon "repair-keeps-trash-horizon" "The trash keeps its horizon after a repair from a copy that lacks it."
    QuickestWriterDecides "group-quickest-writer-decides" "A ticket's bearer asks the first writer that responds for admission."
    SilentWriterAwaited "group-silent-writer-awaited" "A ticket's bearer waits for every named writer, however long it is silent."
    RevocationDropped "group-revocation-dropped" "A full roster ignores further revocations."
    VisitUnawaited "expiry-visit-unawaited" "A subscriber deletes expired values although another has not synced since their expiry."
    VisitsForgotten "expiry-visits-forgotten" "A subscriber deletes expired values only while all others are connected."
    RosterChangeIgnored "expiry-roster-change-ignored" "The count of synced subscribers goes on after one of them has left."
    UpdateUnawaited "expiry-update-unawaited" "A subscriber deletes an expired update before its author has merged a concurrent renewal."
    FirstCopyIsBlocks "first-copy-is-blocks" "A newcomer gets the history instead of rows."
    HubForgetsUnmet "group-hub-forgets-unmet" "A reader discards history that a subscriber which it has never met may need."
    MoversUnawaited "expiry-movers-unawaited" "A new group deletes expired values before the nodes of the old one have moved."
    MoveMergesUnasked "group-move-merges-unasked" "A node that moves to a new group merges its extra blocks without being told to."
    OldBlocksCount "group-old-blocks-count" "A new group accepts the blocks that its writers signed in the old one."
    PurgeOutlivesMove "group-purge-outlives-move" "A node spreads its old group's purge in the new one."
    PurgeErasesArrivals "group-purge-erases-arrivals" "A purge from before a node's arrival erases values that the group never had."
    OwnerUnchecked "group-owner-unchecked" "An owned group accepts any writer's changes of the roster."
    PurgerUnchecked "group-purger-unchecked" "An owned group accepts any writer's purge."
    OwnerLeaves "group-owner-leaves" "The owner of a group unsubscribes unforced."
    ReaderLeavesAlone "group-reader-leaves-alone" "A reader unsubscribes on the last acknowledgement of an absent writer."
    UsedTicketAdmits "group-used-ticket-admits" "A ticket admits further nodes after its last use."
    BearerRefused "group-bearer-refused" "A ticket whose last use is taken also refuses the nodes that have used it."
}

#[cfg(not(feature = "mutations"))]
impl Flaw {
    /// Whether this flaw is switched on.
    #[inline]
    #[must_use]
    pub const fn is_active(self) -> bool {
        false
    }
}

#[cfg(feature = "mutations")]
mod switch {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::Flaw;

    const NONE: u8 = u8::MAX;
    static ACTIVE: AtomicU8 = AtomicU8::new(NONE);

    impl Flaw {
        /// Whether this flaw is switched on.
        #[must_use]
        pub fn is_active(self) -> bool {
            ACTIVE.load(Ordering::Relaxed) == self as u8
        }

        /// Switches on one flaw for the whole process, or none.
        pub fn switch(flaw: Option<Self>) {
            ACTIVE.store(flaw.map_or(NONE, |it| it as u8), Ordering::SeqCst);
        }
    }
}
