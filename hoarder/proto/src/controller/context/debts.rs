//! The disk syncs that a voter owes for chosen proposals.
//!
//! A conditional write is confirmed once a write quorum has its proposal on disk and its blocks merged, even if those are not synced yet.
//! Quorum checks compare only what is on disk, so a voter with unsynced blocks delays its reports until it has synced them. The decider's
//! checks are exempt, because the decider merges the blocks before it confirms. After a power failure, a voter cannot know whether it had
//! merged an unfinished proposal, so it counts in no read quorum until the holders have finished that proposal. See
//! `docs/design/agreement.md`.

use std::collections::BTreeMap;

use crdt::mutation::Defect;
use crdt::{DatabaseId, Dot, VersionVector};
use kvdb_proto::PeerId;

use crate::Moment;
use crate::limits::{MAX_DEFERRED_REPORTS, MERGE_SYNC_DELAY};

/// A member's request for a report.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReportRequest {
    pub(crate) from: PeerId,
    pub(crate) id: u64,
}

#[derive(Debug)]
struct Debt {
    /// The last block of the proposal.
    last: Dot,
    cause: Cause,
}

#[derive(Debug)]
enum Cause {
    /// The blocks are merged, but not yet synced to disk.
    Merged {
        /// The holder that confirms the proposal, unless this node no longer knows it.
        decider: Option<PeerId>,
        /// When to start a sync, unless one has been started.
        due: Option<Moment>,
        requests: Vec<ReportRequest>,
    },
    /// The proposal was found unfinished on disk at startup.
    Inherited,
}

/// At most one debt for each database: a voter syncs the next proposal before it votes, which also syncs the previous proposal's blocks.
#[derive(Debug, Default)]
pub(crate) struct Debts(BTreeMap<DatabaseId, Debt>);

impl Debts {
    pub(crate) fn inherit(&mut self, database: DatabaseId, last: Dot) {
        let cause = Cause::Inherited;
        self.0.insert(database, Debt { last, cause });
    }

    /// Records merged but unsynced blocks. The sync is delayed, because it would hold up the sync of a client's next proposal.
    pub(crate) fn merged(
        &mut self,
        database: DatabaseId,
        last: Dot,
        decider: Option<PeerId>,
        now: Moment,
    ) {
        let requests = self.remove(&database);
        let due = Some(now + MERGE_SYNC_DELAY);
        let cause = Cause::Merged {
            decider,
            due,
            requests,
        };
        self.0.insert(database, Debt { last, cause });
    }

    /// Whether a report would omit blocks that may be confirmed.
    pub(crate) fn owes_sync(&self, database: &DatabaseId) -> bool {
        let debt = self.0.get(database);
        debt.is_some_and(|debt| matches!(debt.cause, Cause::Merged { .. }))
    }

    /// The last block of a proposal that was found unfinished at startup.
    pub(crate) fn inherited(&self, database: &DatabaseId) -> Option<Dot> {
        let debt = self.0.get(database)?;
        matches!(debt.cause, Cause::Inherited).then_some(debt.last)
    }

    pub(crate) fn databases(&self) -> impl Iterator<Item = DatabaseId> {
        self.0.keys().copied()
    }

    /// Returns whether a request for a report must wait for the sync, and if so makes the sync due now. Requests beyond the limit are
    /// dropped, and their senders retry. The decider's quorum checks never wait. That is safe because only a ready holder runs checks: a
    /// decider that has lost its disk sends other requests, which do wait.
    pub(crate) fn defer(
        &mut self,
        database: &DatabaseId,
        request: ReportRequest,
        is_check: bool,
        now: Moment,
    ) -> bool {
        match self.0.get_mut(database).map(|it| &mut it.cause) {
            Some(Cause::Merged { decider, .. }) if is_check && *decider == Some(request.from) => {
                false
            }
            Some(Cause::Merged { due, requests, .. }) if !Defect::ReportOmitsMerged.is_active() => {
                *due = due.and(Some(now));
                if requests.len() < MAX_DEFERRED_REPORTS {
                    requests.push(request);
                }
                true
            }
            _ => false,
        }
    }

    /// Clears the debt if `durable` covers it, and returns the deferred requests.
    pub(crate) fn repay(
        &mut self,
        database: &DatabaseId,
        durable: &VersionVector,
    ) -> Vec<ReportRequest> {
        match self.0.get(database) {
            Some(debt) if durable.covers(&debt.last) => self.remove(database),
            _ => Vec::new(),
        }
    }

    pub(crate) fn remove(&mut self, database: &DatabaseId) -> Vec<ReportRequest> {
        match self.0.remove(database).map(|it| it.cause) {
            Some(Cause::Merged { requests, .. }) => requests,
            Some(Cause::Inherited) | None => Vec::new(),
        }
    }

    pub(crate) fn next_sync(&self) -> Option<Moment> {
        let due = |debt: &Debt| match debt.cause {
            Cause::Merged { due, .. } => due,
            Cause::Inherited => None,
        };
        self.0.values().filter_map(due).min()
    }

    /// The databases that the driver must sync now.
    pub(crate) fn take_due(&mut self, now: Moment) -> Vec<DatabaseId> {
        let take = |(database, debt): (&DatabaseId, &mut Debt)| match &mut debt.cause {
            Cause::Merged { due, .. } => due.take_if(|at| now >= *at).map(|_| *database),
            Cause::Inherited => None,
        };
        self.0.iter_mut().filter_map(take).collect()
    }
}
