//! The writes that a replica has yet to get confirmed, and those that its grant has excluded.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use crdt::{VersionVector, View as _};
use hoarder_proto::internal::CopyRecords;
use kvdb::internal::{
    Authors, CopyPhase, CopyRecord, EdgeCopy, EdgeStore, RebaseError, excluded_page, unsent_blocks,
};
use kvdb::{Database, DatabaseName, Dot, ExcludedWrite};
use thiserror::Error;

use super::driver::delete_copy;
use super::{Replica, ReplicaStatus};
use crate::FleetError;
use crate::driver::now;
use crate::limits::RETRY_DELAY;

/// The writes on a replica that the fleet has not confirmed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The commits of this replica and its site that remain to be sent. `None` while a database cannot be read, and after removal.
    pub unsent: Option<u64>,
    /// The number of [excluded writes](Replica::excluded) in each database that has any.
    pub excluded: BTreeMap<DatabaseName, u64>,
    /// The number of [lost writes](Replica::lost) in each database that has any.
    pub lost: BTreeMap<DatabaseName, u64>,
    /// The expired and deleted values that this replica has ever dropped for lack of space, before the fleet confirmed them.
    pub dropped: u64,
    /// How long no member has responded, also across restarts; `None` while online.
    pub offline_for: Option<Duration>,
}

/// Why a replica's writes are not all confirmed. It keeps them.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The time is up. Sending continues.
    #[error(
        "the fleet has not confirmed this replica's writes in time; they stay here until it has"
    )]
    TimedOut,
    /// The grant has excluded writes to this database.
    #[error(
        "the grant has excluded writes to {0}; export and discard them with `kvdb replicas excluded --db {0}`"
    )]
    Excluded(DatabaseName),
    /// The fleet has removed this replica.
    #[error("this replica was removed from its fleet; recover its writes with `kvdb export`")]
    Removed,
    /// The excluded writes cannot be listed.
    #[error("cannot list the excluded writes: {0}")]
    Storage(#[from] io::Error),
}

/// Which of the holders' acknowledgements count toward confirming a write.
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    /// The last acknowledgement of each holder, even if it is disconnected.
    Saved,
    /// Only the acknowledgements in open sessions. A holder may have been restored from a backup since an earlier session.
    Live,
}

fn counts(records: &CopyRecords, authors: Authors) -> BTreeMap<DatabaseName, u64> {
    let mut counts = BTreeMap::new();
    for record in records.values().filter(|it| it.count(authors) > 0) {
        *counts.entry(record.name.base_name()).or_default() += record.count(authors);
    }
    counts
}

fn commits(confirmed: &VersionVector, unsent: &VersionVector) -> u64 {
    unsent
        .iter()
        .map(|(writer, seq)| seq - confirmed.get(&writer))
        .sum()
}

impl Replica {
    fn store(&self) -> EdgeStore {
        EdgeStore(self.node.clone())
    }

    async fn confirmed(&self, database: &Database, evidence: Evidence) -> VersionVector {
        let sessions = self.store().sessions(database.id()).await;
        let acknowledged = match evidence {
            Evidence::Saved => sessions.acknowledged,
            Evidence::Live => sessions
                .open
                .into_iter()
                .map(|(peer, it)| (peer, it.durable))
                .collect(),
        };
        self.status()
            .edge
            .quorum(database.name())
            .confirmed(&acknowledged)
    }

    /// Returns the version vectors of the confirmed blocks, and of this replica's and its site's blocks beyond them.
    async fn measure(
        &self,
        database: &Database,
        evidence: Evidence,
    ) -> Option<(VersionVector, VersionVector)> {
        let confirmed = self.confirmed(database, evidence).await;
        let database = database.clone();
        let site = self.status().records.get(&database.id())?.site.clone();
        let measure = EdgeCopy::new(&database).whole_view(move |view| {
            let unsent = unsent_blocks(&view.state()?, &confirmed, &site);
            Ok((confirmed, unsent))
        });
        measure.await.ok()
    }

    /// One database's part of [`Backlog::unsent`].
    pub(crate) async fn unsent(&self, database: &Database) -> Option<u64> {
        let (confirmed, unsent) = self.measure(database, Evidence::Saved).await?;
        Some(commits(&confirmed, &unsent))
    }

    /// Measures every granted copy; `None` if any is unreadable or in transition, or the replica is joining or removed.
    async fn samples(
        &self,
        evidence: Evidence,
    ) -> Option<Vec<(Database, VersionVector, VersionVector)>> {
        let status = self.status();
        let mut samples = Vec::new();
        for opened in status.databases.into_values() {
            if !matches!(opened, Err(FleetError::NoDatabase)) {
                let database = opened.ok()?;
                let (confirmed, unsent) = self.measure(&database, evidence).await?;
                samples.push((database, confirmed, unsent));
            }
        }
        // A copy that was just removed from the grant has not listed its excluded writes yet, so the result would be incomplete.
        let unlisted = status
            .records
            .values()
            .filter(|it| matches!(it.phase, CopyPhase::Granted | CopyPhase::Unconfirmed));
        (!status.removed && !status.edge.is_joining() && unlisted.count() == samples.len())
            .then_some(samples)
    }

    /// Counts the writes that the fleet has not confirmed.
    ///
    /// # Errors
    /// The data directory cannot be read.
    pub async fn backlog(&self) -> io::Result<Backlog> {
        let count = |(_, confirmed, unsent): &(_, _, _)| commits(confirmed, unsent);
        let records = self.store().records().await.map_err(io::Error::other)?;
        Ok(Backlog {
            unsent: self
                .samples(Evidence::Saved)
                .await
                .map(|all| all.iter().map(count).sum()),
            excluded: counts(&records, Authors::Site),
            lost: counts(&records, Authors::Others),
            dropped: records.values().map(|it| it.dropped).sum(),
            offline_for: self
                .status()
                .offline_since
                .map(|(at, before)| before + at.elapsed()),
        })
    }

    /// Waits until a write quorum has every earlier write on disk, including those that came from the site's other replicas. The
    /// quorum must be reachable, even if it has confirmed them before, and the first copy must have arrived.
    ///
    /// # Errors
    /// See [`NotSent`].
    pub async fn sent(&self, timeout: Duration) -> Result<(), NotSent> {
        let _waiting = self.signals.wait();
        let began = now();
        let mut marks = BTreeMap::new();
        while !self.status().removed {
            let ReplicaStatus {
                settled, records, ..
            } = self.status();
            let samples = self.samples(Evidence::Live).await;
            let mut is_sent = samples.is_some() && self.status().incomplete().is_none();
            for (database, confirmed, unsent) in samples.into_iter().flatten() {
                // A delete that waits for its value to arrive is an earlier write too, but has no dot yet, so the copy does not
                // count as sent.
                if records
                    .get(&database.id())
                    .is_none_or(|it| it.holds_deletes)
                    && settled.get(&database.id()).is_none_or(|at| *at < began)
                {
                    marks.remove(&database.id());
                    is_sent = false;
                    continue;
                }
                let mark = marks.entry(database.id()).or_insert_with(|| unsent.clone());
                // A rebase gives the writes new dots.
                if !database.merged().dominates(mark) {
                    *mark = unsent;
                }
                if !confirmed.dominates(mark) {
                    is_sent = false;
                    database.hurry().await;
                }
            }
            // A rebase may have ended since the last status.
            if is_sent
                && let stored = self.store().records().await.map_err(io::Error::other)?
                && stored == *records
            {
                let excluded = counts(&stored, Authors::Site).pop_first();
                return excluded.map_or(Ok(()), |(name, _)| Err(NotSent::Excluded(name)));
            }
            if began.elapsed() >= timeout {
                return Err(NotSent::TimedOut);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(NotSent::Removed)
    }

    /// A page of the writes that this replica acknowledged, and that a narrower grant then kept out of the fleet. It starts after
    /// the first `skip`, and is empty at the end.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn excluded(
        &self,
        database: &DatabaseName,
        skip: u64,
    ) -> io::Result<Vec<ExcludedWrite>> {
        self.page(database, Authors::Site, skip).await
    }

    /// As [`Self::excluded`], for other nodes' writes that this replica had and a restored fleet lacks. Each leaves the list when the
    /// fleet regains it.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn lost(&self, database: &DatabaseName, skip: u64) -> io::Result<Vec<ExcludedWrite>> {
        self.page(database, Authors::Others, skip).await
    }

    /// Deletes a database's excluded writes if there are exactly `count`, and returns whether there were. If the database has left
    /// the grant, this deletes its local copy too.
    ///
    /// # Errors
    /// The store cannot be written.
    pub async fn discard_excluded(&self, database: &DatabaseName, count: u64) -> io::Result<bool> {
        self.discard(database, Authors::Site, count)
            .await
            .map_err(io::Error::other)
    }

    /// As `discard_excluded`, for [lost writes](Self::lost). The local copy is kept.
    ///
    /// # Errors
    /// The store cannot be written.
    pub async fn discard_lost(&self, database: &DatabaseName, count: u64) -> io::Result<bool> {
        self.discard(database, Authors::Others, count)
            .await
            .map_err(io::Error::other)
    }

    /// The records of all partitions and generations of a name.
    async fn records_of(&self, database: &DatabaseName) -> Result<Vec<CopyRecord>, RebaseError> {
        let all = self.store().records().await?.into_values();
        Ok(all
            .filter(|record| record.name == *database || record.name.base_name() == *database)
            .collect())
    }

    async fn page(
        &self,
        database: &DatabaseName,
        authors: Authors,
        skip: u64,
    ) -> io::Result<Vec<ExcludedWrite>> {
        let _unchanged = self.signals.records.lock().await;
        let copies = self.records_of(database).await.map_err(io::Error::other)?;
        let store = self.store();
        let page = store.with(move |records| Ok(excluded_page(records, &copies, authors, skip)));
        page.await.map_err(io::Error::other)?
    }

    async fn discard(
        &self,
        database: &DatabaseName,
        authors: Authors,
        count: u64,
    ) -> Result<bool, RebaseError> {
        let _exclusive = self.signals.records.lock().await;
        let copies = self.records_of(database).await?;
        let store = self.store();
        if copies.iter().map(|it| it.count(authors)).sum::<u64>() != count {
            return Ok(false);
        }
        for mut record in copies {
            match authors {
                Authors::Site => record.excluded = 0,
                Authors::Others => record.lost = 0,
            }
            if authors == Authors::Site && record.is_revoked() {
                delete_copy(&store, record).await?;
            } else {
                store.store(record).await?;
            }
        }
        self.signals.hurry.notify_one();
        store.erase().await.map(|()| true)
    }

    /// Waits until the fleet has confirmed one write, and returns whether it has.
    #[doc(hidden, alias = "internal")]
    pub async fn confirms(&self, database: &Database, dot: Dot, timeout: Duration) -> bool {
        let _waiting = self.signals.wait();
        let began = now();
        database.hurry().await;
        loop {
            let is_confirmed = self.confirmed(database, Evidence::Live).await.covers(&dot);
            if is_confirmed || began.elapsed() >= timeout {
                return is_confirmed;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
