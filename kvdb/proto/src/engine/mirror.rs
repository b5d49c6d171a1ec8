//! Maintains the mirrors of databases that are catching up. A mirror is this node's reconstruction of the sender's state, and a *pass* is
//! one comparison with the sender. The engine stages the differences that arrive, and preserves the mirror across local commits.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use crdt::internal::mirror::{
    Changes, Entry, Goal, Header, Mirror, MirrorError, Preserved, RecordWrite, Span, Wanted,
};
use crdt::snapshot::SnapshotError;
use crdt::{DatabaseId, Dot, Durability, SnapshotHead, SnapshotWrite, Store, View as _};

use super::join::Staging;
use super::machine::Engine;
use super::types::WriteError;

/// The largest difference that is applied to the live rows, in one commit. A larger one builds new rows piece by piece.
pub(crate) const MAX_IN_PLACE_BYTES: u64 = 32 << 20;

/// A part of a sender's response.
#[derive(Debug, Clone)]
pub enum Received {
    /// All of the sender's entries in a span: hashes for those that the mirror already has, and the rest in full.
    Listed(Span, Vec<u128>, Vec<Entry>),
    /// The piece of a value at an offset.
    Piece(Wanted, Bytes),
}

impl Received {
    pub(crate) fn bytes(&self) -> usize {
        64 + match self {
            Self::Listed(.., entries) => entries.iter().map(Entry::size_hint).sum(),
            Self::Piece(_, piece) => piece.len(),
        }
    }
}

/// A step of a pass.
#[derive(Debug, Clone)]
pub enum MirrorStep {
    /// Begins to preserve the mirror. Keeps the staged records of an earlier pass with the same goal.
    Start {
        /// How the mirror will be applied.
        goal: Goal,
        /// See [`Header::witness`].
        witness: Option<Dot>,
        /// See [`Header::sender`].
        sender: Bytes,
        /// The number of keys in the sender's copy.
        keys: u64,
        /// Whether to discard the staged records even if the goal is the same.
        is_fresh: bool,
    },
    /// Applies parts of the sender's response to the mirror.
    Take(Vec<Received>),
    /// The mirror now equals the sender's state with this header. Idle turns apply it, in place if that takes at most this many bytes.
    Finish(SnapshotHead, u64),
    /// Ends an unfinished pass, and keeps its records.
    Stop,
}

/// The result of a step.
#[derive(Debug, Clone, Default)]
pub struct Taken {
    /// The values that remain to be fetched.
    pub wanted: Vec<Wanted>,
    /// Why the sender's response is invalid, if it is.
    pub invalid: Option<SnapshotError>,
}

/// A step for the engine, which replies with `Done`.
#[derive(Debug)]
pub struct MirrorTask {
    /// The database.
    pub database: DatabaseId,
    /// The step to run.
    pub step: MirrorStep,
    /// The step's result, set before a successful reply because `Reply::Done` cannot carry it.
    taken: Arc<OnceLock<Taken>>,
}

impl MirrorTask {
    /// Creates a task, and returns it with the cell in which the engine stores the result.
    pub fn new(database: DatabaseId, step: MirrorStep) -> (Self, Arc<OnceLock<Taken>>) {
        let taken = Arc::default();
        let task = Self {
            database,
            step,
            taken: Arc::clone(&taken),
        };
        (task, taken)
    }

    pub(crate) fn bytes(&self) -> usize {
        match &self.step {
            MirrorStep::Take(all) => all.iter().map(Received::bytes).sum(),
            _ => 0,
        }
    }
}

/// The arguments of [`MirrorStep::Finish`].
#[derive(Debug, Clone, Copy)]
pub(super) struct PassEnd {
    pub(super) head: SnapshotHead,
    pub(super) in_place_bytes: u64,
}

/// A pass in progress. It is never stored: after a restart or a failure, a new pass compares everything again.
#[derive(Debug)]
pub(super) struct Pass {
    pub(super) goal: Goal,
    pub(super) finished: Option<PassEnd>,
    /// Mirror records to write once the current turn is committed.
    after_commit: Vec<RecordWrite>,
}

fn failure(error: impl std::fmt::Display) -> WriteError {
    let cause = error.to_string();
    WriteError::Read { cause }
}

impl<S: Store> Engine<S> {
    pub(super) fn mirror_step(&mut self, task: MirrorTask) -> Result<(), WriteError> {
        let database = task.database;
        let mut taken = Taken::default();
        let ended = || failure("the comparison with the sender was interrupted");
        match task.step {
            MirrorStep::Start {
                goal,
                witness,
                sender,
                is_fresh,
                ..
            } => self.start_pass(database, goal, witness, sender, is_fresh)?,
            MirrorStep::Take(all) => {
                let goal = self.passes.get(&database).ok_or_else(ended)?.goal;
                taken = self.take(database, goal, all)?;
            }
            MirrorStep::Finish(head, bytes) => {
                let pass = self.passes.get_mut(&database).ok_or_else(ended)?;
                pass.finished = Some(PassEnd {
                    head,
                    in_place_bytes: bytes.min(self.max_in_place_bytes),
                });
                self.joins.insert(database, None);
            }
            MirrorStep::Stop => drop(self.passes.remove(&database)),
        }
        task.taken.get_or_init(|| taken);
        Ok(())
    }

    /// See [`Mirror::frees_space`].
    pub(super) fn pass_frees_space(&self, database: &DatabaseId) -> Option<bool> {
        let mirror = Mirror {
            view: &self.store.view(database).ok()?,
            goal: self.passes.get(database)?.goal,
            merged: &self.open.get(database)?.vv(),
        };
        mirror.frees_space().ok()
    }

    fn start_pass(
        &mut self,
        database: DatabaseId,
        goal: Goal,
        witness: Option<Dot>,
        sender: Bytes,
        is_fresh: bool,
    ) -> Result<(), WriteError> {
        let replica = self.open.get_mut(&database).ok_or(WriteError::Closed)?;
        let staged = self.store.view(&database).and_then(|it| it.staged());
        let header = (staged.map_err(failure)?).and_then(|it| Header::decode(&it.head));
        if is_fresh || header.is_none_or(|it| it.goal != goal) {
            let merged = replica.vv();
            let head = Header {
                goal,
                witness,
                sender,
                merged,
            }
            .encode();
            let step = replica.stage(vec![SnapshotWrite::Begin { head }], Vec::new());
            self.commit([step].into(), Durability::Buffered)?;
        }
        self.staged(database, Staging::Anew);
        let pass = Pass {
            goal,
            finished: None,
            after_commit: Vec::new(),
        };
        self.passes.insert(database, pass);
        Ok(())
    }

    fn take(
        &mut self,
        database: DatabaseId,
        goal: Goal,
        all: Vec<Received>,
    ) -> Result<Taken, WriteError> {
        let merged = &self.open.get(&database).ok_or(WriteError::Closed)?.vv();
        let mut changes = Changes::default();
        let mut all = all.into_iter().peekable();
        while changes.invalid.is_none() && all.peek().is_some() {
            let view = self.store.view(&database).map_err(failure)?;
            let mirror = Mirror {
                view: &view,
                goal,
                merged,
            };
            // Spans do not overlap, but a piece builds on what was written before it.
            let mut is_first = true;
            while let Some(next) =
                all.next_if(|received| is_first || matches!(received, Received::Listed(..)))
            {
                is_first = false;
                match next {
                    _ if changes.invalid.is_some() => Ok(()),
                    Received::Listed(span, equal, entries) => {
                        mirror.correct(&database, &span, &equal, entries, &mut changes)
                    }
                    Received::Piece(wanted, piece) => mirror.append(&wanted, piece, &mut changes),
                }
                .map_err(failure)?;
            }
            drop(view);
            self.write_mirror(&database, &std::mem::take(&mut changes.writes))?;
        }
        let Changes {
            wanted, invalid, ..
        } = changes;
        Ok(Taken { wanted, invalid })
    }

    fn write_mirror(
        &mut self,
        database: &DatabaseId,
        records: &[RecordWrite],
    ) -> Result<(), WriteError> {
        if let Some(cause) = self.poison().map(str::to_owned) {
            return Err(WriteError::Poisoned { cause });
        }
        if records.is_empty() {
            return Ok(());
        }
        self.store.write_mirror(database, records).map_err(|error| {
            if !self.store.goes_on() {
                self.set_poison(error.to_string());
            }
            failure(error)
        })
    }

    /// Writes the records that keep the mirror unaffected by a turn, before that turn commits. On failure the pass ends, but the turn
    /// continues.
    pub(super) fn preserve_mirror(
        &mut self,
        database: DatabaseId,
        preserved: Result<Preserved, MirrorError<S::Error>>,
    ) {
        let written = preserved.map_err(failure).and_then(|preserved| {
            self.write_mirror(&database, &preserved.before)?;
            Ok(preserved.after)
        });
        if let Err(error) = &written {
            tracing::warn!(%database, %error, "cannot update a staged catch-up; it will start again");
        }
        match (written, self.passes.get_mut(&database)) {
            (Ok(after), Some(pass)) => pass.after_commit = after,
            _ => {
                self.passes.remove(&database);
                // The next piece of the join reports the failure.
                if self.built.remove(&database).is_some() || self.joins.contains_key(&database) {
                    self.joins.insert(database, None);
                }
            }
        }
    }

    /// Writes the mirror records that were deferred until after a turn's commit, or drops them if the commit failed.
    pub(super) fn tidy_mirrors(&mut self, is_committed: bool) {
        let all = self.passes.iter_mut();
        let all = all.map(|(database, it)| (*database, std::mem::take(&mut it.after_commit)));
        for (database, records) in all.filter(|_| is_committed).collect::<Vec<_>>() {
            // These writes only delete records that no longer hide anything, so a failure is harmless.
            if let Err(error) = self.write_mirror(&database, &records) {
                tracing::debug!(%database, %error, "cannot delete unused records of a catch-up");
            }
        }
    }
}
