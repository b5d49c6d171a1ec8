//! Engine events for replication, coalesced until read so that a slow network never delays the engine.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Dot, Meta, ReplicaId, Store, View as _};

use super::internal::Unsynced;
use super::machine::{Engine, Entries, TurnOutcome, whole_vv};
use super::types::{EngineEvent, Progress, SnapshotOutcome};
use crate::limits::MAX_SEALED_NEWS_BYTES;

/// Unread engine events, coalesced across turns.
#[derive(Debug, Default)]
pub struct EventBuffer {
    events: Vec<Item>,
    /// For each database, the index in `events` of the event into which further progress is merged.
    last: BTreeMap<DatabaseId, usize>,
}

#[derive(Debug)]
enum Item {
    Opened(DatabaseId, Coalesced),
    Advanced(DatabaseId, Coalesced),
    Snapshot(DatabaseId, SnapshotOutcome),
    Closed(DatabaseId),
}

#[derive(Debug, Default)]
struct Coalesced {
    progress: Progress,
    sealed_bytes: usize,
}

impl EventBuffer {
    /// Records an opened database with its full state.
    pub fn opened<S: Store>(&mut self, engine: &Engine<S>, database: DatabaseId) {
        self.last.insert(database, self.events.len());
        let mut coalesced = Coalesced::default();
        let staged = engine.store().view(&database).and_then(|view| view.staged()).unwrap_or_else(|error| {
            tracing::warn!(%database, %error, "cannot read the staged snapshot; restarting the transfer");
            None
        });
        coalesced.merge(Progress {
            first_block: first_block(engine, &database),
            staged,
            ..whole_progress(engine, &database)
        });
        self.events.push(Item::Opened(database, coalesced));
    }

    /// Records the outcome of a turn.
    pub fn turn<S: Store>(&mut self, engine: &Engine<S>, outcome: &TurnOutcome) {
        for database in &outcome.opened {
            self.opened(engine, *database);
        }
        for advance in &outcome.advanced {
            let progress = Progress {
                vv: advance.vv.clone(),
                floors: advance.floors.clone(),
                revision: advance.meta.revision,
                digest: advance.meta.digest,
                heads_hash: heads_hash(engine, &advance.database),
                sealed: advance.sealed.clone(),
                ..Progress::default()
            };
            self.advanced(advance.database, progress);
        }
        self.synced(&outcome.durable);
        self.events.extend(
            outcome
                .snapshots
                .iter()
                .map(|(database, outcome)| Item::Snapshot(*database, outcome.clone())),
        );
        for database in outcome.replaced.iter().chain(&outcome.renewed) {
            // Restart the sessions, because the peers' state describes the previous replica.
            self.events.push(Item::Closed(*database));
            self.opened(engine, *database);
        }
        for database in &outcome.closed {
            self.last.remove(database);
            self.events.push(Item::Closed(*database));
        }
    }

    /// Records that a disk sync has made these version vector entries durable.
    pub fn synced(&mut self, covered: &Entries) {
        for (database, durable) in covered {
            self.durable(
                *database,
                durable.iter().map(|(id, seq)| (*id, *seq)).collect(),
            );
        }
    }

    pub(super) fn durable(&mut self, database: DatabaseId, durable: Vec<(ReplicaId, u64)>) {
        self.advanced(
            database,
            Progress {
                durable,
                ..Progress::default()
            },
        );
    }

    /// Whether there are no unread events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Drains the pending events.
    pub fn take(&mut self) -> Vec<EngineEvent> {
        // Unlike `clear`, this keeps the root node for the next turn.
        while self.last.pop_first().is_some() {}
        self.events.drain(..).map(Item::into_event).collect()
    }

    fn advanced(&mut self, database: DatabaseId, progress: Progress) {
        let at = self.last.get(&database).copied();
        match at.and_then(|at| self.events.get_mut(at)) {
            Some(Item::Opened(_, coalesced) | Item::Advanced(_, coalesced)) => {
                coalesced.merge(progress);
            }
            _ => {
                self.last.insert(database, self.events.len());
                let mut coalesced = Coalesced::default();
                coalesced.merge(progress);
                self.events.push(Item::Advanced(database, coalesced));
            }
        }
    }

    /// As [`Self::synced`].
    #[doc(hidden, alias = "internal")]
    pub fn report_sync(&mut self, covered: &Unsynced) {
        for run in covered.chunk_by(|a, b| a.database == b.database) {
            if let Some(first) = run.first() {
                self.durable(
                    first.database,
                    run.iter()
                        .map(|entry| (entry.dot.replica, entry.dot.seq))
                        .collect(),
                );
            }
        }
    }
}

/// A database's full state, for a new consumer.
fn whole_progress<S: Store>(engine: &Engine<S>, database: &DatabaseId) -> Progress {
    let meta = engine
        .replica(database)
        .map_or_else(Meta::default, |replica| *replica.meta());
    Progress {
        vv: whole_vv(engine, database).iter().collect(),
        durable: engine.durable(database),
        floors: engine
            .replica(database)
            .map_or_default(|replica| replica.floors().iter().collect()),
        revision: meta.revision,
        digest: meta.digest,
        heads_hash: heads_hash(engine, database),
        ..Progress::default()
    }
}

/// The block with which a copy began, unless the copy began with rows or has discarded history. After a read error, replication assumes
/// the worst.
fn first_block<S: Store>(engine: &Engine<S>, database: &DatabaseId) -> Option<Dot> {
    let meta = engine.replica(database)?.meta();
    if meta.revision == 0 || meta.log_floor > 0 {
        return None;
    }
    let view = engine.store().view(database).ok()?;
    let entry = view.log(1).next()?.ok()?;
    entry.names_block().then_some(entry.dot)
}

fn heads_hash<S: Store>(engine: &Engine<S>, database: &DatabaseId) -> [u8; 32] {
    engine
        .replica(database)
        .map_or([0; 32], |replica| replica.heads().hash())
}

impl Item {
    fn into_event(self) -> EngineEvent {
        match self {
            Self::Opened(database, coalesced) => EngineEvent::Opened(database, coalesced.progress),
            Self::Advanced(database, coalesced) => {
                EngineEvent::Advanced(database, coalesced.progress)
            }
            Self::Snapshot(database, outcome) => EngineEvent::Snapshot(database, outcome),
            Self::Closed(database) => EngineEvent::Closed(database),
        }
    }
}

impl Coalesced {
    fn merge(&mut self, progress: Progress) {
        merge_entries(&mut self.progress.vv, progress.vv, |_, new| new);
        // Background syncs may report out of order.
        merge_entries(&mut self.progress.durable, progress.durable, u64::max);
        merge_entries(&mut self.progress.floors, progress.floors, |_, new| new);
        // A durability-only event has no revision or digest.
        if progress.revision >= self.progress.revision {
            self.progress.revision = progress.revision;
            self.progress.digest = progress.digest;
            self.progress.heads_hash = progress.heads_hash;
        }
        self.progress.first_block = self.progress.first_block.or(progress.first_block);
        if progress.staged.is_some() {
            self.progress.staged = progress.staged;
        }
        for block in progress.sealed {
            let bytes = block.bytes().len();
            if self.sealed_bytes + bytes > MAX_SEALED_NEWS_BYTES {
                self.progress.sealed_overflow = true;
            } else {
                self.sealed_bytes += bytes;
                self.progress.sealed.push(block);
            }
        }
    }
}

/// Merges entries of distinct writers into a sorted list.
fn merge_entries(
    all: &mut Vec<(ReplicaId, u64)>,
    mut new: Vec<(ReplicaId, u64)>,
    combine: fn(u64, u64) -> u64,
) {
    new.retain(|(replica, seq)| {
        let at = all
            .binary_search_by_key(replica, |(writer, _)| *writer)
            .ok();
        let known = at.and_then(|at| all.get_mut(at));
        known
            .map(|(_, current)| *current = combine(*current, *seq))
            .is_none()
    });
    if !new.is_empty() {
        new.append(all);
        new.sort_unstable();
        *all = new;
    }
}

#[cfg(test)]
mod tests {
    use crdt::{Author, Block, Change, Draft, Ed25519Signer, Key, Op, Signer as _, Stamp};

    use super::*;

    fn block(len: usize) -> Block {
        let signer = Ed25519Signer::from_seed([1; 32]);
        let author = Author {
            public_key: signer.public_key(),
            nonce: 1,
        };
        let change = Change::Put {
            value: vec![0; len].into(),
            expiry: None,
        };
        let op = Op {
            key: Key::parse("/k").unwrap(),
            change,
            superseded: Vec::new(),
            kept: Vec::new(),
        };
        let database = DatabaseId([1; 32]);
        let stamp = Stamp(1);
        let draft = Draft {
            database,
            author,
            seq: 1,
            stamp,
            parents: Vec::new(),
            ops: vec![op],
            answers: Vec::new(),
        };
        Block::seal(draft, &signer).unwrap()
    }

    #[test]
    fn own_blocks_are_kept_for_gossip_up_to_a_limit() {
        let first = block(500_000);
        let wrapping = first.bytes().len() - 500_000;
        let left = MAX_SEALED_NEWS_BYTES - first.bytes().len() - wrapping;
        for (len, kept, overflow) in [(left, 2, false), (left + 1, 1, true)] {
            let mut coalesced = Coalesced::default();
            coalesced.merge(Progress {
                sealed: vec![first.clone(), block(len)],
                ..Progress::default()
            });
            assert_eq!(
                (
                    coalesced.progress.sealed.len(),
                    coalesced.progress.sealed_overflow
                ),
                (kept, overflow)
            );
        }
    }
}
