//! Reopens a store after a full disk or a background read error, once there is free space, without a process restart.
//!
//! After a failed commit the on-disk state is unknown and RocksDB rejects writes. Reopening replays the write-ahead log, as
//! a restart would; until then the old instance serves reads. A failed sync cannot be recovered this way, because the page
//! cache may hold data that never reached the disk.
//!
//! A store whose disk has shrunk is reopened too, because RocksDB's log and memtable sizes are fixed while it is open.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use crdt::Backoff;
use kvdb_proto::limits::{
    HEAL_INTERVAL, HEAL_POLITE_LOOKS, HEAL_PROBE_BYTES, MAX_HEAL_INTERVAL, RECALL_TRIES,
    REOPEN_PAUSE, REOPEN_TRIES,
};
use tokio::sync::watch;

use crate::shards::{Shard, Shards};
use crate::store::{Failure, FailureKind, RocksStore, StoreOptions};

/// The result of checking one store.
#[derive(Debug, PartialEq, Eq)]
enum Look {
    /// The store needs no reopening.
    Well,
    /// The store needs reopening, but its disk or its kind of failure does not allow that now.
    Ill,
    /// The disk has space, but a long-running reader still holds the store.
    Held,
    /// The store was reopened.
    Healed,
    /// The store was closed and could not be reopened, for this reason.
    Gone(String),
}

/// Checks the stores until it is aborted, and reopens them with `options` as needed. If a store cannot be reopened, sends the cause to
/// `gone`.
pub(crate) async fn run(
    shards: Arc<Shards>,
    options: StoreOptions,
    gone: watch::Sender<Option<String>>,
) {
    let mut backoff = Backoff::new(HEAL_INTERVAL, MAX_HEAL_INTERVAL);
    let mut held = [0; kvdb_proto::limits::MAX_SHARDS];
    loop {
        crate::idle::pause(backoff.delay()).await;
        let mut ill = false;
        for (shard, held) in shards.all().iter().zip(&mut held) {
            if !needs_reopening(shard) {
                continue;
            }
            let one = Arc::clone(shard);
            let readers = if *held < HEAL_POLITE_LOOKS {
                Readers::WaitedFor
            } else {
                Readers::Recalled
            };
            let look = crate::task::spawn_blocking(move || look(&one, &options, readers)).await;
            *held = if matches!(look, Ok(Look::Held)) {
                *held + 1
            } else {
                0
            };
            match look {
                Ok(Look::Healed) => {
                    let reserve = shard.engine.gauge().space().reserve;
                    tracing::warn!(directory = %shard.directory.display(), reserve, "store reopened; accepting writes");
                }
                Ok(Look::Gone(cause)) => {
                    tracing::error!(directory = %shard.directory.display(), cause, "failed to reopen the store");
                    gone.send_replace(Some(cause));
                }
                Ok(Look::Well) => {}
                Ok(Look::Ill | Look::Held) | Err(_) => ill = true,
            }
        }
        // Back off while a disk stays full.
        if ill {
            backoff.increase();
        } else {
            backoff.reset();
        }
    }
}

fn needs_reopening(shard: &Shard) -> bool {
    shard.engine.poison().is_some() || shard.engine.gauge().space().needs_smaller_files()
}

/// Whether reopening the store is safe after this failure. After a failed sync, it could replay data that never reached the disk.
fn may_heal(failure: &Failure) -> bool {
    matches!(failure.kind, FailureKind::NoSpace | FailureKind::Io)
}

/// How to treat running listings and outgoing snapshots, which keep the old store open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readers {
    /// Let the readers finish, and try to reopen the store later.
    WaitedFor,
    /// End the readers with an error. A stalled reader could otherwise block writes forever.
    Recalled,
}

fn look(shard: &Shard, options: &StoreOptions, readers: Readers) -> Look {
    if !needs_reopening(shard) {
        return Look::Well;
    }
    let read = shard.read(|store| {
        // An incoming snapshot may have filled the disk and cannot continue in a poisoned store, so free its space.
        if shard.engine.poison().is_some() {
            store.stop_building();
        }
        Ok((store.path().to_owned(), store.failure()))
    });
    let Ok((path, failure)) = read else {
        return Look::Well;
    };
    // Reopen without a failed write too: either the disk has shrunk, or an unreadable replica has poisoned the engine, and the other
    // databases can then continue without it.
    if !failure.as_ref().is_none_or(may_heal) {
        return Look::Ill;
    }
    if let Err(error) = probe(&path, shard.engine.poison().is_none()) {
        tracing::debug!(%error, "disk is still not writable");
        return Look::Ill;
    }
    let open = || {
        let mut last = String::new();
        for _ in 0..REOPEN_TRIES {
            match RocksStore::reopen(&path, options) {
                Ok(store) => {
                    shard.engine.gauge().watch(path.clone(), store.reserve());
                    return Ok(store);
                }
                Err(error) => last = error.to_string(),
            }
            std::thread::sleep(REOPEN_PAUSE);
        }
        Err(last)
    };
    // Without readers, the store has three clones: two in the engine, and one in the slot through which all reads go.
    let exchange = |let_go: &mut dyn FnMut()| {
        let free = |store: &RocksStore| {
            let free = store.is_held_by(3) || (readers == Readers::Recalled && recall(store));
            if free {
                store.stop_building();
                let_go();
            }
            free
        };
        shard.store.renew(readers == Readers::Recalled, free, open)
    };
    match shard.engine.renew(exchange) {
        None => Look::Held,
        Some(Ok(())) => Look::Healed,
        Some(Err(cause)) => Look::Gone(cause),
    }
}

/// Asks all readers to release the store, and returns whether they did so within a short wait.
fn recall(store: &RocksStore) -> bool {
    store.recall();
    (0..RECALL_TRIES).any(|_| {
        std::thread::sleep(REOPEN_PAUSE);
        store.is_held_by(3)
    })
}

/// Checks that the disk has space to reopen the store. Recovery may write the contents of the write-ahead logs again, as tables.
fn probe(directory: &Path, accepts_writes: bool) -> std::io::Result<()> {
    let mut room = HEAL_PROBE_BYTES as u64;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "log")
        {
            // On Windows, a directory entry has an old length while the file is open.
            room += fs::symlink_metadata(entry.path())?.len();
        }
    }
    if accepts_writes {
        // The store still accepts writes, which could fail if a trial write filled the disk.
        return crate::fs::check_space(directory, room, 0);
    }
    let path = directory.join("kvdb.probe");
    let write = || {
        let mut file = File::create(&path)?;
        std::io::copy(&mut std::io::repeat(0x5a).take(room), &mut file)?;
        file.sync_all()
    };
    let written = write();
    let removed = fs::remove_file(&path);
    written.and(removed)
}

#[cfg(test)]
mod tests {
    use crdt::{
        Change, Durability, Ed25519Signer, Key, LocalOp, PendingLimits, Prefix, Replica,
        SnapshotWrite, Step, Store as _, View as _,
    };
    use futures::StreamExt as _;
    use kvdb_proto::error::ReadError;
    use kvdb_proto::list::ListOptions;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::api::list_stream::ListStream;
    use crate::shards::{FoundDatabase, Stores};

    #[tokio::test(flavor = "multi_thread")]
    async fn what_a_join_was_building_makes_room_on_a_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let shards = Stores::open(dir.path(), &[], &options)
            .unwrap()
            .start(&(Arc::new(Ed25519Signer::from_seed([1; 32])) as _));
        let shards = shards.unwrap();
        let FoundDatabase { shard, record } =
            shards.find_or_make(&"demo".parse().unwrap(), 0).unwrap();
        shard.open(record.id).await.unwrap();
        let key = Key::parse("/k").unwrap();
        let put = || {
            LocalOp::new(
                key.clone(),
                Change::Put {
                    value: "v".into(),
                    expiry: None,
                },
            )
        };
        let write = || {
            shard
                .engine
                .write(record.id, vec![put()], None, Durability::Sync)
        };
        write().await.unwrap();
        let mut store = shard.store.read(|store| Ok(store.clone())).unwrap();
        let state = store.view(&record.id).unwrap().state().unwrap();
        let row = store.view(&record.id).unwrap().row(&key).unwrap();
        let built = vec![
            SnapshotWrite::Build,
            SnapshotWrite::Append(vec![(key.clone(), row)]),
        ];
        let step =
            Replica::resume(record.id, state, PendingLimits::default()).stage(built, Vec::new());
        Step::commit_all(vec![step], &mut store, Durability::Buffered).unwrap();
        let path = store.path().to_owned();
        let is_building = || {
            let mut files = fs::read_dir(&path)
                .unwrap()
                .map(|file| file.unwrap().path());
            files.any(|file| {
                file.extension()
                    .is_some_and(|extension| extension == "building")
            })
        };
        while !is_building() {
            std::thread::sleep(REOPEN_PAUSE);
        }
        store.fail_writes(FailureKind::NoSpace, "no space left");
        drop(store);
        write().await.unwrap_err();
        // No file can be written in the place of this.
        fs::create_dir(path.join("kvdb.probe")).unwrap();
        assert_eq!(look(&shard, &options, Readers::WaitedFor), Look::Ill);
        assert!(!is_building());
        fs::remove_dir(path.join("kvdb.probe")).unwrap();
        assert_eq!(look(&shard, &options, Readers::WaitedFor), Look::Healed);
        write().await.unwrap();
        shards.stop();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reader_that_never_reads_on_keeps_a_store_from_healing_for_a_while_only() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let shards = Stores::open(dir.path(), &[], &options)
            .unwrap()
            .start(&(Arc::new(Ed25519Signer::from_seed([1; 32])) as _));
        let shards = shards.unwrap();
        let FoundDatabase { shard, record } =
            shards.find_or_make(&"demo".parse().unwrap(), 0).unwrap();
        let opened = shard.open(record.id).await.unwrap();
        let put = |n: u32| {
            LocalOp::new(
                Key::parse(&format!("/{n}")).unwrap(),
                Change::Put {
                    value: "v".into(),
                    expiry: None,
                },
            )
        };
        let write = |ops: Vec<LocalOp>| shard.engine.write(record.id, ops, None, Durability::Sync);
        // More than is read ahead.
        write((0..10_000).map(put).collect()).await.unwrap();
        let store = shard.store.read(|store| Ok(store.clone())).unwrap();
        let place = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        let source = crate::api::list_stream::ListSource {
            store: store.clone(),
            database: record.id,
            shared: opened,
            now: crdt::WallTime(0),
        };
        let mut stream = ListStream::start(source, ListOptions::new(Prefix::root()), place, None);
        assert!(stream.next().await.unwrap().is_ok());
        store.fail_writes(FailureKind::NoSpace, "no space left");
        drop(store);
        write(vec![put(1)]).await.unwrap_err();
        assert_eq!(look(&shard, &options, Readers::WaitedFor), Look::Held);
        assert_eq!(look(&shard, &options, Readers::Recalled), Look::Healed);
        write(vec![put(10_000)]).await.unwrap();
        // What was read ahead is there, and the end is none.
        let mut read = 1;
        let mut last = None;
        while let Some(item) = stream.next().await {
            read += usize::from(item.is_ok());
            last = item.err();
        }
        assert!(
            read < 10_000 && matches!(last, Some(ReadError::Reopened)),
            "{read}, {last:?}"
        );
        shards.stop();
    }
}
