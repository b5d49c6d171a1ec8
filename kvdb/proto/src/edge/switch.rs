//! The last part of a rebase, which replaces the copy and reissues its writes.
//!
//! The driver holds the engine from the first step to the last, so writes wait instead of failing. The time grows with the
//! differences between the copies, not with their size. A crash may follow any commit.

use std::collections::VecDeque;

use crdt::internal::built_vv;
use crdt::{Block, DatabaseId, Env, Source, Store, VersionVector, View as _};

use super::held::HeldDeletes;
use super::image::ImagePlan;
use super::rebase::{Rebase, RebaseError};
use super::records::{CopyRecord, Records, Update};
use super::scope::Scope;
use crate::engine::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work};

/// The memory for one pass over the image.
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

#[derive(Debug)]
enum Step {
    /// With the result of `prepare_image`.
    SaveImage(SwitchPlan, u64),
    Replace,
    Reissue,
    Done,
}

/// The remaining steps of a rebase.
#[derive(Debug)]
pub struct Switch {
    database: DatabaseId,
    next: Step,
    /// The rest of the current pass.
    sealed: VecDeque<Block>,
    failure: Option<RebaseError>,
}

/// Whether the download of a rebase is complete and built.
pub fn is_built<S: Store>(engine: &Engine<S>, database: &DatabaseId) -> bool {
    engine.built.contains_key(database)
}

impl Switch {
    /// Continues from the image that was prepared at a revision or, without one, from the record of an interrupted rebase.
    pub fn new(database: DatabaseId, prepared: Option<(SwitchPlan, u64)>) -> Self {
        Self {
            database,
            next: prepared.map_or(Step::Reissue, |(plan, revision)| {
                Step::SaveImage(plan, revision)
            }),
            sealed: VecDeque::new(),
            failure: None,
        }
    }

    /// Whether the copy may lack acknowledged writes. It then refuses new ones.
    pub fn is_halfway(&self) -> bool {
        matches!(self.next, Step::Replace | Step::Reissue)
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
        let outcome = match &self.next {
            _ if self.failure.is_some() => self.failure.take().map_or(Ok(None), Err),
            Step::SaveImage(plan, revision) => self
                .save_image(engine, records, plan, (env.signer.public_key(), *revision))
                .map(|()| {
                    self.next = Step::Replace;
                    Some(TurnOutcome::default())
                }),
            // If this fails, the next step finds no differences.
            Step::Replace => {
                self.next = Step::Reissue;
                Ok(Some(engine.switch_to_built(self.database, env)))
            }
            Step::Reissue => self.reissue(engine, records, env).map(Some),
            Step::Done => Ok(None),
        };
        if self.is_halfway() {
            engine.frozen.insert(self.database);
        }
        outcome
    }

    fn save_image<S: Store>(
        &self,
        engine: &Engine<S>,
        records: &dyn Records,
        SwitchPlan { scope, fleet }: &SwitchPlan,
        (me, revision): ([u8; 32], u64),
    ) -> Result<(), RebaseError> {
        let (database, view) = (self.database, engine.store().view(&self.database)?);
        let new = engine
            .built
            .get(&database)
            .and_then(built_vv)
            .ok_or("the download was discarded")?;
        // A block that the fleet has must not pass for unsent.
        let lost = view.state()?.merged().beyond(new);
        if lost
            .iter()
            .any(|(writer, _)| fleet.get(&writer) > new.get(&writer))
        {
            return Err("the download is out of date".into());
        }
        // After the replacement, this failure would keep the copy unavailable.
        HeldDeletes::load(records, &database)?;
        let (mut record, mut update) = (
            CopyRecord::load(records, &database)?,
            Update::new(records, database),
        );
        let plan = ImagePlan {
            database,
            scope: scope.clone(),
            site: record.site.clone(),
            me,
            fleet: new.clone(),
        };
        plan.complete(&mut update, &view, revision)?;
        while record.count_dropped(&view, (&me, new))? {}
        record.is_rebasing = true;
        update.commit(&record)
    }

    fn reissue<S: Store>(
        &mut self,
        engine: &mut Engine<S>,
        records: &dyn Records,
        env: &mut TurnEnv<'_>,
    ) -> Result<TurnOutcome, RebaseError> {
        let (database, source) = (self.database, Source::SEALED_HERE);
        let sealing = &mut Env {
            now: env.now,
            signer: env.signer,
            random: &mut *env.random,
        };
        if self.sealed.is_empty() {
            let view = engine.store().view(&database)?;
            self.sealed = Rebase::new(records, &database, &view)?
                .next_blocks(PASS_BYTES, sealing)?
                .into();
        }
        let (mut blocks, mut bytes) = (Vec::new(), 0);
        while bytes < COMMIT_BYTES
            && let Some(block) = self.sealed.pop_front()
        {
            bytes += block.bytes().len();
            blocks.push(block);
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
        if is_last && self.failure.is_none() {
            self.failure = self.conclude(engine, records).err();
        }
        Ok(outcome)
    }

    /// One commit sets the remaining differences aside, records what was discarded, and deletes the image.
    fn conclude<S: Store>(
        &mut self,
        engine: &Engine<S>,
        records: &dyn Records,
    ) -> Result<(), RebaseError> {
        let (database, view) = (self.database, engine.store().view(&self.database)?);
        let (mut record, mut update) = (
            CopyRecord::load(records, &database)?,
            Update::new(records, database),
        );
        Rebase::new(records, &database, &view)?
            .excluded(&mut |it| update.exclude(&mut record, &it))?;
        let discarded = Rebase::new(records, &database, &view)?.discarded()?;
        for (replica, _) in discarded.lost.iter() {
            let seq = discarded.kept.get(&replica) + 1;
            record.discard(crdt::Dot { replica, seq });
        }
        // Nothing is lost if the replacement has failed, and the copy then still has its evictions.
        record.eviction.take_if(|_| !discarded.lost.is_empty());
        let mut held = HeldDeletes::load(records, &database)?;
        held.add(discarded);
        held.save(&mut update, &mut record);
        record.is_rebasing = false;
        update.commit(&record)?;
        self.next = Step::Done;
        Ok(())
    }
}
