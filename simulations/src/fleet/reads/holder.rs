//! The holder's end of a read: the quorum check, the query on the replica, and the feed of a watch.
//!
//! Unlike a real holder, it sends watch events without waiting for them to replicate, so more failovers end in a reset.

use std::sync::{Arc, OnceLock};

use crdt::{DatabaseId, DatabaseName, Expiry, Store as _, View as _, WallTime};
use hoarder_proto::Controller;
use hoarder_proto::limits::{WATCH_CATCH_UP, WATCH_CHECK_FAILURES, WATCH_CHECK_INTERVAL};
use hoarder_proto::member::{Freshness, Source};
use hoarder_proto::read::{
    FailureKind, Location, Query, ReadFailure, Record, Request, Response, Version, WatchUpdate,
    needs_recheck,
};
use kvdb_proto::error::read_error;
use kvdb_proto::watch::{Recent, RecentWriters, Watcher};
use kvdb_proto::{
    ListItem, ListOptions, ReadError, WatchChange, WatchCursor, WatchFrom, WatchOptions, WatchPut,
    WatchToken, list,
};

use super::stream::StreamEnd;
use crate::disk::SimView;
use crate::fleet::Handle;
use crate::observe::NodeId;
use crate::time::Time;
use crate::watchers::end_position;
use crate::world::World;

#[derive(Debug)]
pub(super) struct ServedRead {
    stream: StreamEnd,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Accepted,
    Locating(Request, Lookup),
    /// A resumed watch waits here for the blocks that its cursor names.
    Located {
        request: Request,
        replica: Replica,
        stale: bool,
        at: Time,
    },
    Watching(Replica, Box<Feed>),
    ReplicaClosed,
    Ended,
}

impl ServedRead {
    pub(super) fn new(stream: StreamEnd) -> Self {
        Self {
            stream,
            phase: Phase::Accepted,
        }
    }

    pub(super) fn replica_closed(&mut self, database: DatabaseId) {
        if matches!(&self.phase, Phase::Watching(replica, _) if *replica.database == database) {
            self.phase = Phase::ReplicaClosed;
        }
    }

    /// Returns whether the read continues.
    pub(super) fn poll(&mut self, world: &mut World) -> bool {
        if self.stream.is_abandoned() || self.stream.is_broken(world) {
            return false;
        }
        let phase = std::mem::replace(&mut self.phase, Phase::Ended);
        match self.advance(world, phase) {
            Ok(phase) => self.phase = phase,
            Err(failure) => self.send(world, [Response::Failed(failure)]),
        }
        !matches!(self.phase, Phase::Ended)
    }

    fn advance(&self, world: &mut World, mut phase: Phase) -> Result<Phase, ReadFailure> {
        match phase {
            Phase::Accepted => match self.stream.receive(world).map(Request::decode) {
                Some(Ok(request)) => return self.begin(world, request),
                Some(Err(error)) => world.note_violation("read codec", Err(error.to_string())),
                None => {}
            },
            Phase::Locating(ref request, ref lookup) => {
                let (database, stale) = match lookup.0.get().cloned() {
                    None => return Ok(phase),
                    Some(Source::Ready(database)) => (database, false),
                    Some(Source::Stale(database, _)) if request.allows_stale() => (database, true),
                    Some(Source::Stale(_, holders) | Source::Elsewhere(holders)) => {
                        return Err(ReadFailure::not_holder(holders));
                    }
                    Some(Source::Unknown) => {
                        return Err(FailureKind::RegistryNotReady.because("unknown database"));
                    }
                };
                let replica = Replica {
                    node: self.stream.node,
                    name: request.database.clone(),
                    database,
                };
                let request = request.clone();
                let at = world.now;
                return self.advance(
                    world,
                    Phase::Located {
                        request,
                        replica,
                        stale,
                        at,
                    },
                );
            }
            Phase::Located {
                ref request,
                ref replica,
                stale,
                at,
            } => {
                let elapsed = world.now.since(at).duration();
                if replica.covers(world, &request.query)
                    || elapsed >= WATCH_CATCH_UP.min(request.timeout)
                {
                    let (records, feed) = replica.snapshot(world)?.run(&request.query)?;
                    if needs_recheck(stale, elapsed) && !replica.is_ready(world) {
                        return Err(ReadFailure::not_holder(Vec::new()));
                    }
                    self.send(world, [Response::Started { stale }]);
                    self.send(world, records.into_iter().map(Response::Record));
                    self.send(world, feed.is_none().then_some(Response::End));
                    return Ok(feed.map_or(Phase::Ended, |feed| {
                        Phase::Watching(replica.clone(), feed.into())
                    }));
                }
            }
            Phase::Watching(ref replica, ref mut feed) => {
                let records = feed.changes(&replica.snapshot(world)?)?;
                self.send(world, records.into_iter().map(Response::Record));
                if feed.is_cut_off(world, replica) {
                    world.count("watches_cut_off");
                    return Err(FailureKind::Interrupted.because("the holder is cut off"));
                }
            }
            Phase::ReplicaClosed | Phase::Ended => return Err(ReadError::Closed.into()),
        }
        Ok(phase)
    }

    fn begin(&self, world: &mut World, request: Request) -> Result<Phase, ReadFailure> {
        let freshness = if request.needs_quorum_check() {
            Freshness::Checked {
                confirmed: request.confirmed,
                timeout: request.timeout,
            }
        } else {
            Freshness::Stale
        };
        let lookup = Lookup::start(world, self.stream.node, &request.database, freshness);
        self.advance(world, Phase::Locating(request, lookup))
    }

    fn send(&self, world: &mut World, responses: impl IntoIterator<Item = Response>) {
        for response in responses {
            self.stream.send(world, response.encode(Version::V2));
        }
    }
}

#[derive(Debug, Clone)]
struct Replica {
    node: NodeId,
    name: DatabaseName,
    database: Handle,
}

impl Replica {
    fn is_ready(&self, world: &mut World) -> bool {
        let locate = |controller: &mut Controller, _| {
            (controller.locate_read(&self.database, false), Vec::new())
        };
        world.run_controller(self.node, locate) == Some(Location::Ready)
    }

    fn covers(&self, world: &World, query: &Query) -> bool {
        match (query, world.view().replica(self.node, &self.database)) {
            (Query::Watch(_, Some(cursor)), Some(open)) => {
                cursor.dots().all(|dot| open.vv().covers(&dot))
            }
            _ => true,
        }
    }

    fn snapshot<'a>(&self, world: &'a mut World) -> Result<Snapshot<'a>, ReadFailure> {
        Snapshot::of(world, self.node, *self.database)
            .ok_or_else(|| ReadFailure::not_holder(Vec::new()))
    }
}

/// Receives the member's response to a reader.
#[derive(Debug, Default)]
struct Lookup(Arc<OnceLock<Source<Handle>>>);

impl Lookup {
    fn start(world: &mut World, node: NodeId, name: &DatabaseName, freshness: Freshness) -> Self {
        let lookup = Self::default();
        let token = world.fleet.number();
        if let Some(reads) = world.reads(node) {
            reads.locating.insert(token, Arc::downgrade(&lookup.0));
        }
        world.run_member(node, |member, now| {
            member.locate(token, name, freshness, now);
        });
        lookup
    }
}

pub(super) struct Snapshot<'a> {
    view: SimView<'a>,
    recent: &'a Recent,
    now: WallTime,
    /// Watches report expiries. The checkers of a scenario's watches know nothing of them.
    has_expiries: bool,
}

impl<'a> Snapshot<'a> {
    pub(super) fn of(world: &'a mut World, id: NodeId, database: DatabaseId) -> Option<Self> {
        let node = world.nodes.get_mut(id)?;
        let now = node.clock.read(world.now);
        let process = node.process_mut()?;
        process.recent_of(database)?;
        Some(Self {
            view: process.engine.store().view(&database).ok()?,
            recent: process.recent.get(&database)?,
            now,
            has_expiries: world.fleet.hosted.is_some(),
        })
    }

    pub(super) fn run(&self, query: &Query) -> Result<(Vec<Record>, Option<Feed>), ReadFailure> {
        let items = match query {
            Query::List(options) => self.list(options)?,
            Query::Siblings { key, .. } => {
                let row = self.view.row(key).map_err(|error| read_error(&error))?;
                let entries = list::visible(&self.view, key, &row, self.now)?;
                entries.into_iter().map(ListItem::Entry).collect()
            }
            Query::Watch(options, cursor) => {
                let (records, feed) = self.watch(options, cursor.as_ref())?;
                return Ok((records, Some(feed)));
            }
            _ => return Err(FailureKind::Internal.because("the query is not simulated")),
        };
        Ok((items.into_iter().map(Record::Item).collect(), None))
    }

    fn list(&self, options: &ListOptions) -> Result<Vec<ListItem>, ReadError> {
        let mut items = Vec::new();
        let mut take = |item| {
            items.push(item);
            true
        };
        list::walk(&self.view, options, self.now, &mut take, &|| true)?;
        Ok(items)
    }

    fn watch(
        &self,
        options: &WatchOptions,
        cursor: Option<&WatchCursor>,
    ) -> Result<(Vec<Record>, Feed), ReadFailure> {
        let prefix = options.prefix.clone();
        let mut watcher = match cursor {
            Some(cursor) => Watcher::resume(prefix, false, self.translate(cursor)?, self.recent),
            None => {
                let end = end_position(&self.view).map_err(|error| read_error(&error))?;
                Watcher::new(prefix, false, end, self.recent)
            }
        };
        if self.has_expiries {
            watcher = watcher.expiring_after(cursor.map_or(self.now, |_| WallTime(0)));
        }
        let token = watcher.token();
        let mut feed = Feed {
            watcher,
            writers: RecentWriters::default(),
            next_check: None,
            check: None,
            failed_checks: 0,
        };
        if options.from != WatchFrom::List {
            return Ok((vec![feed.update(self, None, None, token)?], feed));
        }
        let mut records = Vec::new();
        for item in self.list(&ListOptions::new(options.prefix.clone()))? {
            if let ListItem::Entry(entry) = item {
                let put = WatchPut {
                    key: entry.key,
                    dot: entry.dot,
                    stamp: entry.stamp,
                    siblings: entry.siblings,
                    len: entry.len,
                    value: Some(entry.value),
                };
                let change = Some(WatchChange::Put(put));
                records.push(feed.update(self, change, entry.expiry, None)?);
            }
        }
        records.push(feed.update(self, Some(WatchChange::Listed), None, token)?);
        Ok((records, feed))
    }

    fn translate(&self, cursor: &WatchCursor) -> Result<WatchToken, ReadFailure> {
        let latest = self.recent.latest();
        if Watcher::can_resume(&cursor.token(), latest, &self.view)? {
            return Ok(cursor.token());
        }
        let token = cursor.translate(latest, &self.view)?;
        token.ok_or_else(|| FailureKind::TooOld.because("the log does not cover the cursor"))
    }
}

/// An open watch.
#[derive(Debug)]
pub(super) struct Feed {
    watcher: Watcher,
    writers: RecentWriters,
    next_check: Option<Time>,
    check: Option<Lookup>,
    failed_checks: u32,
}

impl Feed {
    pub(super) fn changes(&mut self, snapshot: &Snapshot<'_>) -> Result<Vec<Record>, ReadError> {
        let mut records = Vec::new();
        if self.watcher.look(snapshot.recent) || self.watcher.is_due(snapshot.now) {
            for (event, expiry) in self
                .watcher
                .read_with_expiry(&snapshot.view, snapshot.now)?
            {
                records.push(self.update(snapshot, Some(event.change), expiry, event.token)?);
            }
        }
        Ok(records)
    }

    fn update(
        &mut self,
        snapshot: &Snapshot<'_>,
        change: Option<WatchChange>,
        expiry: Option<Expiry>,
        token: Option<WatchToken>,
    ) -> Result<Record, ReadError> {
        let cursor = token.map(|token| self.writers.cursor(token, &snapshot.view));
        Ok(Record::Update(WatchUpdate {
            change,
            expiry: expiry.filter(|_| snapshot.has_expiries),
            cursor: cursor.transpose()?,
        }))
    }

    /// Whether confirmed writes may no longer reach the replica.
    fn is_cut_off(&mut self, world: &mut World, replica: &Replica) -> bool {
        if let Some(receives) = self.receives_writes(world, replica) {
            self.check = None;
            self.next_check = None;
            self.failed_checks = if receives { 0 } else { self.failed_checks + 1 };
        }
        self.failed_checks >= WATCH_CHECK_FAILURES
    }

    /// The result of the periodic check, when one ends.
    fn receives_writes(&mut self, world: &mut World, replica: &Replica) -> Option<bool> {
        if let Some(check) = &self.check {
            return check
                .0
                .get()
                .map(|source| matches!(source, Source::Ready(_)));
        }
        let interval = Time::from_duration(WATCH_CHECK_INTERVAL);
        if world.now >= *self.next_check.get_or_insert(world.now + interval) {
            if world.run_controller(replica.node, |it, now| {
                it.is_replicating(&replica.database, now)
            })? {
                return Some(true);
            }
            let freshness = Freshness::Checked {
                confirmed: false,
                timeout: WATCH_CHECK_INTERVAL,
            };
            self.check = Some(Lookup::start(world, replica.node, &replica.name, freshness));
        }
        None
    }
}
