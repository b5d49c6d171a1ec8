//! Performs the controller's storage actions on local databases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Key, Signer};
use hoarder_proto::agreement::Task;
use hoarder_proto::controller::Input;
use hoarder_proto::internal::{
    COMMIT_DURABILITY, CommitMode, answer_commit, decode_commit, refuse_malformed,
};
use hoarder_proto::member::{self, Commit};

use hoarder_proto::wire::{Code, Get, Refusal, encode_entry};
use kvdb::internal::PlannedDelivery;
use kvdb::{
    Batch, Database, DropError, ListItem, ListOptions, Node, OpenDatabaseError, Prefix, ReadError,
    WaitError, WriteError, Written,
};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::JoinHandle;

use super::Event;

use crate::limits::{DOT_PATIENCE, STORE_RETRY};

/// Signs with the node's identity.
pub(super) struct NodeSigner(pub(super) Arc<dyn Signer + Send + Sync>);

impl Signer for NodeSigner {
    fn public_key(&self) -> [u8; 32] {
        self.0.public_key()
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.0.sign(message)
    }
}

/// Reads all keys of a database with their winning values.
pub(crate) fn list_all(database: &Database) -> Result<BTreeMap<Key, Bytes>, ReadError> {
    let mut all = BTreeMap::new();
    let mut options = ListOptions::new(Prefix::root());
    loop {
        let page = database.list(&options)?;
        for item in page.items {
            if let ListItem::Entry(entry) = item {
                all.insert(entry.key, entry.value);
            }
        }
        match page.next {
            Some(next) => options.after = Some(next),
            None => return Ok(all),
        }
    }
}

/// Runs a task, and reports its result to the driver unless that has stopped.
fn report(
    events: mpsc::Sender<Event>,
    task: impl Future<Output: Into<Event> + Send> + Send + 'static,
) {
    kvdb::task::spawn(async move {
        let event = task.await.into();
        let _ = events.send(event).await;
    });
}

/// Opens or creates a database, first dropping any older local generation.
pub(super) fn open(
    node: Node,
    database: DatabaseId,
    name: DatabaseName,
    generation: u64,
    events: mpsc::Sender<Event>,
) {
    report(events, async move {
        let error = match node.database_at(&name, generation).await {
            Ok(open) => return member::Event::Opened(database, open),
            Err(OpenDatabaseError::Generation { here }) if here < generation => {
                let dropped = node.drop_generation(&name, here).await;
                dropped
                    .err()
                    .map(|error| format!("cannot drop an older generation: {error}"))
            }
            // The database was dropped here meanwhile, or the node is closed.
            Err(OpenDatabaseError::Generation { .. } | OpenDatabaseError::Closed) => {
                return member::Event::NotOpened {
                    database,
                    retry: false,
                };
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = error {
            tracing::error!(%name, error, "cannot open a database assigned to this node");
            tokio::time::sleep(STORE_RETRY).await;
        }
        member::Event::NotOpened {
            database,
            retry: true,
        }
    });
}

pub(super) fn close(database: Database, events: mpsc::Sender<Event>) {
    report(events, async move {
        let closed = database.close_and_tell().await;
        if let Err(error) = &closed {
            tracing::error!(database = %database.name(), %error, "closed a database, but its latest writes may not be on disk");
        }
        member::Event::Closed(database.id(), closed.ok())
    });
}

/// The local copy of one generation of a database.
pub(super) struct CopyToDelete {
    pub(super) database: DatabaseId,
    pub(super) name: DatabaseName,
    pub(super) generation: u64,
    /// The database was dropped, as opposed to handed off.
    pub(super) dropped: bool,
}

/// Deletes a copy, and reports when the deletion is durable.
pub(super) fn destroy(node: Node, copy: CopyToDelete, events: mpsc::Sender<Event>) {
    let CopyToDelete {
        database,
        name,
        generation,
        dropped,
    } = copy;
    kvdb::task::spawn(async move {
        while !events.is_closed() {
            let gone = if dropped {
                node.drop_generation(&name, generation).await
            } else {
                node.remove_copy(&name, generation).await
            };
            match gone {
                Ok(()) | Err(DropError::NotFound(_)) => {
                    return drop(events.send(Input::Destroyed(database).into()).await);
                }
                Err(DropError::Closed) => return,
                Err(error) => {
                    tracing::error!(%name, %error, "cannot delete the local copy of a database");
                    tokio::time::sleep(STORE_RETRY).await;
                }
            }
        }
    });
}

/// Reports the free space for each database whose disk can be measured.
pub(super) fn measure(
    node: Node,
    databases: Vec<(DatabaseId, DatabaseName)>,
    events: mpsc::Sender<Event>,
) -> JoinHandle<()> {
    tokio::task::spawn_blocking(move || {
        for (database, name) in databases {
            let told = match kvdb::internal::Disks(&node).usable_bytes(&name) {
                Ok(free) => events.blocking_send(Input::Room(database, free).into()),
                Err(error) => {
                    tracing::warn!(%name, %error, "cannot determine free disk space");
                    continue;
                }
            };
            // Fails only if the driver has stopped.
            if told.is_err() {
                return;
            }
        }
    })
}

pub(super) fn write_registry(
    registry: Database,
    token: u64,
    changes: Vec<(Key, Option<Bytes>)>,
    events: mpsc::Sender<Event>,
) {
    report(events, async move {
        let batch = changes
            .into_iter()
            .fold(Batch::new(), |batch, (key, value)| match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            });
        let written = registry
            .batch(batch.durability(crdt::Durability::Sync))
            .await;
        if let Err(error) = &written {
            tracing::warn!(%error, "cannot write the fleet's registry");
        }
        Input::RegistryWritten(token, written.ok().and_then(|written| written.dot))
    });
}

/// Commits a group of writes, and starts their fsync in the background.
pub(super) async fn commit(
    database: Database,
    group: Vec<Commit>,
    mode: CommitMode,
) -> member::Event<Database> {
    let mut answers = Vec::with_capacity(group.len());
    let mut calls = Vec::new();
    let mut batches = Vec::new();
    for commit in group {
        let call = commit.0;
        match decode_commit(commit, mode) {
            Ok(write) => {
                calls.push(call);
                batches.push(Batch::from_write(write).durability(COMMIT_DURABILITY));
            }
            Err(error) => answers.push(refuse_malformed(call, error)),
        }
    }
    let written = database.commit_group(batches).await;
    database.sync_soon();
    answers.extend(
        calls
            .into_iter()
            .zip(written)
            .map(|(call, it)| answer(&database, call, &it)),
    );
    member::Event::Committed(database.id(), answers)
}

/// Performs a step of agreement. A read-only step uses a snapshot and does not wait for the engine.
pub(super) async fn agree(database: Database, task: Task) -> member::Event<Database> {
    let shared = Arc::new((task, parking_lot::Mutex::new(None)));
    let step = Arc::clone(&shared);
    let (task, planned) = &*shared;
    let mut plan = if let Some(bytes) = task.write_bytes() {
        let delivered = database.plan_and_deliver(bytes, move |replica, view, env| {
            let plan = step.0.run_encoded(Some(replica), view, env).ok()?;
            let delivery = PlannedDelivery {
                blocks: plan.blocks.clone(),
                source: plan.source,
            };
            *step.1.lock() = Some(plan);
            Some(delivery)
        });
        // Only log the error: `Task::finish` checks the version vector to see whether the blocks were merged.
        if let Err(error) = delivered.await {
            tracing::debug!(database = %database.name(), %error, "cannot store a proposal");
        }
        planned.lock().take()
    } else {
        let reader = database.clone();
        let run = move || reader.with_snapshot(|view, env| step.0.run_encoded(None, view, env));
        kvdb::task::spawn_blocking(run)
            .await
            .ok()
            .and_then(Result::ok)
    };
    if let Some(plan) = &mut plan {
        let results = plan.results.drain(..);
        plan.responses
            .extend(results.map(|(call, result)| answer(&database, call, &result)));
    }
    if !task.defers_sync() {
        database.sync_soon();
    }
    member::Event::Agreed(task.finish(plan, &database.merged()))
}

fn answer(database: &Database, call: u64, written: &Result<Written, WriteError>) -> Input {
    if let Err(error @ WriteError::Unknown { .. }) = written {
        tracing::error!(database = %database.name(), %error, "a write failed");
    }
    answer_commit(call, written, || database.merged())
}

/// Limits the concurrent disk reads of this process. It counts reads, not bytes, because a value's size is unknown until it is read.
pub(crate) static VALUE_READS: Semaphore = Semaphore::const_new(32);

/// Limits the large values that this process has read for calls but not yet sent to 128 MiB, in units of `VALUE_UNIT_BYTES`.
/// Smaller values are bounded by the number of calls.
static LARGE_VALUES: Semaphore = Semaphore::const_new(4_096);
const VALUE_UNIT_BYTES: usize = 32 << 10;

struct Charged {
    payload: Bytes,
    _memory: SemaphorePermit<'static>,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

pub(super) fn read(database: Database, call: u64, payload: Bytes, events: mpsc::Sender<Event>) {
    report(events, async move {
        let said = |code, payload: Bytes| Input::Answered(call, code, payload);

        let get = match Get::decode(payload) {
            Ok(get) => get,
            Err(error) => return said(Code::Refused, Refusal::from(error).encode()),
        };
        if let Some(dot) = get.at {
            let wait = Duration::from_millis(get.wait_ms).min(DOT_PATIENCE);
            match database.wait_for(dot, wait).await {
                Ok(()) => {}
                Err(WaitError::NotCovered { .. }) => return said(Code::Behind, Bytes::new()),
                Err(_) => return said(Code::NotReady, Bytes::new()),
            }
        }
        let found = match database.get_cached(&get.key) {
            Ok(entry) => Some(entry),
            Err(kvdb::NotCached) => {
                let _permit = VALUE_READS.acquire().await;
                let read = kvdb::task::spawn_blocking(move || database.get(&get.key));
                read.await.ok().and_then(Result::ok)
            }
        };
        let payload = match found {
            Some(Some(entry)) => encode_entry(&entry),
            Some(None) => return said(Code::Absent, Bytes::new()),
            None => return said(Code::NotReady, Bytes::new()),
        };
        let units = u32::try_from(payload.len() / VALUE_UNIT_BYTES).unwrap_or(u32::MAX);
        if units == 0 {
            return said(Code::Done, payload);
        }
        match LARGE_VALUES.try_acquire_many(units) {
            Ok(memory) => said(
                Code::Done,
                Bytes::from_owner(Charged {
                    payload,
                    _memory: memory,
                }),
            ),
            Err(_) => {
                let cause = "the holder is sending too many large values; retry later".to_owned();
                said(Code::Refused, Refusal::Busy { cause }.encode())
            }
        }
    });
}
