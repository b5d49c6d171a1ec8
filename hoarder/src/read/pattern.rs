//! A level-triggered watch of many databases.
//!
//! Every node reports the version vector checksums of its copies, open or closed. Whenever a holder's checksum differs from the one
//! in a database's cursor, a *visit* reads that database from the cursor with an ordinary watch, and closes it again. A database
//! without a reporting holder is polled. Reports only decide when to read, so a lost or late report cannot make a cursor skip a change.
//! A step of the clock expires or revives values without a write, so it causes a visit of every database.

mod catalog;
mod clock;
mod cursor;
pub(crate) mod feed;
mod visit;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::{DatabaseId, DatabaseName};
use futures::stream::{self, BoxStream, SelectAll, StreamExt as _};
use kvdb::internal::ChecksumReport;
use kvdb::{PeerId, WatchFrom, WatchOptions};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::{FailureKind, ReadFailure, ReadStream, StreamDemand, WatchUpdate};
use crate::limits::WATCH_POSITION_INTERVAL;
use crate::local::LocalCopies;
use crate::{Fleet, driver};
use catalog::{Catalog, incarnation};
use clock::ClockSteps;
pub use cursor::DatabaseCursor;
use cursor::Position;
use visit::{Progress, Target, Visit};

/// Concurrent visits in each [`Lane`].
const MAX_VISITS: usize = 8;
/// Events that wait for the client.
const MAX_QUEUED_EVENTS: usize = 32;
/// The interval between catalog refreshes and between checkpoints, and the delay before the first retry.
const TICK: Duration = Duration::from_secs(1);
/// The longest time between polls or retries of a database.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How long a new watch waits for reports before it polls.
const REPORT_GRACE: Duration = Duration::from_secs(5);
/// Consecutive failed visits that make a database unavailable. The first may only have lost its holder.
const MAX_FAILURES: u32 = 2;

type Output = mpsc::Sender<Result<PatternUpdate, ReadFailure>>;

/// A watch of all databases whose names pass a test.
pub struct PatternWatch {
    /// `None` on a standalone node or an edge replica.
    pub(crate) fleet: Option<Fleet>,
    pub(crate) copies: LocalCopies,
    pub(crate) demand: StreamDemand,
    /// Selects the databases. A partitioned database is tested by its own name, not by those of its partitions.
    pub matches: Arc<dyn Fn(&DatabaseName) -> bool + Send + Sync>,
    /// `from` applies to the databases that exist at the start and have no cursor. Later ones are listed.
    pub options: WatchOptions,
    /// The time allowed for opening each read.
    pub deadline: Duration,
}

/// An item of a [`PatternWatch`].
#[derive(Debug)]
pub enum PatternUpdate {
    /// An event or a new position in one database.
    Event {
        /// The database.
        database: DatabaseName,
        /// The event, if any.
        update: Box<WatchUpdate>,
        /// The [`DatabaseCursor`], if it has changed.
        cursor: Option<String>,
    },
    /// The database no longer exists, and its cursor is void.
    Dropped(DatabaseName),
    /// The database cannot be read. The watch keeps trying.
    Unavailable(DatabaseName, ReadFailure),
    /// Every available database has a position. Sent once.
    Ready,
    /// Follows activity within a second, and serves as the keep-alive.
    Checkpoint,
}

impl PatternWatch {
    /// Starts the watch. It ignores the cursors of databases that do not match.
    ///
    /// # Errors
    /// The set of databases is unknown.
    pub async fn open(
        self,
        mut cursors: BTreeMap<DatabaseName, DatabaseCursor>,
    ) -> Result<ReadStream<PatternUpdate>, ReadFailure> {
        // With an outdated registry, newer databases would appear to be dropped.
        if let Some(fleet) = &self.fleet {
            fleet.sync_registry(self.deadline).await?;
        }
        let mut catalog = Catalog::default();
        catalog.refresh(&self).await?;
        cursors.retain(|name, _| (self.matches)(name));
        let resumed = cursors.into_iter();
        let mut databases: BTreeMap<_, _> = resumed
            .map(|(name, cursor)| (name, Followed::at(cursor)))
            .collect();
        for (name, parts) in &catalog.databases {
            if let (WatchFrom::Now, Some(incarnation)) = (self.options.from, incarnation(parts)) {
                databases.entry(name.clone()).or_insert_with(|| Followed {
                    starts_now: true,
                    ..Followed::unlisted(incarnation)
                });
            }
        }
        let (output, mut updates) = mpsc::channel(MAX_QUEUED_EVENTS);
        let mut scheduler = Scheduler {
            clock: ClockSteps::new(&self.copies.node),
            watch: Arc::new(self),
            output,
            catalog,
            databases,
            feeds: SelectAll::new(),
            reports: BTreeMap::new(),
            changed: Lane::default(),
            background: Lane::default(),
            checkpoint: Some(driver::now()),
            is_ready: false,
            is_settled: false,
        };
        // As tasks, the visits release shared resources also while the client does not read.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let Err(failure) = scheduler.run().await;
            scheduler.changed.visits.shutdown().await;
            scheduler.background.visits.shutdown().await;
            _ = scheduler.output.send(Err(failure)).await;
        });
        let updates = stream::poll_fn(move |context| {
            let _aborted_with_the_stream = &task;
            updates.poll_recv(context)
        });
        Ok(updates.boxed())
    }
}

struct Followed {
    cursor: DatabaseCursor,
    /// The first visit only records the current position, instead of listing the keys.
    starts_now: bool,
    /// [`ClockSteps::count`] at the start of the last complete visit.
    clock_steps: u64,
    phase: Phase,
    backoff: Duration,
    failures: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Without a new report, the next visit waits until this time.
    Idle(Instant),
    Queued {
        has_changed: bool,
    },
    Visiting {
        has_changed: bool,
    },
}

impl Followed {
    fn at(cursor: DatabaseCursor) -> Self {
        Self {
            cursor,
            starts_now: false,
            clock_steps: 0,
            phase: Phase::Idle(driver::now() + REPORT_GRACE),
            backoff: TICK,
            failures: 0,
        }
    }

    fn unlisted(incarnation: u64) -> Self {
        let positions = vec![Position::Unlisted];
        Self::at(DatabaseCursor {
            incarnation,
            positions,
        })
    }

    fn is_unlisted(&self) -> bool {
        self.cursor.positions.contains(&Position::Unlisted)
    }
}

/// The checksums of each node with a feed; `None` until its first report.
type Reports = BTreeMap<PeerId, Option<BTreeMap<DatabaseId, u64>>>;

/// The reported checksums of a part's holders.
fn reported<'a>(
    reports: &'a Reports,
    part: &'a catalog::Part,
) -> impl Iterator<Item = (PeerId, u64)> + 'a {
    part.holders.iter().filter_map(|holder| {
        let checksum = reports.get(holder)?.as_ref()?.get(&part.id);
        // The checksum of an empty copy is 0.
        Some((*holder, checksum.copied().unwrap_or_default()))
    })
}

/// For each part, whether it needs a visit: no holder reports, or one differs from the cursor.
fn behind<'a>(
    reports: &'a Reports,
    parts: &'a [catalog::Part],
    cursor: &'a DatabaseCursor,
) -> impl Iterator<Item = bool> + 'a {
    parts.iter().enumerate().map(|(index, part)| {
        let mut checksums = reported(reports, part).peekable();
        let position = cursor.positions.get(index).unwrap_or(&Position::Unlisted);
        checksums.peek().is_none() || checksums.any(|(_, it)| !position.matches(it))
    })
}

/// A visit that has ended.
struct Visited {
    visit: Visit,
    result: Result<Progress, ReadFailure>,
}

/// An item of a node's report stream.
struct FeedItem {
    node: PeerId,
    /// `None` in the stream's last item.
    report: Option<ChecksumReport>,
}

#[derive(Default)]
struct Lane {
    /// May have databases that are no longer [`Phase::Queued`].
    queue: VecDeque<DatabaseName>,
    visits: JoinSet<Visited>,
}

/// Decides when to visit each database.
struct Scheduler {
    watch: Arc<PatternWatch>,
    output: Output,
    catalog: Catalog,
    clock: ClockSteps,
    databases: BTreeMap<DatabaseName, Followed>,
    /// The nodes' report streams.
    feeds: SelectAll<BoxStream<'static, FeedItem>>,
    reports: Reports,
    /// The visits of databases with new reports.
    changed: Lane,
    /// The listings, polls and retries, which must not delay the visits for new changes.
    background: Lane,
    /// The time of the last checkpoint; `None` if there has been activity since.
    checkpoint: Option<Instant>,
    is_ready: bool,
    /// The last scan found no work, and neither the catalog nor a report has changed since.
    is_settled: bool,
}

impl Scheduler {
    async fn run(&mut self) -> Result<std::convert::Infallible, ReadFailure> {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.tick().await?;
        ticks.reset();
        let panicked = |error| FailureKind::Internal.because(error);
        loop {
            self.start_visits(|it| &mut it.changed);
            self.start_visits(|it| &mut it.background);
            let is_pending =
                |followed: &Followed| followed.is_unlisted() && followed.failures < MAX_FAILURES;
            if !self.is_ready && !self.databases.values().any(is_pending) {
                self.is_ready = true;
                self.send(PatternUpdate::Ready).await;
            }
            tokio::select! {
                _ = ticks.tick() => self.tick().await?,
                Some(FeedItem { node, report }) = self.feeds.next() => self.record(node, report),
                Some(ended) = self.changed.visits.join_next() => self.visited(ended.map_err(panicked)?).await,
                Some(ended) = self.background.visits.join_next() => self.visited(ended.map_err(panicked)?).await,
            }
        }
    }

    async fn send(&mut self, update: PatternUpdate) {
        self.checkpoint = matches!(update, PatternUpdate::Checkpoint).then(driver::now);
        // Without a receiver, this task is about to be aborted.
        _ = self.output.send(Ok(update)).await;
    }

    async fn tick(&mut self) -> Result<(), ReadFailure> {
        let has_changed = self.catalog.refresh(&self.watch).await?;
        self.open_feeds();
        if self.clock.has_stepped(&self.watch.copies.node) {
            self.is_settled = false;
        }
        if has_changed || !self.is_settled {
            self.reconcile().await;
            self.scan();
        }
        let is_due = |last: Instant| last.elapsed() >= WATCH_POSITION_INTERVAL;
        let is_busy = self.changed.visits.len() + self.background.visits.len() > 0;
        if is_busy || self.checkpoint.is_none_or(is_due) {
            self.send(PatternUpdate::Checkpoint).await;
        }
        Ok(())
    }

    /// Queues the listings, polls and retries that are due.
    fn scan(&mut self) {
        let now = driver::now();
        self.is_settled = true;
        for (name, followed) in &mut self.databases {
            let (Phase::Idle(due), Some(parts)) =
                (followed.phase, self.catalog.databases.get(name))
            else {
                self.is_settled = false;
                continue;
            };
            let has_stepped = followed.clock_steps != self.clock.count;
            if has_stepped || behind(&self.reports, parts, &followed.cursor).any(|it| it) {
                self.is_settled = false;
                if now >= due || (has_stepped || followed.is_unlisted()) && followed.failures == 0 {
                    followed.phase = Phase::Queued { has_changed: false };
                    self.background.queue.push_back(name.clone());
                }
            }
        }
    }

    fn open_feeds(&mut self) {
        let node = &self.watch.copies.node;
        for &peer in &self.catalog.nodes {
            self.reports.entry(peer).or_insert_with(|| {
                let reports = match &self.watch.fleet {
                    Some(fleet) if peer != fleet.me => feed::remote(fleet, peer),
                    _ => feed::local(node.clone()),
                };
                let reports = reports.map(Some).chain(stream::iter([None]));
                let items = reports.map(move |report| FeedItem { node: peer, report });
                self.feeds.push(items.boxed());
                None
            });
        }
    }

    /// Reports the dropped databases, after their visits have ended, and adds the new ones.
    async fn reconcile(&mut self) {
        let is_dropped = |&(name, followed): &(&DatabaseName, &Followed)| {
            let is_replaced = |new| new != followed.cursor.incarnation;
            let parts = self.catalog.databases.get(name);
            !matches!(followed.phase, Phase::Visiting { .. })
                && parts.is_none_or(|parts| incarnation(parts).is_some_and(is_replaced))
        };
        let dropped = self.databases.iter().filter(is_dropped);
        let dropped: Vec<_> = dropped.map(|(name, _)| name.clone()).collect();
        for name in dropped {
            self.databases.remove(&name);
            self.send(PatternUpdate::Dropped(name)).await;
        }
        for (name, parts) in &self.catalog.databases {
            if let (None, Some(incarnation)) = (self.databases.get(name), incarnation(parts)) {
                let new = Followed::unlisted(incarnation);
                self.databases.insert(name.clone(), new);
            }
        }
    }

    fn record(&mut self, node: PeerId, report: Option<ChecksumReport>) {
        let Some(report) = report else {
            self.is_settled &= self.reports.remove(&node).flatten().is_none();
            return;
        };
        self.is_settled &= !report.is_complete;
        let known = self.reports.entry(node).or_default();
        let known = known.get_or_insert_default();
        if report.is_complete {
            known.clear();
        }
        known.extend(&report.checksums);
        for id in report.checksums.keys() {
            if let Some(name) = self.catalog.owners.get(id) {
                self.is_settled = false;
                self.mark_changed(&name.clone());
            }
        }
    }

    fn mark_changed(&mut self, name: &DatabaseName) {
        let Some(followed) = self.databases.get_mut(name) else {
            return;
        };
        match followed.phase {
            Phase::Visiting { .. } => followed.phase = Phase::Visiting { has_changed: true },
            Phase::Queued { has_changed: true } => {}
            _ if followed.is_unlisted() => {}
            _ => {
                followed.phase = Phase::Queued { has_changed: true };
                followed.backoff = TICK;
                self.changed.queue.push_back(name.clone());
            }
        }
    }

    fn start_visits(&mut self, lane: fn(&mut Self) -> &mut Lane) {
        while lane(self).visits.len() < MAX_VISITS
            && let Some(name) = lane(self).queue.pop_front()
        {
            if let Some((mut visit, targets)) = self.plan_visit(name) {
                lane(self).visits.spawn(async move {
                    let result = Box::pin(visit.run(&targets)).await;
                    Visited { visit, result }
                });
            }
        }
    }

    fn plan_visit(&mut self, name: DatabaseName) -> Option<(Visit, Vec<Target>)> {
        let followed = self.databases.get_mut(&name);
        let followed =
            followed.filter(|followed| matches!(followed.phase, Phase::Queued { .. }))?;
        let parts = self.catalog.databases.get(&name);
        let parts = parts.filter(|parts| incarnation(parts) == Some(followed.cursor.incarnation));
        let parts = parts.map_or(&[][..], Vec::as_slice);
        let targets = parts
            .iter()
            .zip(behind(&self.reports, parts, &followed.cursor));
        let targets = targets.map(|(part, is_behind)| Target {
            name: part.name.clone(),
            is_behind: is_behind || followed.clock_steps != self.clock.count,
            reported: reported(&self.reports, part).collect(),
        });
        let targets: Vec<_> = targets.collect();
        if !targets.iter().any(|it| it.is_behind) {
            followed.phase = Phase::Idle(driver::now() + followed.backoff);
            return None;
        }
        followed.phase = Phase::Visiting { has_changed: false };
        let visit = Visit {
            watch: Arc::clone(&self.watch),
            output: self.output.clone(),
            database: name,
            cursor: followed.cursor.clone(),
            starts_now: followed.starts_now,
            clock_steps: self.clock.count,
        };
        Some((visit, targets))
    }

    async fn visited(&mut self, Visited { visit, result }: Visited) {
        let name = visit.database;
        let Some(followed) = self.databases.get_mut(&name) else {
            return;
        };
        let has_changed = followed.phase == Phase::Visiting { has_changed: true };
        followed.cursor = visit.cursor;
        followed.phase = Phase::Idle(driver::now() + followed.backoff);
        followed.backoff = (2 * followed.backoff).min(MAX_BACKOFF);
        followed.failures = result
            .as_ref()
            .map_or(followed.failures.saturating_add(1), |_| 0);
        // Once a database counts as unavailable, `Ready` is sent without it. Starting from "now" after that could skip changes, so list it.
        followed.starts_now &= (1..MAX_FAILURES).contains(&followed.failures);
        if matches!(result, Ok(Progress::CaughtUp)) {
            followed.clock_steps = visit.clock_steps;
        }
        self.checkpoint = None;
        match result {
            Ok(Progress::CaughtUp) if !has_changed => {}
            Ok(_) => self.mark_changed(&name),
            Err(failure) if followed.failures == MAX_FAILURES => {
                self.send(PatternUpdate::Unavailable(name, failure)).await;
            }
            Err(failure) => {
                tracing::debug!(database = %name, %failure, "cannot read a watched database");
            }
        }
    }
}
