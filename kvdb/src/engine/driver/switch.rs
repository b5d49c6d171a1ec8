//! Runs the last part of a rebase, or a step of an eviction, between two turns.

use crdt::{DatabaseId, Store};
use kvdb_proto::engine::machine::{Engine, TurnEnv, TurnOutcome};
use kvdb_proto::internal::{Evictor, RebaseError, Records, Switch};

use super::{EngineHandle, panicked};

impl<S: Store + Clone + Send + 'static> EngineHandle<S> {
    /// See `Engine::is_built`. Blocks until the current turn ends.
    pub(crate) fn is_built(&self, database: &DatabaseId) -> bool {
        let engine = self.0.engine.lock();
        engine.is_ok_and(|guard| guard.as_ref().is_some_and(|it| it.is_built(database)))
    }

    /// Runs all steps of a rebase's switch to the new copy, with no turn in between. `records` is called under the engine's lock, to keep
    /// the lock order that reopening a store uses.
    pub(crate) fn switch<R: Records>(
        &self,
        switch: &mut Switch,
        records: impl FnOnce() -> Result<R, RebaseError>,
        after_step: impl Fn(),
    ) -> Result<(), RebaseError> {
        let mut engine = self.0.engine.lock().map_err(|_| panicked())?;
        let engine = engine.as_mut().ok_or("the engine has stopped")?;
        let records = records()?;
        while self.step(engine, |engine, env| switch.step(engine, &records, env))? {
            after_step();
        }
        Ok(())
    }

    /// Runs the next step of an eviction. Returns `false` if no step was left.
    pub(crate) fn evict<R: Records>(
        &self,
        evictor: &mut Evictor,
        records: impl FnOnce() -> Result<R, RebaseError>,
    ) -> Result<bool, RebaseError> {
        let mut engine = self.0.engine.lock().map_err(|_| panicked())?;
        let engine = engine.as_mut().ok_or("the engine has stopped")?;
        let records = records()?;
        self.step(engine, |engine, env| evictor.step(engine, &records, env))
    }

    fn step(
        &self,
        engine: &mut Engine<S>,
        step: impl FnOnce(&mut Engine<S>, &mut TurnEnv<'_>) -> Result<Option<TurnOutcome>, RebaseError>,
    ) -> Result<bool, RebaseError> {
        let env = &mut TurnEnv {
            now: self.0.now(),
            signer: self.0.signer.as_ref(),
            random: &mut rand::random::<u64>,
        };
        let outcome = step(engine, env);
        if let Some(cause) = engine.poison() {
            self.0.poison.lock().get_or_insert(cause.to_owned());
        }
        let Some(outcome) = outcome? else {
            return Ok(false);
        };
        self.0.gauge.observe(&outcome);
        self.0.publish(engine, &outcome);
        self.0.news.notify();
        Ok(true)
    }
}
