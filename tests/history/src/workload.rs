//! Clients and watchers, each a thread that records its calls.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::sleep;
use std::time::{Duration, Instant};

use kvdb_client::problem::{self, Code};
use kvdb_client::{
    Client, ClientError, Condition, Database, Entry, Key, ReadOptions, WatchEvent, WriteOptions,
};
use parking_lot::{Mutex, RwLock};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::impatient::Impatient;
use crate::plan::{Feature, Plan};
use crate::record::{Call, History, Op, Outcome, SECOND, Time, Version};
use crate::{failovers, leases, mixed, redis, transactions};

/// Clients move to new keys after this many writes. That keeps each key's history short, and limits how long a write with an
/// unknown outcome can excuse a lost one.
const WRITES_PER_GENERATION: u64 = 100;
pub(crate) const MAX_ATTEMPTS: usize = 5;

/// The state that all clients share.
pub(crate) struct Workload {
    pub plan: Plan,
    pub history: Mutex<History>,
    /// The URLs of the nodes that have joined.
    pub urls: RwLock<Vec<String>>,
    pub quiet: AtomicBool,
    pub stopped: AtomicBool,
    /// Clients hold this during each request, so that none has attempts on both sides of a skip.
    requesting: RwLock<()>,
    began: Instant,
    skipped: AtomicU64,
    requests: AtomicU64,
    writes: AtomicU64,
}

pub(crate) fn database<'a>(urls: impl IntoIterator<Item = &'a String>) -> Database {
    Client::new(urls)
        .unwrap()
        .database(&"default".parse().unwrap())
}

pub(crate) fn version(entry: &Entry) -> Version {
    (
        entry.dot.parse().unwrap(),
        String::from_utf8_lossy(&entry.value).into(),
    )
}

impl Workload {
    pub(crate) fn new(plan: Plan) -> Self {
        Self {
            plan,
            history: Mutex::default(),
            urls: RwLock::default(),
            quiet: false.into(),
            stopped: false.into(),
            requesting: RwLock::default(),
            began: Instant::now(),
            skipped: 0.into(),
            requests: 1.into(),
            writes: 0.into(),
        }
    }

    pub(crate) fn now(&self) -> Time {
        Time::try_from(self.began.elapsed().as_micros()).unwrap() + self.skipped()
    }

    pub(crate) fn skipped(&self) -> Time {
        self.skipped.load(SeqCst)
    }

    /// Moves the time forward once all requests have ended.
    pub(crate) fn skip(&self, time: Time) {
        let _no_requests = self.requesting.write();
        self.skipped.fetch_add(time, SeqCst);
    }

    pub(crate) fn request(&self) -> u64 {
        self.requests.fetch_add(1, SeqCst)
    }

    /// Ends a call.
    pub(crate) fn record(
        &self,
        (request, node, key): (u64, usize, &str),
        op: Op,
        outcome: Outcome,
        start: Time,
    ) {
        let mut history = self.history.lock();
        let key = key.to_owned();
        let end = self.now();
        history.calls.push(Call {
            request,
            node,
            key,
            op,
            outcome,
            start,
            end,
        });
    }

    /// Calls one node until the run stops. Retries go to any member.
    pub(crate) fn run_client(&self, node: usize, redis: Option<&str>, seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let own = database([&self.urls.read()[node]]);
        let mut choices = vec![
            Feature::Plain,
            Feature::Ttl,
            Feature::Counters,
            Feature::Redis,
        ];
        choices.retain(|feature| self.plan.has(*feature));
        while !self.stopped.load(SeqCst) && !choices.is_empty() {
            sleep(Duration::from_millis(random.random_range(0..100)));
            let _requesting = self.requesting.read();
            let writes = !self.quiet.load(SeqCst) && random.random();
            let generation = self.writes.fetch_add(writes.into(), SeqCst) / WRITES_PER_GENERATION;
            let kind = *choices.choose(&mut random).unwrap();
            let request = self.request();
            let key = format!("/{generation}/{kind}/{}", random.random_range(0..2));
            let value = format!("#{request}");
            let mut reads = vec![Op::Get, Op::Siblings];
            reads.extend(
                self.plan
                    .has(Feature::ConfirmedReads)
                    .then_some(Op::ConfirmedGet),
            );
            let read = reads.choose(&mut random).unwrap().clone();
            let op = match (kind, random.random_range(0..100)) {
                _ if node == self.plan.members => {
                    if writes {
                        self.call(
                            &own,
                            (request, node, &format!("/edge/{request}")),
                            &Op::EdgePut(value),
                            &mut random,
                        );
                    }
                    continue;
                }
                (Feature::Redis, _) => {
                    if let Some(address) = redis.filter(|_| writes) {
                        let command = redis::choose(request, &mut random);
                        let start = self.now();
                        let outcome = redis::send(address, &key, command);
                        self.record((request, node, &key), Op::Redis(command), outcome, start);
                    }
                    continue;
                }
                _ if !writes => read,
                (Feature::Counters, _) => {
                    let Outcome::Saw(versions) =
                        self.call(&own, (self.request(), node, &key), &read, &mut random)
                    else {
                        continue;
                    };
                    let from = versions.into_iter().next();
                    let count = from
                        .as_ref()
                        .and_then(|(_, value)| value.split('#').next()?.parse().ok());
                    Op::Swap(from, format!("{}{value}", count.unwrap_or(0) + 1))
                }
                (_, 0) if self.plan.has(Feature::Purge) => Op::Purge,
                (_, ..20) => Op::Delete,
                (Feature::Ttl, ..90) => Op::ExpiringPut(
                    value,
                    *[SECOND / 5, SECOND, 3 * SECOND, 3_600 * SECOND]
                        .choose(&mut random)
                        .unwrap(),
                ),
                _ => Op::Put(value),
            };
            self.call(&own, (request, node, &key), &op, &mut random);
        }
    }

    /// Runs one of [`Feature::CONTENDERS`] at a member until the run stops.
    pub(crate) fn run_contender(&self, kind: Feature, node: usize, redis: Option<&str>, seed: u64) {
        let mut client = Impatient {
            workload: self,
            node,
            random: StdRng::seed_from_u64(seed),
        };
        let mut contender = leases::Contender::default();
        let moves = kind == Feature::Transactions && node == 0;
        let mut forward = false;
        while !self.stopped.load(SeqCst) {
            let is_rapid = moves || kind == Feature::Mixed;
            let pause = client
                .random
                .random_range(0..if is_rapid { 10 } else { 400 });
            sleep(Duration::from_millis(pause));
            let _requesting = self.requesting.read();
            match kind {
                _ if self.quiet.load(SeqCst) => {}
                Feature::Bursts => client.burst(),
                Feature::Locks => client.lock(),
                Feature::Mixed => mixed::step(self, node, &mut client.random),
                Feature::Leases => contender.step(self, node, &mut client.random),
                _ => {
                    forward = !forward;
                    let op = if moves { Op::Move(forward) } else { Op::Count };
                    let call = (self.request(), node, transactions::KEYS);
                    let start = self.now();
                    let outcome = transactions::send(redis.unwrap(), &op);
                    self.record(call, op, outcome, start);
                }
            }
        }
    }

    /// One read with a deadline.
    pub(crate) fn read(&self, node: usize, key: &str, op: &Op, deadline: Time) -> Outcome {
        let options = ReadOptions {
            deadline: Some(Duration::from_micros(deadline)),
            ..ReadOptions::default()
        };
        let own = database([&self.urls.read()[node]]);
        let start = self.now();
        let outcome = fetch(&own, &Key::parse(key).unwrap(), op, &options);
        let outcome = outcome.unwrap_or_else(|error| failure(&error));
        self.record(
            (self.request(), node, key),
            op.clone(),
            outcome.clone(),
            start,
        );
        outcome
    }

    /// Sends a request. With `retries`, it repeats a write that failed, and now and then one that succeeded.
    pub(crate) fn call(
        &self,
        own: &Database,
        (request, mut node, key): (u64, usize, &str),
        op: &Op,
        random: &mut StdRng,
    ) -> Outcome {
        let retries = self.plan.has(Feature::Retries)
            && matches!(
                op,
                Op::Put(_) | Op::ExpiringPut(..) | Op::Swap(..) | Op::Delete | Op::Unlock(_)
            );
        let id = failovers::request_id(request);
        let mut target = own.clone();
        let mut attempts = 0;
        loop {
            let start = self.now();
            let writer = target.with_new_request(attempts == 0);
            let outcome = send(&writer, &Key::parse(key).unwrap(), op, &id)
                .unwrap_or_else(|error| failure(&error));
            let again = match outcome {
                Outcome::Written(Some(_)) => random.random_bool(0.1),
                Outcome::Failed(_) | Outcome::Unknown(_) => true,
                _ => false,
            };
            self.record((request, node, key), op.clone(), outcome.clone(), start);
            attempts += 1;
            if !(retries && again && attempts < MAX_ATTEMPTS) {
                return outcome;
            }
            let urls = self.urls.read();
            node = random.random_range(0..urls.len().min(self.plan.members));
            target = database([&urls[node]]);
        }
    }

    /// Watches all keys. A member's watch can fail over to the members that joined before it.
    pub(crate) fn run_watch(&self, node: usize) {
        let first = if node < self.plan.members { 0 } else { node };
        let mut watch =
            database(self.urls.read()[first..=node].iter().rev()).watch("/", "list", false);
        let record = |key: &str, op, outcome| {
            self.record((self.request(), node, key), op, outcome, self.now());
        };
        let mut keys = BTreeSet::<String>::new();
        loop {
            match watch.next() {
                Ok(WatchEvent::Reset { .. }) => {
                    for key in std::mem::take(&mut keys) {
                        record(&key, Op::Reset, Outcome::Saw(Vec::new()));
                    }
                }
                // The watch outlives the clients, until the nodes are gone.
                Ok(WatchEvent::BrokeOff { .. }) | Err(_) if self.urls.read().is_empty() => return,
                Ok(WatchEvent::BrokeOff { cause, .. }) => {
                    record("/", Op::Event, Outcome::Failed(cause));
                }
                Ok(event) => {
                    let Some(change) = event.record() else {
                        continue;
                    };
                    let key = change.key.clone().unwrap();
                    record(
                        &key,
                        Op::Event,
                        Outcome::Saw(change.entry().iter().map(version).collect()),
                    );
                    keys.insert(key);
                }
                Err(error) => {
                    record("/", Op::Event, failure(&error));
                    sleep(Duration::from_secs(1));
                }
            }
        }
    }
}

fn send(database: &Database, key: &Key, op: &Op, id: &str) -> Result<Outcome, ClientError> {
    let read = ReadOptions {
        confirmed: matches!(op, Op::ConfirmedGet | Op::ConfirmedSiblings),
        ..ReadOptions::default()
    };
    let mut write = WriteOptions {
        request: Some(id.into()),
        ..WriteOptions::default()
    };
    let written = match op {
        Op::Put(value) | Op::EdgePut(value) => database.put(key, value.as_bytes(), &write)?,
        Op::ExpiringPut(value, ttl) => {
            write.ttl = Some(Duration::from_micros(*ttl));
            database.put(key, value.as_bytes(), &write)?
        }
        Op::Swap(from, value) => {
            write.condition = Some(
                from.as_ref()
                    .map_or(Condition::IfAbsent, |from| Condition::IfMatch(from.0)),
            );
            database.put(key, value.as_bytes(), &write)?
        }
        Op::Delete => database.delete(key, &write)?,
        Op::Unlock((dot, _)) => {
            write.condition = Some(Condition::IfMatch(*dot));
            database.delete(key, &write)?
        }
        Op::Touch(ttl) => database.touch(key, Some(Duration::from_micros(*ttl)), &write)?,
        Op::Renew((dot, _), ttl) => {
            write.condition = Some(Condition::IfMatch(*dot));
            database.touch(key, Some(Duration::from_micros(*ttl)), &write)?
        }
        Op::Purge => {
            return database
                .purge(key, Duration::ZERO)
                .map(|_| Outcome::Written(None));
        }
        _ => return fetch(database, key, op, &read),
    };
    Ok(Outcome::Written(
        written.dot.map(|dot| dot.parse().unwrap()),
    ))
}

fn fetch(
    database: &Database,
    key: &Key,
    op: &Op,
    read: &ReadOptions,
) -> Result<Outcome, ClientError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(Outcome::Saw(
        if matches!(op, Op::Siblings | Op::ConfirmedSiblings) {
            let versions = database.versions(key, read)?.into_iter();
            versions
                .map(|found| (found.dot, text(&found.value)))
                .collect()
        } else {
            let value = database.get(key, read)?.into_iter();
            value
                .map(|found| (found.dot.parse().unwrap(), text(&found.bytes)))
                .collect()
        },
    ))
}

pub(crate) fn failure(error: &ClientError) -> Outcome {
    match &error.problem {
        Some(problem) if problem.code == Code::ConditionFailed => {
            let current = problem.current.as_ref().and_then(|dot| dot.as_str());
            Outcome::Rejected(current.map(|dot| dot.parse().unwrap()))
        }
        _ if error.outcome == problem::Outcome::NotWritten => Outcome::Failed(error.to_string()),
        _ => Outcome::Unknown(error.to_string()),
    }
}
