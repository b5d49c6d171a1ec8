//! The writes that a replica has yet to get confirmed, and those that its grant has excluded.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use crdt::VersionVector;
use crdt::internal::partition::base_name;
use hoarder_proto::internal::{CopySample, Edge};
use kvdb::internal::{EdgeCopy, Excluded};
use kvdb::task::spawn_blocking;
use kvdb::{Database, DatabaseName, Dot, ExcludedWrite, Node};
use thiserror::Error;

use super::Replica;
use crate::FleetError;
use crate::driver::now;
use crate::limits::RETRY_DELAY;

/// The writes on a replica that the fleet has not confirmed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The commits of this replica and its site that remain to be sent. `None` while a database is being rebased or cannot be
    /// read, and after removal.
    pub unsent: Option<u64>,
    /// The number of [excluded writes](Replica::excluded) in each database that has any.
    pub excluded: BTreeMap<DatabaseName, u64>,
    /// The time since a member last responded, or since the start; `None` while online.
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

/// The acknowledgements that count.
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    /// The last of each holder.
    Saved,
    /// Only those of open sessions, since a holder may have been restored from a backup after any other.
    Live,
}

/// Finds what is confirmed and unsent.
pub(super) async fn measure(
    node: &Node,
    edge: &Edge,
    database: &Database,
    evidence: Evidence,
) -> CopySample {
    let copy = EdgeCopy::new(database, node.data_dir());
    let acknowledged = match evidence {
        Evidence::Saved => copy.acknowledged().await,
        Evidence::Live => node.durable(database.id()).await.into_iter().collect(),
    };
    let confirmed = edge.quorum(database.name()).confirmed(&acknowledged);
    let unsent = copy
        .unsent(&confirmed, edge.site_keys(node.peer_id()))
        .await;
    CopySample {
        confirmed,
        unsent: unsent.ok().flatten(),
        ..CopySample::default()
    }
}

pub(super) async fn with_excluded<T: Send + 'static>(
    node: &Node,
    call: impl FnOnce(&Excluded) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let excluded = Excluded::of(node.data_dir());
    spawn_blocking(move || call(&excluded)).await?
}

/// Waits until the fleet has confirmed one write, and returns whether it has.
pub async fn confirms(replica: &Replica, database: &Database, dot: Dot, timeout: Duration) -> bool {
    let (_waiting, began) = (replica.waiters.subscribe(), now());
    loop {
        let sample = measure(
            &replica.node,
            &replica.status().edge,
            database,
            Evidence::Live,
        )
        .await;
        if sample.confirmed.covers(&dot) || began.elapsed() >= timeout {
            return sample.confirmed.covers(&dot);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn commits(confirmed: &VersionVector, unsent: &VersionVector) -> u64 {
    unsent
        .iter()
        .map(|(writer, seq)| seq - confirmed.get(&writer))
        .sum()
}

impl Replica {
    /// One database's part of [`Backlog::unsent`].
    pub(crate) async fn unsent(&self, database: &Database) -> Option<u64> {
        let sample = measure(&self.node, &self.status().edge, database, Evidence::Saved).await;
        Some(commits(&sample.confirmed, &sample.unsent?))
    }

    /// `None` unless every copy is known.
    async fn samples(
        &self,
        evidence: Evidence,
    ) -> Option<Vec<(Database, VersionVector, VersionVector)>> {
        let (status, mut samples) = (self.status(), Vec::new());
        for opened in status.databases.into_values() {
            if !matches!(opened, Err(FleetError::NoDatabase)) {
                let database = opened.ok()?;
                let sample = measure(&self.node, &status.edge, &database, evidence).await;
                samples.push((database, sample.confirmed, sample.unsent?));
            }
        }
        (!status.removed && !status.edge.is_joining()).then_some(samples)
    }

    /// Counts the writes that the fleet has not confirmed.
    ///
    /// # Errors
    /// The data directory cannot be read.
    pub async fn backlog(&self) -> io::Result<Backlog> {
        let count = |(_, confirmed, unsent): &(_, _, _)| commits(confirmed, unsent);
        Ok(Backlog {
            unsent: self
                .samples(Evidence::Saved)
                .await
                .map(|all| all.iter().map(count).sum()),
            excluded: with_excluded(&self.node, Excluded::counts).await?,
            offline_for: self.status().offline_since.map(|at| at.elapsed()),
        })
    }

    /// Waits until a write quorum has every earlier write on disk, including those that came from the site's other replicas. The
    /// quorum must be reachable, even if it has confirmed them before.
    ///
    /// # Errors
    /// See [`NotSent`].
    pub async fn sent(&self, timeout: Duration) -> Result<(), NotSent> {
        let (_waiting, began, mut marks) = (self.waiters.subscribe(), now(), BTreeMap::new());
        while !self.status().removed {
            let settled = self.status().settled;
            let samples = self.samples(Evidence::Live).await;
            let mut is_sent = samples.is_some();
            for (database, confirmed, unsent) in samples.into_iter().flatten() {
                // A held delete is an earlier write too, but gets its dot only when its value has arrived.
                if EdgeCopy::new(&database, self.node.data_dir()).holds_deletes()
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
                is_sent &= confirmed.dominates(mark);
            }
            if is_sent {
                let excluded = with_excluded(&self.node, Excluded::counts)
                    .await?
                    .pop_first();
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
    /// Their files cannot be read.
    pub async fn excluded(
        &self,
        database: &DatabaseName,
        skip: u64,
    ) -> io::Result<Vec<ExcludedWrite>> {
        let name = database.clone();
        with_excluded(&self.node, move |it| it.page(&name, skip)).await
    }

    /// Deletes a database's excluded writes if there are exactly `count`, and returns whether there were. If the database has left
    /// the grant with unsent writes, this deletes its local copy too.
    ///
    /// # Errors
    /// Their files cannot be deleted.
    pub async fn discard_excluded(&self, database: &DatabaseName, count: u64) -> io::Result<bool> {
        let name = database.clone();
        let in_copy = move |it: &Excluded| {
            Ok(it.counts()?.get(&name) == Some(&count) && it.are_in_copy(&name)?)
        };
        if with_excluded(&self.node, in_copy).await? {
            let copies = self.node.databases().map_err(io::Error::other)?;
            for copy in copies.iter().filter(|it| base_name(&it.name) == *database) {
                if !self.status().edge.is_revoked(&copy.id) {
                    return Ok(false);
                }
                self.node
                    .remove_copy(&copy.name, copy.generation)
                    .await
                    .map_err(io::Error::other)?;
            }
        }
        let name = database.clone();
        with_excluded(&self.node, move |it| it.discard(&name, count)).await
    }
}
