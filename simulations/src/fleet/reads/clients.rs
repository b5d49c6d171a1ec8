//! Clients of the typed read path. They report their results as ordinary reads, which the recency and liveness checkers judge.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Key, Prefix};
use hoarder_proto::PeerId;
use hoarder_proto::limits::{RETRY_DELAY, WATCH_FAILOVER_TIMEOUT};
use hoarder_proto::read::{
    FailureKind, Query, ReadFailure, Record, Request, Response, WatchResume, WatchUpdate,
};
use hoarder_proto::wire::{Answer, Code};
use kvdb_proto::{ListItem, ListOptions, WatchChange, WatchFrom, WatchOptions};

use super::requester::Read;
use crate::fleet::clients::{CONFIRMED_EVERY, SCRIPTED};
use crate::fleet::listing::{self, Version};
use crate::fleet::{Asked, FleetObservation, request};
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

const READ_CLIENT: usize = SCRIPTED - 1;
/// The client id under which the state of a watch is reported.
pub(crate) const WATCH_CLIENT: usize = SCRIPTED - 2;

fn database(world: &World, node: NodeId, name: usize) -> Option<DatabaseId> {
    let registry = world.controller(node)?.registry();
    Some(registry.current(world.fleet.names.get(name)?)?.0)
}

/// A read as the checkers see it.
#[derive(Debug)]
struct Call {
    node: NodeId,
    asked: Asked,
    since: Time,
}

/// Which client reads which key or prefix.
struct ClientRead {
    client: usize,
    /// The index of the database's name.
    name: usize,
    path: Key,
    stale: bool,
}

impl Call {
    /// `None` once the faults have ended, or if the member does not know the database.
    fn begin(world: &mut World, node: NodeId, read: ClientRead) -> Option<Self> {
        let ClientRead {
            client,
            name,
            path,
            stale,
        } = read;
        let database = database(world, node, name).filter(|_| !world.healed)?;
        let number = world.fleet.number();
        let asked = Asked {
            number,
            client,
            request: request(number),
            name,
            ops: Vec::new(),
            durability: None,
            conditional: false,
            read: Some(path),
            stale,
        };
        world.observe_fleet(&FleetObservation::Asked {
            node,
            database,
            asked: &asked,
        });
        Some(Self {
            node,
            asked,
            since: world.now,
        })
    }

    fn complete(&self, world: &mut World, holder: PeerId, stale: bool, versions: &[Version]) {
        let answer = Answer {
            stale,
            ..Answer::plain(holder, listing::encode(versions))
        };
        world.observe_fleet(&FleetObservation::Answered {
            node: self.node,
            asked: &self.asked,
            since: self.since,
            code: Code::Done,
            answer: &answer,
        });
    }
}

/// A reader's call, and the request that each of its attempts sends.
#[derive(Debug)]
struct ReaderCall {
    call: Call,
    request: Request,
}

/// Requests listings and siblings, one at a time, and retries each until it succeeds.
#[derive(Debug, Default)]
pub(super) struct Reader {
    idle_until: Time,
    call: Option<ReaderCall>,
    read: Option<Read>,
    stale: bool,
    versions: Vec<Version>,
}

impl Reader {
    pub(super) fn poll(&mut self, world: &mut World, node: NodeId) {
        if world.now < self.idle_until {
            return;
        }
        self.call = self.call.take().or_else(|| Self::draw(world, node));
        let Some(ReaderCall { call, request }) = &self.call else {
            return;
        };
        self.read = self
            .read
            .take()
            .or_else(|| Read::new(world, node, request.clone()));
        let Some(read) = &mut self.read else { return };
        let is_list = matches!(request.query, Query::List(_));
        let (retry, pause) = loop {
            match read.poll(world) {
                None => return,
                Some(Response::Started { stale }) => self.stale = stale,
                Some(Response::Record(Record::Item(ListItem::Entry(entry)))) => {
                    self.versions.push(Version {
                        key: entry.key,
                        dot: entry.dot,
                        value: entry.value,
                        hides_siblings: is_list && entry.siblings > 1,
                    });
                }
                Some(Response::Record(_)) => {}
                Some(Response::Failed(_)) => {
                    break (self.call.take(), Time::from_duration(RETRY_DELAY));
                }
                Some(Response::End) => {
                    world.count(if is_list {
                        "reads_listed"
                    } else {
                        "reads_siblings"
                    });
                    call.complete(world, read.holder, self.stale, &self.versions);
                    let think = world.scenario.fleet.think_ms * 1_000;
                    break (None, Time(world.random.exponential(think)));
                }
            }
        };
        *self = Self {
            call: retry,
            idle_until: world.now + pause,
            ..Self::default()
        };
    }

    fn draw(world: &mut World, node: NodeId) -> Option<ReaderCall> {
        let random = &mut world.random;
        let name = random.index(world.fleet.names.len());
        let prefix = *random.pick(&["/keys", "/kept", "/once"])?;
        let (path, query) = if random.below(2) == 0 {
            let options = ListOptions::new(Prefix::parse(prefix).ok()?);
            (Key::parse(prefix).ok()?, Query::List(options))
        } else {
            let number = random.below(world.scenario.fleet.keys.max(1));
            let key = Key::parse(&format!("{prefix}/{number}")).ok()?;
            (
                key.clone(),
                Query::Siblings {
                    key,
                    authors: false,
                },
            )
        };
        let mut request = Request::new(world.fleet.names.get(name)?.clone(), query);
        request.confirmed = random.below(CONFIRMED_EVERY) == 0;
        request.stale = !request.confirmed && random.below(10) == 0;
        let call = Call::begin(
            world,
            node,
            ClientRead {
                client: READ_CLIENT,
                name,
                path,
                stale: request.stale,
            },
        )?;
        Some(ReaderCall { call, request })
    }
}

/// Mirrors a prefix through a watch that fails over.
///
/// With `expect watch T`, it reports the mirror as the result of a read that began T earlier. A watch that skips a confirmed
/// write, or delivers it later than that, thus violates recency.
#[derive(Debug)]
pub(super) struct WatchClient {
    node: NodeId,
    name: usize,
    path: Key,
    options: WatchOptions,
    resume: WatchResume,
    read: Option<Read>,
    /// When the latest response arrived.
    last_response: Time,
    last_holder: Option<PeerId>,
    mirror: BTreeMap<Key, Version>,
    /// Whether the mirror includes a complete listing.
    listed: bool,
    sample: Option<Call>,
}

impl WatchClient {
    /// Keys below `/keys` are overwritten and deleted. Those below `/once` are not, so no later event hides a missed one.
    pub(super) fn all(world: &World, node: NodeId) -> Vec<Self> {
        let watch = |path| {
            let options = WatchOptions::new(Prefix::parse(path).ok()?).from(WatchFrom::List);
            Some(Self {
                node,
                name: match world.fleet.directives.max_open {
                    Some(_) => 0,
                    None => node.checked_rem(world.fleet.names.len())?,
                },
                path: Key::parse(path).ok()?,
                resume: WatchResume::new(options.clone(), None, true),
                options,
                read: None,
                last_response: world.now,
                last_holder: None,
                mirror: BTreeMap::new(),
                listed: false,
                sample: None,
            })
        };
        ["/keys", "/once"].into_iter().filter_map(watch).collect()
    }

    pub(super) fn poll(&mut self, world: &mut World, was_paused: bool) {
        if self.read.is_none()
            && world.now.since(self.last_response).duration() >= RETRY_DELAY
            && let Some(name) = world.fleet.names.get(self.name)
        {
            let mut request = Request::new(name.clone(), self.resume.query());
            request.timeout = WATCH_FAILOVER_TIMEOUT;
            self.read = Read::new(world, self.node, request);
        }
        while let Some(response) = self.read.as_mut().and_then(|read| read.poll(world)) {
            match response {
                Response::Started { .. } => self.started(world),
                Response::Record(Record::Update(update)) => self.apply(world, update),
                Response::Failed(failure) => self.failed(world, &failure),
                other => world.note_violation("read codec", Err(format!("a watch got {other:?}"))),
            }
            self.last_response = world.now;
        }
        if was_paused {
            self.sample = None;
        }
        self.report(world);
    }

    fn started(&mut self, world: &mut World) {
        let holder = self.read.as_ref().map(|read| read.holder);
        if !self.resume.is_resumable() {
            self.resume.delivered(&WatchUpdate {
                change: Some(WatchChange::Reset),
                ..WatchUpdate::default()
            });
            self.mirror.clear();
            self.listed = false;
        } else if holder != self.last_holder {
            world.count("watches_moved");
        }
        self.last_holder = holder;
    }

    fn apply(&mut self, world: &mut World, update: WatchUpdate) {
        self.resume.delivered(&update);
        if self.resume.is_repeat(&update) {
            return world.count("watch_repeats_dropped");
        }
        match update.change {
            Some(WatchChange::Put(put)) => {
                // A new sibling that loses causes no event, so the count in `put` may become outdated.
                let version = Version {
                    key: put.key.clone(),
                    dot: put.dot,
                    value: put.value.unwrap_or_default(),
                    hides_siblings: true,
                };
                if (self.mirror.insert(put.key, version)).is_some_and(|it| it.dot == put.dot) {
                    let what = format!("the watch through n{} repeats {}", self.node, put.dot);
                    world.note_violation("watches repeat nothing", Err(what));
                }
            }
            Some(WatchChange::Deleted(key)) => _ = self.mirror.remove(&key),
            Some(WatchChange::Listed) => self.listed = true,
            Some(WatchChange::Reset) => self.start_over(),
            None => {}
        }
    }

    /// If no holder took over in time, the client tries again from the same position.
    fn failed(&mut self, world: &mut World, failure: &ReadFailure) {
        let was_open = self.read.take().is_some_and(|read| read.is_open());
        let waited = world.now.since(self.last_response).duration();
        if failure.kind == FailureKind::TooOld {
            world.count("watches_relisted");
            self.resume.restart();
        } else if was_open && !self.resume.interrupted(failure, waited) {
            self.start_over();
        }
    }

    fn start_over(&mut self) {
        self.resume = WatchResume::new(self.options.clone(), None, true);
        self.read = None;
        self.listed = false;
    }

    fn report(&mut self, world: &mut World) {
        let Some(lag) = world.fleet.directives.expect.watch else {
            return;
        };
        if let Some(holder) = self.last_holder.filter(|_| self.listed)
            && let Some(call) = self.sample.take_if(|call| world.now >= call.since + lag)
        {
            world.count("watches_sampled");
            let versions: Vec<_> = self.mirror.values().cloned().collect();
            call.complete(world, holder, false, &versions);
        }
        if self.sample.is_none() {
            self.sample = Call::begin(
                world,
                self.node,
                ClientRead {
                    client: WATCH_CLIENT,
                    name: self.name,
                    path: self.path.clone(),
                    stale: false,
                },
            );
        }
    }

    /// How the mirror differs from a ready holder's winning values.
    pub(super) fn divergence(&self, world: &World) -> Option<String> {
        let Self { node, path, .. } = self;
        let database = database(world, *node, self.name)?;
        let holder = world
            .fleet
            .members
            .iter()
            .find(|id| world.caught_up(**id, &database).is_some())?;
        let mut winners = world.versions(*holder, &database, path)?;
        winners.dedup_by(|sibling, winner| sibling.key == winner.key);
        let stored: BTreeMap<_, _> = winners
            .iter()
            .map(|winner| (&winner.key, winner.dot))
            .collect();
        stored.keys().copied().chain(self.mirror.keys()).find_map(|key| {
            let seen = self.mirror.get(key).map(|version| &version.dot);
            let actual = stored.get(key);
            (seen != actual).then(|| format!("the watch through n{node} has {seen:?} at {key}, but n{holder} has {actual:?}"))
        })
    }
}
