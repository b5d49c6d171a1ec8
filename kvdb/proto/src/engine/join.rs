//! Applies staged snapshots incrementally between turns, so that writes are not blocked.

use crdt::internal::LastPiece;
use crdt::internal::is_rebase;
use crdt::internal::mirror::{Header, Mirror};
use crdt::snapshot::{JoinError, SnapshotJoin};
use crdt::{Committed, DatabaseId, Durability, Effect, Env, SnapshotWrite, Store, View};

use super::machine::{Advance, Engine, TurnEnv, TurnOutcome};
use super::types::{SnapshotOutcome, WriteError};

/// The effect of staging one part of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Staging {
    /// Anything staged earlier was discarded.
    Anew,
    /// A chunk was added, and more will follow.
    Goes,
    /// The last chunk was added, so the join can start.
    Complete,
}

impl Staging {
    pub(super) fn of(write: &SnapshotWrite) -> Self {
        match write {
            SnapshotWrite::Chunk { next, .. } if next.is_empty() => Self::Complete,
            SnapshotWrite::Chunk { .. } => Self::Goes,
            _ => Self::Anew,
        }
    }
}

impl<S: Store> Engine<S> {
    /// Whether a staged snapshot is pending. Idle turns apply it incrementally.
    pub fn joining(&self) -> bool {
        !self.joins.is_empty()
    }

    /// Updates the join state after a part of a snapshot was committed.
    pub(super) fn staged(&mut self, database: DatabaseId, staging: Staging) {
        match staging {
            Staging::Goes => {}
            Staging::Anew => {
                self.joins.remove(&database);
                self.passes.remove(&database);
                self.built.remove(&database);
                // The snapshot that was to replace the copy has been discarded.
                self.replacing.remove(&database);
            }
            Staging::Complete => drop(self.joins.insert(database, None)),
        }
    }

    /// Discards a staged snapshot and the rows built from it. Replication requests another snapshot after a pause.
    pub(super) fn abandon_join(&mut self, database: DatabaseId) -> TurnOutcome {
        self.discard(database);
        self.staged(database, Staging::Anew);
        TurnOutcome {
            snapshots: vec![(database, SnapshotOutcome::Failed)],
            owes_sync: self.ledger.owes_sync,
            ..TurnOutcome::default()
        }
    }

    /// Applies the next piece of the first pending join, in a separate commit.
    pub(super) fn join_piece(&mut self, env: &mut TurnEnv<'_>, outcome: &mut TurnOutcome) {
        if let Some((database, join)) = self.joins.pop_first() {
            self.continue_join(database, join, env, outcome);
        }
    }

    /// Replaces a copy with the one that its rebase has built, without the rest of a [`Switch`](crate::internal::Switch).
    #[doc(hidden, alias = "internal")]
    pub fn switch_to_built(&mut self, database: DatabaseId, env: &mut TurnEnv<'_>) -> TurnOutcome {
        let mut outcome = TurnOutcome::default();
        if let Some(join) = self.built.remove(&database) {
            self.continue_join(database, Some(join), env, &mut outcome);
        }
        outcome
    }

    /// Commits [`crdt::Replica::rewrite_rows`] durably.
    pub(crate) fn rewrite(
        &mut self,
        database: DatabaseId,
        rows: Vec<(crdt::Key, crdt::Row)>,
    ) -> Result<TurnOutcome, WriteError> {
        let replica = self.open.get_mut(&database).ok_or(WriteError::Closed)?;
        let step = (self.store.view(&database)).and_then(|it| replica.rewrite_rows(rows, &it));
        let step = step.map_err(|error| {
            self.read_anew(database);
            let cause = error.to_string();
            WriteError::Read { cause }
        })?;
        let mut outcome = TurnOutcome::default();
        for step in self.commit([step].into(), Durability::Sync)? {
            self.advanced(step, &mut outcome);
        }
        outcome.durable = self.all_synced();
        Ok(outcome)
    }

    fn stages_rebase(&self, database: &DatabaseId) -> bool {
        let staged = self.store.view(database).and_then(|it| it.staged());
        staged.is_ok_and(|staged| staged.is_some_and(|it| is_rebase(&it.head)))
    }

    fn continue_join(
        &mut self,
        database: DatabaseId,
        join: Option<SnapshotJoin>,
        env: &mut TurnEnv<'_>,
        outcome: &mut TurnOutcome,
    ) {
        if self.poison().is_some() {
            self.passes.remove(&database);
            outcome.snapshots.push((database, SnapshotOutcome::Failed));
            return;
        }
        match self.piece(database, join, env, outcome) {
            Ok(Some(join)) if join.built_vv().is_some() => {
                self.built.insert(database, join);
            }
            Ok(Some(join)) => drop(self.joins.insert(database, Some(join))),
            Ok(None) => outcome.snapshots.push((database, SnapshotOutcome::Joined)),
            // Restart the join: the rows built so far do not reflect the changes made since it began.
            Err(JoinFailure::Stale) => drop(self.joins.insert(database, None)),
            Err(JoinFailure::Rejected(why)) => {
                let result = if self.discard(database) {
                    why
                } else {
                    SnapshotOutcome::Failed
                };
                outcome.snapshots.push((database, result));
            }
            Err(JoinFailure::Store(cause)) => {
                tracing::warn!(%database, cause, "cannot apply a catch-up; will request another");
                if self.replacing.contains(&database) || self.stages_rebase(&database) {
                    // Otherwise the next start would apply the staged snapshot and lose the writes made from now on.
                    self.discard(database);
                } else {
                    self.forget_built(database);
                }
                outcome.snapshots.push((database, SnapshotOutcome::Failed));
            }
        }
        if !self.joins.contains_key(&database) {
            if !self.built.contains_key(&database) {
                self.passes.remove(&database);
            }
            // The join has ended, so the copy accepts writes again, whether or not it was replaced.
            self.replacing.remove(&database);
        }
    }

    fn piece(
        &mut self,
        database: DatabaseId,
        join: Option<SnapshotJoin>,
        env: &mut TurnEnv<'_>,
        outcome: &mut TurnOutcome,
    ) -> Result<Option<SnapshotJoin>, JoinFailure> {
        // Prepare the switch one part per turn, because free space is checked between turns.
        if join.is_some() && (self.store.prepare_switch(&database)).map_err(JoinFailure::store)? {
            return Ok(join);
        }
        let invalid = |cause| JoinFailure::Rejected(SnapshotOutcome::Invalid { cause });
        let replica = self.open.get_mut(&database);
        let replica = replica.ok_or_else(|| JoinFailure::store(WriteError::Closed))?;
        // These settings are normally applied by a turn, but the copy may have had none since it was opened.
        replica.remove_all_duplicates(self.removes_all_duplicates);
        replica.set_site(self.site.clone());
        replica.set_omitted(self.omitted.get(&database));
        let vv = replica.vv();
        let revision = replica.meta().revision;
        let rows = self.join_rows;
        let (join, piece) = {
            let view = self.store.view(&database).map_err(JoinFailure::store)?;
            let finished = self
                .passes
                .get(&database)
                .and_then(|pass| Some((pass.goal, pass.finished?)));
            let mut join = match (join, finished) {
                (Some(join), _) => join,
                (None, Some((goal, end))) => {
                    let view = &view;
                    let merged = &vv;
                    replica
                        .join_mirror(&Mirror { view, goal, merged }, end.head, end.in_place_bytes)
                        .map_err(JoinFailure::store)?
                        .in_pieces_of(rows)
                }
                (None, None) => {
                    let staged = view
                        .staged()
                        .map_err(JoinFailure::store)?
                        // A mirror that was not preserved needs another pass.
                        .filter(|staged| Header::decode(&staged.head).is_none())
                        .ok_or_else(|| JoinFailure::store("its staged data is outdated"))?;
                    let join = SnapshotJoin::new(database, staged.head, revision);
                    join.map_err(|error| invalid(error.to_string()))?
                        .in_pieces_of(rows)
                }
            };
            let piece = join
                .piece(&view, &vv, revision)
                .map_err(|error| match error {
                    JoinError::Invalid(error) => invalid(error.to_string()),
                    JoinError::Lacking(dot) => {
                        JoinFailure::Rejected(SnapshotOutcome::Lacking { dot })
                    }
                    JoinError::Stale => JoinFailure::Stale,
                    JoinError::Store(error) => JoinFailure::store(error),
                })?;
            (join, piece)
        };
        let Some(joined) = piece.joined else {
            let step = replica.stage(piece.writes, piece.requests);
            self.commit([step].into(), Durability::Buffered)
                .map_err(JoinFailure::store)?;
            return Ok(Some(join));
        };
        let replaces = joined.replaces;
        let is_watched = self.watched.contains(&database);
        let env = &mut Env {
            now: env.now,
            signer: env.signer,
            random: &mut *env.random,
        };
        let last = LastPiece {
            join,
            joined,
            writes: piece.writes,
        };
        let view = self.store.view(&database);
        let steps = view.and_then(|view| replica.switch_steps(last, is_watched, env, &view));
        let steps = steps.map_err(|error| {
            self.read_anew(database);
            JoinFailure::store(error)
        })?;
        // This sync also makes all rows built and blocks merged so far durable.
        let committed = self
            .commit(steps.into_iter().collect(), Durability::Sync)
            .map_err(JoinFailure::store)?;
        if replaces {
            // All in-memory state of the replaced copy is invalid, including its pending blocks, so reload it from the store.
            let mut synced = self.all_synced();
            synced.remove(&database);
            outcome.durable = synced;
            let replica = self.resume(database).map_err(JoinFailure::store)?;
            self.open.insert(database, replica);
            self.ledger.note_replaced(database);
            outcome.replaced.push(database);
            return Ok(None);
        }
        for step in committed {
            if step.switched || !step.vv.is_empty() {
                self.advanced(step, outcome);
            }
        }
        outcome.durable = self.all_synced();
        Ok(None)
    }

    fn advanced(&mut self, mut step: Committed, outcome: &mut TurnOutcome) {
        self.ledger.note_unsynced(step.database, &step.vv);
        let sealed = step
            .effects
            .drain(..)
            .filter_map(|effect| match effect {
                Effect::Sealed { block, .. } => Some(block),
                _ => None,
            })
            .collect();
        outcome.advanced.push(Advance::of(step, sealed));
    }

    /// Discards the rows of an unfinished join, which the next join cannot reuse, by committing an empty build. Keeps the staged snapshot.
    pub(super) fn forget_built(&mut self, database: DatabaseId) {
        let Some(replica) = self.open.get_mut(&database) else {
            return;
        };
        let step = replica.stage(vec![SnapshotWrite::Build, SnapshotWrite::Seal], Vec::new());
        if let Err(error) = self.commit([step].into(), Durability::Buffered) {
            tracing::warn!(%database, %error, "cannot remove the rows of a failed catch-up; the next one or a restart will");
        }
    }

    /// Returns whether the staged snapshot is gone.
    fn discard(&mut self, database: DatabaseId) -> bool {
        let Some(replica) = self.open.get_mut(&database) else {
            return true;
        };
        let step = replica.stage(vec![SnapshotWrite::Discard], Vec::new());
        self.commit([step].into(), Durability::Buffered)
            .inspect_err(
                |error| tracing::warn!(%database, %error, "cannot discard a staged catch-up"),
            )
            .is_ok()
    }
}

enum JoinFailure {
    Store(String),
    Stale,
    Rejected(SnapshotOutcome),
}

impl JoinFailure {
    fn store(error: impl std::fmt::Display) -> Self {
        Self::Store(error.to_string())
    }
}
