//! The last part of a rebase, which replaces the copy and reissues its writes.
//!
//! The driver holds the engine from the first step to the last, so writes wait instead of failing. The time grows with the
//! differences between the copies, not with their size. A crash may follow any commit.

use std::collections::VecDeque;

use crdt::internal::Omitted;
use crdt::{Block, Change, DatabaseId, Env, Key, Source, Store, VersionVector, View};

use super::held::HeldDeletes;
use super::image::{Image, ImagePlan};
use super::in_place::{Reissued, ReissuedPut, next_patch, next_sweep, without_strays};
use super::omissions::Omissions;
use super::rebase::{Rebase, RebaseError};
use super::records::{CopyRecord, List, Records, Update};
use crate::access::edge::Scope;
use crate::engine::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work};

/// The memory limit for one pass over the image.
const PASS_BYTES: usize = 32 << 20;
/// The size at which a commit of reissues ends. A commit is on disk twice until it is flushed.
const COMMIT_BYTES: usize = 1 << 20;

/// What a rebase needs to know about the fleet.
#[derive(Debug, Clone)]
pub struct SwitchPlan {
    /// The grant.
    pub scope: Scope,
    /// The blocks that any holder has.
    pub fleet: VersionVector,
}

/// A rebase whose image `prepare_image` has started.
#[derive(Debug)]
pub struct PreparedSwitch {
    /// The plan of the rebase.
    pub plan: SwitchPlan,
    /// The revision at which the image was started.
    pub revision: u64,
}

#[derive(Debug)]
enum Step {
    /// Completes the image.
    SaveImage(PreparedSwitch),
    Replace,
    /// Determines from the image and the copy which step comes next.
    Resume,
    /// Only for a rebase in place. This and the later steps carry the last key that they have handled.
    Patch(Option<Key>),
    Reissue,
    /// Only for a rebase in place.
    ReissueOmitted(Option<Key>),
    /// Only for a rebase in place.
    Sweep(Option<Key>),
    Conclude,
    Done,
}

/// The remaining steps of a rebase.
#[derive(Debug)]
pub struct Switch {
    database: DatabaseId,
    next: Step,
    /// The blocks of the current pass that are not merged yet.
    sealed: VecDeque<Block>,
    /// The puts that the last commit has reissued in place.
    reissued: Reissued,
    /// The omitted values that reissues may refer to. Set once a rebase in place has applied its patch.
    omitted: Option<Omitted>,
    failure: Option<RebaseError>,
}

impl<S: Store> Engine<S> {
    /// Whether the download of a rebase is complete and built.
    #[doc(hidden, alias = "internal")]
    pub fn is_built(&self, database: &DatabaseId) -> bool {
        self.built.contains_key(database)
    }
}

impl Switch {
    /// Continues from the image that was prepared at a revision or, without one, from the record of an interrupted rebase.
    pub fn new(database: DatabaseId, prepared: Option<PreparedSwitch>) -> Self {
        Self {
            database,
            next: prepared.map_or(Step::Resume, Step::SaveImage),
            sealed: VecDeque::new(),
            reissued: Reissued::new(),
            omitted: None,
            failure: None,
        }
    }

    /// Whether the copy may lack writes that were already acknowledged to clients. It refuses new writes meanwhile.
    pub fn is_halfway(&self) -> bool {
        !matches!(self.next, Step::SaveImage(..) | Step::Done)
    }

    /// Runs the next step, and returns the outcome to publish; `None` at the end.
    ///
    /// # Errors
    /// The store has failed, or the download is out of date.
    pub fn step<S: Store>(
        &mut self,
        engine: &mut Engine<S>,
        records: &dyn Records,
        env: &mut TurnEnv<'_>,
    ) -> Result<Option<TurnOutcome>, RebaseError> {
        engine.frozen.remove(&self.database);
        let outcome = match self.failure.take() {
            Some(error) => Err(error),
            None if !self.reissued.is_empty() => self.remove_strays(engine).map(Some),
            None if !self.sealed.is_empty() => Ok(Some(self.merge(engine, env))),
            None => self.advance(engine, records, env),
        };
        if self.is_halfway() {
            engine.frozen.insert(self.database);
        }
        outcome
    }

    fn advance<S: Store>(
        &mut self,
        engine: &mut Engine<S>,
        records: &dyn Records,
        env: &mut TurnEnv<'_>,
    ) -> Result<Option<TurnOutcome>, RebaseError> {
        let database = self.database;
        let mut rows = Vec::new();
        let view = engine.store().view(&database)?;
        let rebase = || Rebase::new(records, &database, &view);
        let sealing = &mut Env {
            now: env.now,
            signer: env.signer,
            random: &mut *env.random,
        };
        self.next = match &self.next {
            Step::SaveImage(PreparedSwitch { plan, revision }) => {
                self.save_image(engine, records, plan, env.signer.public_key(), *revision)?;
                Step::Replace
            }
            Step::Replace => {
                drop(view);
                self.next = Step::Resume;
                return Ok(Some(engine.switch_to_built(database, env)));
            }
            Step::Resume => self.resume(records, &view)?,
            Step::Patch(after) => {
                rows = next_patch(records, database, after.as_ref(), &view)?;
                if let Some((last, _)) = rows.last() {
                    Step::Patch(Some(last.clone()))
                } else {
                    let mut update = Update::new(records, database);
                    update.clear(List::Patch, &[]);
                    update.flush()?;
                    self.omitted = Some(rebase()?.omitted_siblings()?);
                    Step::Reissue
                }
            }
            Step::Reissue => {
                self.sealed = rebase()?.next_blocks(PASS_BYTES, sealing)?.into();
                match self.omitted {
                    _ if !self.sealed.is_empty() => Step::Reissue,
                    Some(_) => Step::ReissueOmitted(None),
                    None => Step::Conclude,
                }
            }
            Step::ReissueOmitted(after) => {
                let mut last = after.clone();
                self.sealed = rebase()?
                    .next_omitted_blocks(&mut last, PASS_BYTES, sealing)?
                    .into();
                if self.sealed.is_empty() {
                    Step::Sweep(None)
                } else {
                    Step::ReissueOmitted(last)
                }
            }
            Step::Sweep(after) => {
                rows = next_sweep(records, database, after.as_ref(), &view)?;
                rows.last()
                    .map_or(Step::Conclude, |(key, _)| Step::Sweep(Some(key.clone())))
            }
            Step::Conclude => {
                drop(view);
                // An earlier process may have left its last reissues unsynced.
                let outcome = self.merge(engine, env);
                if self.failure.is_none() {
                    self.failure = self.conclude(engine, records).err();
                }
                return Ok(Some(outcome));
            }
            Step::Done => return Ok(None),
        };
        drop(view);
        Ok(Some(if rows.is_empty() {
            TurnOutcome::default()
        } else {
            engine.rewrite(database, rows)?
        }))
    }

    fn resume(&self, records: &dyn Records, view: &impl View) -> Result<Step, RebaseError> {
        let (header, _) = Image::open(records, &self.database)?;
        if header.is_unreplaced(view)? {
            let mut record = CopyRecord::load(records, &self.database)?;
            record.is_rebasing = false;
            Update::new(records, self.database).commit(&record)?;
            return Ok(Step::Done);
        }
        // If the replacement failed without `is_unreplaced` detecting it, the comparison simply finds no differences.
        Ok(header.in_place.map_or(Step::Reissue, |_| Step::Patch(None)))
    }

    fn save_image<S: Store>(
        &self,
        engine: &Engine<S>,
        records: &dyn Records,
        SwitchPlan { scope, fleet }: &SwitchPlan,
        me: [u8; 32],
        revision: u64,
    ) -> Result<(), RebaseError> {
        let database = self.database;
        let view = engine.store().view(&self.database)?;
        let new = engine
            .built
            .get(&database)
            .and_then(crdt::snapshot::SnapshotJoin::built_vv)
            .ok_or("the download was discarded")?;
        // The download must contain every local block that the fleet has, or that block would be mistaken for unsent.
        let lost = view.state()?.merged().beyond(new);
        if lost
            .iter()
            .any(|(writer, _)| fleet.get(&writer) > new.get(&writer))
        {
            return Err("the download is out of date".into());
        }
        // Check now that the held deletes load. After the replacement, a failure would leave the copy unavailable.
        HeldDeletes::load(records, &database)?;
        let mut record = CopyRecord::load(records, &database)?;
        let mut update = Update::new(records, database);
        let plan = ImagePlan {
            database,
            scope: scope.clone(),
            site: record.site.clone(),
            me,
            fleet: new.clone(),
        };
        plan.complete(&mut update, &view, revision)?;
        while record.count_dropped(&view, &me, new)? {}
        Omissions::follow_in(&mut update, &mut record, &scope.add_only, &view)?;
        record.is_rebasing = true;
        update.commit(&record)
    }

    fn remove_strays<S: Store>(
        &mut self,
        engine: &mut Engine<S>,
    ) -> Result<TurnOutcome, RebaseError> {
        let puts = std::mem::take(&mut self.reissued);
        let rows = without_strays(puts, &engine.store().view(&self.database)?)?;
        Ok(engine.rewrite(self.database, rows)?)
    }

    /// Commits the next sealed blocks durably.
    fn merge<S: Store>(&mut self, engine: &mut Engine<S>, env: &mut TurnEnv<'_>) -> TurnOutcome {
        let database = self.database;
        let source = Source::SEALED_HERE;
        let mut blocks = Vec::new();
        let mut bytes = 0;
        while bytes < COMMIT_BYTES
            && let Some(block) = self.sealed.pop_front()
        {
            bytes += block.bytes().len();
            blocks.push(block);
        }
        engine.omitted.remove(&database);
        if let Some(omitted) = &self.omitted {
            engine.omitted.insert(database, omitted.clone());
            for block in &blocks {
                let puts = block
                    .ops()
                    .iter()
                    .filter(|it| it.change != Change::Tombstone);
                for put in puts {
                    let at_key = self.reissued.entry(put.key.clone()).or_default();
                    at_key.push(ReissuedPut {
                        dot: block.dot(),
                        stamp: block.stamp(),
                    });
                }
            }
        }
        let is_last = blocks.is_empty();
        let outcome = engine.turn(
            vec![
                Work::Blocks {
                    database,
                    blocks,
                    source,
                },
                Work::Sync,
            ],
            env,
        );
        self.failure = outcome.replies.iter().find_map(|reply| match reply {
            Reply::Delivered(Err(error)) | Reply::Done(Err(error)) => Some(error.clone().into()),
            Reply::Delivered(Ok(_)) if outcome.advanced.is_empty() && !is_last => {
                Some("the copy takes no blocks".into())
            }
            _ => None,
        });
        outcome
    }

    /// One commit sets the remaining differences aside, records what was discarded, and deletes the image.
    fn conclude<S: Store>(
        &mut self,
        engine: &Engine<S>,
        records: &dyn Records,
    ) -> Result<(), RebaseError> {
        let database = self.database;
        let view = engine.store().view(&self.database)?;
        let mut record = CopyRecord::load(records, &database)?;
        let mut update = Update::new(records, database);
        Rebase::new(records, &database, &view)?
            .excluded(&mut |it| update.exclude(&mut record, &it))?;
        let discarded = Rebase::new(records, &database, &view)?.discarded()?;
        for (replica, _) in discarded.lost.iter() {
            let seq = discarded.kept.get(&replica) + 1;
            record.discard(crdt::Dot { replica, seq });
        }
        let omissions = Rebase::new(records, &database, &view)?.omissions()?;
        omissions.save(&mut update, &mut record);
        record.eviction = None;
        let mut held = HeldDeletes::load(records, &database)?;
        held.add(discarded);
        held.save(&mut update, &mut record);
        record.is_rebasing = false;
        update.commit(&record)?;
        self.next = Step::Done;
        Ok(())
    }
}
