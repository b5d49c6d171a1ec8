//! Counters: a PN-counter on ordinary keys.
//!
//! **The rule.** A counter is the sum of the subtotals below its key. Each subtotal has one writer, which is one run of one node.
//! The writer's id is random and never read back from disk, so a restored or copied directory cannot overwrite an earlier run's
//! subtotal.
//! `hoarder/tests/fleet/counters.rs` is the model.
//!
//! An add replaces its writer's subtotal by compare-and-swap. A retry may reach another writer, and would then change another key.
//! Three rules make it count once:
//!
//! - Members agree on every add, so the request's record stops the retry whatever its key.
//! - Outside a fleet, each writer records the request under an id derived from its own, and a retry looks up the ids of all writers.
//!   With a common id, a node that has compacted one attempt would mistake another attempt for a duplicate of the same put, and remove
//!   a whole subtotal as surplus.
//! - A holder refuses an add that it has already received from an edge replica, and an edge replica refuses an add that it has
//!   already received from a member.
//!
//! **An add does not read the small subtotals of other runs, unless it is a retry or the sum is near overflow.** A *small* subtotal
//! is too small to cause an overflow. Each add to one also records a *marker*: a request id that all its attempts share, and that
//! has no ops which could be removed as surplus. If a copy lacks a request's marker, none of its small subtotals includes that
//! request. Release 0.5.0 wrote no small subtotals.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crdt::internal::Write;
use futures::TryStreamExt as _;
use hoarder_proto::internal::{
    LAST_SMALL_WRITER, LocalWriter, Tally, add_marker, local_request, lookup, small_writer,
    subtotal_key,
};
use kvdb::internal::{EdgeCopy, RequestLookup};
use kvdb::{
    After, Batch, Database, DatabaseName, Dot, Entry, Key, KeyError, ListItem, ListOptions, Prefix,
    RequestId,
};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::handle::{CallError, Handle};
use crate::limits::{ANSWER_GRACE, MAX_DEADLINE};
use crate::read::{ReadFailure, Reader, Served};
use crate::{
    Durability, Fleet, FleetError, ReadOptions, WriteDone, WriteOptions, driver, new_request,
};

/// A node serializes its adds to a counter, so the compare-and-swap fails only after a delete or a late write of an abandoned add.
const MAX_ATTEMPTS: usize = 8;
/// The listing slots that the adds to one database may take.
const MAX_LISTINGS: usize = 16;
/// If a counter has fewer subtotals than this, an add reads them all in one listing instead of two.
const FEW_SUBTOTALS: usize = 8;

/// Why a counter could not be read or changed. Nothing was written, unless a [`FleetError`] says otherwise.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CounterError {
    #[error(
        "{counter} is not a counter: {key} is not one of its subtotals; delete that key, or use another counter"
    )]
    ForeignKey { counter: Key, key: Key },
    #[error("the add would overflow counter {0}, whose range is that of a signed 64-bit integer")]
    Overflow(Key),
    #[error(
        "counter {counter} has overflowed: its subtotals sum to {sum}, which is not a signed 64-bit integer; add to it to bring it back into range"
    )]
    OutOfRange { counter: Key, sum: i128 },
    #[error(
        "the database has partition depth {depth}, so a counter's key needs at least {depth} segments; {counter} has fewer"
    )]
    ShortKey { counter: Key, depth: u8 },
    #[error("the counter's key is too long for its subtotals, which take 23 more bytes: {0}")]
    LongKey(#[from] KeyError),
    #[error(
        "an add needs the write quorum of {0}, so that a retry counts once; use require({0}) or the default durability, without attempt"
    )]
    Durability(u8),
    #[error("other writes to counter {0} kept this add waiting; retry it")]
    Busy(Key),
    #[error(
        "an earlier attempt of this add may have reached another node, and this node has no record of it; repeat the request id at that node alone"
    )]
    Elsewhere,
    #[error(
        "another node has already applied this request id, so this node has not added again; do not repeat the add"
    )]
    Counted,
    #[error(transparent)]
    Call(Box<CallError>),
    #[error(transparent)]
    Read(#[from] ReadFailure),
    #[error(transparent)]
    Fleet(#[from] FleetError),
}

impl From<CallError> for CounterError {
    fn from(error: CallError) -> Self {
        Self::Call(error.into())
    }
}

/// A caller's add.
#[derive(Debug, Clone, Copy)]
pub struct Add<'a> {
    /// The counter.
    pub key: &'a Key,
    /// Negative to subtract.
    pub amount: i64,
    /// The caller's request id, by which a retry counts once.
    pub request: Option<RequestId>,
    /// The caller may have sent an unanswered attempt to another node.
    pub may_be_elsewhere: bool,
    /// The caller's writes are buffered, whatever the node's default.
    pub is_buffered: bool,
    /// The durability and the deadline.
    pub options: WriteOptions,
}

fn include(tally: &mut Tally, counter: &Key, entry: Entry) -> Result<(), CounterError> {
    let included = tally.include(counter, &entry.key, entry.dot, &entry.value);
    included.ok_or_else(|| CounterError::ForeignKey {
        counter: counter.clone(),
        key: entry.key,
    })
}

async fn read_tally(
    reader: &Reader,
    counter: &Key,
    select: impl FnOnce(ListOptions) -> ListOptions,
) -> Result<Served<Tally>, CounterError> {
    let options = select(ListOptions::new(Prefix::parse(counter.as_str())?));
    let mut items = reader.list(options).await?;
    let mut tally = Tally::default();
    while let Some(ListItem::Entry(entry)) = items.value.try_next().await? {
        include(&mut tally, counter, entry)?;
    }
    Ok(items.with(tally))
}

/// An add's marker, with the copy in which to look it up.
struct MarkerLookup<'a> {
    copy: &'a Database,
    id: RequestId,
}

/// Reads the subtotals that an add by this run depends on.
async fn read_for_add(
    reader: &Reader,
    add: &Add<'_>,
    run: u64,
    marker: Option<MarkerLookup<'_>>,
) -> Result<Tally, CounterError> {
    let first = read_tally(reader, add.key, |it| it.limit(FEW_SUBTOTALS)).await?;
    if first.value.count() < FEW_SUBTOTALS {
        return Ok(first.value);
    }
    let small = After::Key(subtotal_key(add.key, LAST_SMALL_WRITER)?);
    let mut tally = read_tally(reader, add.key, |it| it.after(small))
        .await?
        .value;
    let own = subtotal_key(add.key, small_writer(run))?;
    if let Some(entry) = reader.get(&own).await?.value {
        include(&mut tally, add.key, entry)?;
    }
    let is_retry = match marker {
        Some(MarkerLookup { copy, id }) => {
            has_records(copy, vec![RequestLookup { id, key: None }]).await? == [true]
        }
        None => false,
    };
    if is_retry || !tally.is_far_from_overflow(add.amount) {
        tally = read_tally(reader, add.key, |all| all).await?.value;
    }
    Ok(tally)
}

async fn has_records(
    copy: &Database,
    requests: Vec<RequestLookup>,
) -> Result<Vec<bool>, CallError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    Ok(EdgeCopy::new(copy).has_records(requests).await?)
}

/// Returns the writers for which the copy has a record of this add. `id_of` gives the request id that a writer would have used.
async fn attempted(
    copy: &Database,
    counter: &Key,
    writers: Vec<u64>,
    id_of: impl Fn(u64) -> RequestId,
) -> Result<Vec<u64>, CounterError> {
    let mut requests = Vec::with_capacity(writers.len());
    for &writer in &writers {
        requests.push(RequestLookup {
            id: id_of(writer),
            key: Some(subtotal_key(counter, writer)?),
        });
    }
    let found = has_records(copy, requests).await?.into_iter().zip(writers);
    Ok(found
        .filter(|(is_found, _)| *is_found)
        .map(|(_, writer)| writer)
        .collect())
}

/// Whether the add is already counted: a holder's copy has an edge replica's attempt, or an edge replica's copy has a member's
/// attempt. Members record the caller's `request` under its `scoped` id.
async fn is_counted(
    database: &Handle<'_>,
    part: &DatabaseName,
    counter: &Key,
    request: RequestId,
    scoped: impl Fn(RequestId) -> RequestId,
) -> Result<bool, CounterError> {
    let copies = &database.all.copies;
    let (copy, ids) = if let Some(fleet) = &database.fleet {
        let name = part.clone();
        let subtotal = subtotal_key(counter, 0)?;
        let marker = add_marker(request, counter);
        let ids = fleet.look(move |it, _| it.markers_at_replicas(&name, &subtotal, marker));
        let ids = tokio::time::timeout(ANSWER_GRACE, ids).await;
        let ids = ids.map_err(|_| FleetError::NotReady)??;
        if ids.is_empty() {
            return Ok(false);
        }
        let Some(copy) = fleet.served(part).await? else {
            return Ok(false);
        };
        (copy, ids)
    } else if copies.node.clock().is_edge() {
        (
            copies.open(part).await.map_err(CallError::from)?,
            [scoped(request)].into(),
        )
    } else {
        return Ok(false);
    };
    let requests = ids
        .into_iter()
        .map(|id| RequestLookup { id, key: None })
        .collect();
    Ok(has_records(&copy, requests).await?.contains(&true))
}

impl Reader {
    /// A counter's value, which is 0 before the first add.
    ///
    /// # Errors
    /// The listing fails, has a foreign key, or sums to more than 64 bits.
    #[doc(hidden, alias = "internal")]
    pub async fn read_counter(&self, key: &Key) -> Result<Served<i64>, CounterError> {
        let tally = read_tally(self, key, |all| all).await?;
        let counter = key.clone();
        let sum = tally.value.sum();
        let value = i64::try_from(sum).map_err(|_| CounterError::OutOfRange { counter, sum })?;
        Ok(tally.with(value))
    }
}

/// The key of a semaphore: a whole database, which limits listings, or one counter, which serializes its adds.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GateKey {
    database: DatabaseName,
    counter: Option<Key>,
}

/// Performs the counter adds of one run of a node.
#[derive(Debug)]
pub struct CounterWriter {
    /// The writer id that a member uses for all counters.
    id: u64,
    /// The writers of a standalone peer or edge replica, by database or partition.
    local: Mutex<BTreeMap<DatabaseName, LocalWriter>>,
    gates: Mutex<BTreeMap<GateKey, Weak<Semaphore>>>,
}

impl Default for CounterWriter {
    fn default() -> Self {
        Self {
            id: rand::random(),
            local: Mutex::default(),
            gates: Mutex::default(),
        }
    }
}

impl CounterWriter {
    /// Adds to a counter. `commit` writes a batch of one op with a request id, which it maps by `scoped`. It returns the dot and
    /// the result, or `None` if the condition failed. Outside a fleet, the result comes with the confirmation of the add's barrier,
    /// if it has one.
    ///
    /// # Errors
    /// A [`CounterError`], or that of `commit`.
    pub async fn add<T, E, F>(
        &self,
        database: &Handle<'_>,
        mut add: Add<'_>,
        scoped: impl Fn(RequestId) -> RequestId,
        commit: impl Fn(Batch, Option<RequestId>, WriteOptions) -> F,
    ) -> Result<(T, Option<WriteDone>), E>
    where
        E: From<CounterError>,
        F: Future<Output = Result<Option<(Option<Dot>, T)>, E>>,
    {
        let barrier = database.barrier(&add.options, add.is_buffered);
        let barrier = barrier.map_err(CounterError::from)?;
        // Wait for the barrier after releasing the counter's lock, so that an absent peer does not delay the counter's other adds.
        if barrier.is_some() {
            add.options.durability = Some(Durability::Local);
        }
        let (dot, written) = self.add_in_turn(database, add, scoped, commit).await?;
        let Some(barrier) = barrier else {
            return Ok((written, None));
        };
        let copies = &database.all.copies;
        let request = add.request.unwrap_or_else(new_request);
        let confirm = async {
            let unknown = FleetError::Unknown { request };
            let part = part_of(database, add.key).map_err(|_| unknown.clone())?;
            let copy = copies.open(&part).await.map_err(|_| unknown)?;
            let me = copies.node.peer_id();
            barrier.confirm(&copy, me, dot, request).await
        };
        Ok((written, Some(confirm.await.map_err(CounterError::from)?)))
    }

    async fn add_in_turn<T, E, F>(
        &self,
        database: &Handle<'_>,
        add: Add<'_>,
        scoped: impl Fn(RequestId) -> RequestId,
        commit: impl Fn(Batch, Option<RequestId>, WriteOptions) -> F,
    ) -> Result<(Option<Dot>, T), E>
    where
        E: From<CounterError>,
        F: Future<Output = Result<Option<(Option<Dot>, T)>, E>>,
    {
        let is_local = database.fleet.is_none();
        let began = driver::now();
        let deadline = add.options.deadline.min(MAX_DEADLINE);
        let left = || deadline.saturating_sub(began.elapsed());
        let enter = |key: Option<&Key>, permits| {
            let gate = GateKey {
                database: database.name.clone(),
                counter: key.cloned(),
            };
            self.enter(gate, permits, (!is_local).then(left))
        };
        let busy = || CounterError::Busy(add.key.clone());
        let key_of = |writer| subtotal_key(add.key, writer).map_err(CounterError::from);
        let id_of = |writer| match add.request {
            Some(id) if is_local => Some(local_request(id, writer)),
            request => request,
        };
        let local_id = add.request.filter(|_| is_local);
        let marker = local_id.map(|id| add_marker(id, add.key));
        let _turn = enter(Some(add.key), 1).await.ok_or_else(busy)?;
        for _ in 0..MAX_ATTEMPTS {
            let listing = enter(None, MAX_LISTINGS).await.ok_or_else(busy)?;
            let options = ReadOptions {
                deadline: left(),
                ..ReadOptions::default()
            };
            let reader = database.reader(options).await.map_err(CounterError::from)?;
            let (run, copy) = if is_local {
                let local = self.local_writer(database, add.key);
                local.await.map(|(run, copy)| (run, Some(copy)))?
            } else {
                (self.id, None)
            };
            let in_copy = copy.as_ref().zip(marker);
            let in_copy = in_copy.map(|(copy, id)| MarkerLookup { copy, id });
            let tally = read_for_add(&reader, &add, run, in_copy).await?;
            drop(listing);
            // A rebase or repair during the read may have set the writer's subtotal back.
            if is_local && self.local_writer(database, add.key).await?.0 != run {
                continue;
            }
            let part = part_of(database, add.key)?;
            let writer = tally.writer_for(run, add.amount);
            let durability = match &database.fleet {
                Some(fleet) => quorum(fleet, &part, add.options).await?,
                None => add.options.durability,
            };
            let commit = |op, writer| {
                let options = WriteOptions {
                    durability,
                    // Outside a fleet, the wait for the counter's lock has no timeout and does not count toward the deadline.
                    deadline: if is_local { deadline } else { left() },
                    ..add.options
                };
                let write = Write {
                    ops: vec![op],
                    marker,
                    ..Write::default()
                };
                commit(Batch::from_write(write), id_of(writer), options)
            };
            let is_counted = match add.request {
                Some(id) => is_counted(database, &part, add.key, id, &scoped).await?,
                None => false,
            };
            let put = match tally.add(key_of(writer)?, writer, add.amount) {
                _ if is_counted => Err(CounterError::Counted),
                _ if is_local && add.may_be_elsewhere => Err(CounterError::Elsewhere),
                put => put.ok_or_else(|| CounterError::Overflow(add.key.clone())),
            };
            let mut searched = Vec::new();
            if let Some((copy, id)) = copy.as_ref().zip(local_id) {
                let id_of = |writer| scoped(local_request(id, writer));
                searched = attempted(copy, add.key, tally.others(writer), id_of).await?;
            }
            // The put itself finds an earlier attempt by this writer, so a separate lookup is needed only if no put will be sent.
            searched.extend((add.request.is_some() && put.is_err()).then_some(writer));
            for writer in searched {
                if let Some(repeated) = commit(lookup(key_of(writer)?), writer).await? {
                    return Ok(repeated);
                }
            }
            if let Some((dot, written)) = commit(put?, writer).await? {
                if let Some((own, dot)) = self.local.lock().get_mut(&part).zip(dot) {
                    own.wrote(dot);
                }
                return Ok((dot, written));
            }
        }
        Err(busy().into())
    }

    /// Waits for one of a gate's permits. A gate exists only while it is in use.
    async fn enter(
        &self,
        gate: GateKey,
        permits: usize,
        timeout: Option<Duration>,
    ) -> Option<OwnedSemaphorePermit> {
        let semaphore = {
            let mut gates = self.gates.lock();
            gates.get(&gate).and_then(Weak::upgrade).unwrap_or_else(|| {
                let new = Arc::new(Semaphore::new(permits));
                gates.retain(|_, it| it.strong_count() > 0);
                gates.insert(gate, Arc::downgrade(&new));
                new
            })
        };
        let permit =
            tokio::time::timeout(timeout.unwrap_or(Duration::MAX), semaphore.acquire_owned());
        permit.await.ok()?.ok()
    }

    /// The writer of a local copy, and that copy.
    async fn local_writer(
        &self,
        database: &Handle<'_>,
        counter: &Key,
    ) -> Result<(u64, Database), CounterError> {
        let copies = &database.all.copies;
        let name = &part_of(database, counter)?;
        let copy = copies.open(name).await.map_err(CallError::from)?;
        // Below an add-only prefix, only the first add of each writer would succeed.
        let permitted = EdgeCopy::new(&copy).check_writable(&Prefix::parse(counter.as_str())?);
        permitted.map_err(CallError::from)?;
        let mut writers = self.local.lock();
        if let Some(id) = writers
            .get(name)
            .and_then(|writer| writer.id_in(&copy.merged()))
        {
            return Ok((id, copy));
        }
        let id = rand::random();
        writers.insert(name.clone(), LocalWriter::new(id));
        Ok((id, copy))
    }
}

/// The database or partition that has all of a counter's subtotals. Each partition has its own request records.
fn part_of(database: &Handle<'_>, counter: &Key) -> Result<DatabaseName, CounterError> {
    let parts = database.parts().map_err(CallError::from)?;
    let name = parts.of_key(counter);
    let depth = name.partitioning().map_or(0, crdt::Partitioning::depth);
    if counter.as_str().matches('/').count() < depth.into() {
        let counter = counter.clone();
        return Err(CounterError::ShortKey { counter, depth });
    }
    Ok(name.clone())
}

/// Returns the durability for a member's add. It must require the write quorum, or a holder could commit the add without agreement.
async fn quorum(
    fleet: &Fleet,
    name: &DatabaseName,
    options: WriteOptions,
) -> Result<Option<Durability>, CounterError> {
    let name = name.clone();
    let asked = options.durability;
    let found = fleet.look(move |fleet, _| {
        let id = fleet.registry().current(&name)?.0;
        Some((fleet.durability(&id, asked), fleet.write_quorum(&id)))
    });
    let found = tokio::time::timeout(ANSWER_GRACE, found).await;
    let found = found.map_err(|_| FleetError::NotReady)??;
    match found.ok_or(FleetError::NoDatabase)? {
        (_, quorum) if options.attempt => Err(CounterError::Durability(quorum)),
        (Durability::Require(needed), quorum) if needed >= quorum => Ok(asked),
        (_, quorum) if asked.is_none() => Ok(Some(Durability::Require(quorum))),
        (_, quorum) => Err(CounterError::Durability(quorum)),
    }
}
