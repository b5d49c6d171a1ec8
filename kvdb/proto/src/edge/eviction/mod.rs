//! Eviction: frees the expired values and the unsent history of a replica whose disk is full.
//!
//! **The rule.** An evicted copy sends no blocks or rows to any node until it has rebased. It removes expired values with ordinary deletes.
//! It first lists the values that another node may have, so that the rebase can distinguish evictions from clients' deletes.

pub(crate) mod list;
pub(crate) mod scan;

use std::ops::Bound;

use crdt::internal::{AddOnly, Manifests};
use crdt::limits::MAX_OP_SUPERSEDED;
use crdt::{
    Change, DatabaseId, Dot, Durability, Key, KeyRange, LocalOp, Order, Prefix, Projection,
    ReplicaState, Stamp, Store, Terms, VersionVector, View,
};

use super::omissions::Omissions;
use super::rebase::RebaseError;
use super::records::{CopyRecord, Records, Update};
use super::unsent::block;
use crate::access::edge::EvictionState;
use crate::engine::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work};
use crate::limits::{UPKEEP_DOTS, UPKEEP_KEYS, UPKEEP_REQUESTS};
use scan::Selection;

/// The maximum number of rows that one step reads.
const STEP_ROWS: usize = 16_384;
/// The bytes of history that one step discards.
const STEP_BYTES: u64 = 1 << 20;

#[derive(Debug)]
enum Step {
    Mark,
    /// Discards the history, and then continues to delete in the remaining key range, if there is one.
    Truncate(Option<KeyRange>),
    Delete(KeyRange),
    Forget,
    Done,
}

/// The request records that an eviction discards.
#[derive(Debug)]
struct OldRequests {
    count: usize,
    /// A stamp above theirs.
    before: Stamp,
}

/// The remaining steps of one eviction. Other turns may run between them, and a crash may follow any.
#[derive(Debug)]
pub struct Evictor {
    database: DatabaseId,
    selection: Selection,
    /// The state to store in the copy's record. The first step fills in `exposed`, `counted` and `removed`.
    result: EvictionState,
    old_requests: OldRequests,
    next: Step,
    failure: Option<RebaseError>,
}

fn is_by(state: &ReplicaState, dot: &Dot, author: &[u8; 32]) -> bool {
    let writer = state.vv.get(&dot.replica);
    writer.is_some_and(|it| it.author.public_key == *author)
}

impl CopyRecord {
    /// Scans the next part of an evicted copy's history, and adds to `dropped` the replica's own unconfirmed values that it deletes.
    /// Returns whether more history remains.
    pub(super) fn count_dropped(
        &mut self,
        view: &impl View,
        me: &[u8; 32],
        confirmed: &VersionVector,
    ) -> Result<bool, RebaseError> {
        let Some(eviction) = &mut self.eviction else {
            return Ok(false);
        };
        let state = view.state()?;
        let mut bytes = 0;
        let is_unsent = |dot: &Dot| is_by(&state, dot, me) && !confirmed.covers(dot);
        for entry in view.log(eviction.counted.max(state.meta.log_floor) + 1) {
            if bytes >= STEP_BYTES {
                return Ok(true);
            }
            let entry = entry?;
            if is_unsent(&entry.dot)
                && let Some(block) = block(view, &entry.dot)?
            {
                let deletes = (block.ops().iter())
                    .filter(|op| op.change == Change::Tombstone && op.touch().is_none());
                let values = deletes.flat_map(|it| &it.superseded);
                self.dropped += values.filter(|it| is_unsent(it)).count() as u64;
                eviction.removed += scan::removed_by(&block, confirmed);
            }
            eviction.counted = entry.revision;
            bytes += u64::from(entry.bytes);
        }
        Ok(false)
    }
}

impl Evictor {
    /// See [`EvictionState::rebase_bytes`].
    pub fn rebase_bytes(&self) -> u64 {
        self.result.rebase_bytes
    }

    /// Runs the next step, and returns the outcome to publish; `None` at the end. The access rules must already name the copy as
    /// evicted.
    ///
    /// # Errors
    /// The store has failed.
    pub fn step<S: Store>(
        &mut self,
        engine: &mut Engine<S>,
        records: &dyn Records,
        env: &mut TurnEnv<'_>,
    ) -> Result<Option<TurnOutcome>, RebaseError> {
        self.failure.take().map_or(Ok(()), Err)?;
        let view = engine.store().view(&self.database)?;
        let Some(work) = self.next_work(&view, records, &env.signer.public_key())? else {
            return Ok(None);
        };
        drop(view);
        let outcome = engine.turn(vec![work], env);
        if let Some(
            Reply::Written(Err(error))
            | Reply::Truncated(Err(error))
            | Reply::Forgotten(Err(error))
            | Reply::Done(Err(error)),
        ) = outcome.replies.first()
        {
            self.failure = Some(error.clone().into());
        }
        Ok(Some(outcome))
    }

    /// Stores the records of the next step, and returns its work for the engine. The copy must not change until that work has run.
    ///
    /// # Errors
    /// The store has failed.
    pub fn next_work(
        &mut self,
        view: &impl View,
        records: &dyn Records,
        me: &[u8; 32],
    ) -> Result<Option<Work>, RebaseError> {
        let database = self.database;
        let state = view.state()?;
        let mut record = CopyRecord::load(records, &database)?;
        let mut update = Update::new(records, database);
        Omissions::follow_in(&mut update, &mut record, &AddOnly::default(), view)?;
        let work = match std::mem::replace(&mut self.next, Step::Done) {
            Step::Mark => {
                let earlier = record
                    .eviction
                    .take()
                    .map(|eviction| (eviction.exposed, eviction.counted, eviction.removed));
                let (exposed, counted, removed) = earlier.unwrap_or_else(|| (state.merged(), 0, 0));
                record.eviction = Some(EvictionState {
                    exposed,
                    counted,
                    removed,
                    ..self.result
                });
                self.next = Step::Truncate(Some(KeyRange::of(&Prefix::root())));
                Work::Sync
            }
            Step::Truncate(rest) => {
                self.next = if record.count_dropped(view, me, &self.selection.confirmed)? {
                    Step::Truncate(rest)
                } else {
                    rest.map_or(Step::Forget, Step::Delete)
                };
                let through = record
                    .eviction
                    .as_ref()
                    .ok_or("the copy has rebased")?
                    .counted;
                Work::Truncate {
                    database,
                    through,
                    limit: usize::MAX,
                }
            }
            Step::Delete(range) => {
                let exposed = &record
                    .eviction
                    .as_ref()
                    .ok_or("the copy has rebased")?
                    .exposed;
                let is_shared = |dot: &Dot| exposed.covers(dot) || !is_by(&state, dot, me);
                self.next_deletes(view, range, &mut update, is_shared)?
            }
            Step::Forget if self.old_requests.count > 0 => {
                let limit = self.old_requests.count.min(UPKEEP_REQUESTS);
                self.old_requests.count -= limit;
                self.next = Step::Forget;
                Work::Forget {
                    database,
                    before: self.old_requests.before,
                    keep: u64::MAX,
                    limit,
                }
            }
            Step::Forget | Step::Done => return Ok(None),
        };
        update.commit(&record)?;
        Ok(Some(work))
    }

    fn next_deletes(
        &mut self,
        view: &impl View,
        mut range: KeyRange,
        update: &mut Update<'_>,
        is_shared: impl Fn(&Dot) -> bool,
    ) -> Result<Work, RebaseError> {
        let mut manifests = Manifests::default();
        let mut ops = Vec::new();
        let mut dots = 0;
        manifests.read(&view.row(&Key::ballots())?, view)?;
        self.next = Step::Truncate(None);
        let rows = view.scan(range.clone(), Order::Ascending, Projection::Keys);
        for (count, found) in rows.enumerate() {
            let (key, row) = found?;
            if count >= STEP_ROWS || ops.len() >= UPKEEP_KEYS || dots >= UPKEEP_DOTS {
                range.start_from(Bound::Included(key.as_bytes()));
                self.next = Step::Truncate(Some(range));
                break;
            }
            let chosen = row.siblings().iter();
            let chosen = chosen.filter(|it| self.selection.includes(&key, it, &manifests));
            let mut seen = Vec::new();
            for value in chosen.take(MAX_OP_SUPERSEDED) {
                if is_shared(&value.dot) || self.selection.confirmed.covers(&value.dot) {
                    let original = manifests.original(&key, value.dot);
                    update.list_evicted(&key, original, manifests.touch(&key, original, &row));
                }
                seen.push(value.dot);
            }
            dots += seen.len();
            if !seen.is_empty() {
                let terms = Terms {
                    condition: None,
                    seen: Some(seen),
                };
                ops.push(LocalOp {
                    terms: Some(Box::new(terms)),
                    ..LocalOp::new(key, Change::Tombstone)
                });
            }
        }
        Ok(if ops.is_empty() {
            Work::Sync
        } else {
            Work::Write {
                database: self.database,
                ops,
                request: None,
                durability: Durability::Sync,
            }
        })
    }
}
