//! Runs the last part of a rebase between two turns.

use crdt::{DatabaseId, Store};
use kvdb_proto::engine::machine::TurnEnv;
use kvdb_proto::internal::{RebaseError, Records, Switch, is_built};

use super::{EngineHandle, panicked};

impl<S: Store + Clone + Send + 'static> EngineHandle<S> {
    /// See [`is_built`]. Waits for a turn.
    pub(crate) fn is_built(&self, database: &DatabaseId) -> bool {
        let engine = self.0.engine.lock();
        engine.is_ok_and(|it| it.as_ref().is_some_and(|it| is_built(it, database)))
    }

    /// Runs all steps, while other work waits. Reopening a store takes the engine first, so `records` is called after that.
    pub(crate) fn switch<R: Records>(
        &self,
        switch: &mut Switch,
        records: impl FnOnce() -> Result<R, RebaseError>,
    ) -> Result<(), RebaseError> {
        let mut engine = self.0.engine.lock().map_err(|_| panicked())?;
        let (engine, records) = (engine.as_mut().ok_or("the engine has stopped")?, records()?);
        let env = &mut TurnEnv {
            now: self.0.now(),
            signer: self.0.signer.as_ref(),
            random: &mut rand::random::<u64>,
        };
        loop {
            let outcome = switch.step(engine, &records, env);
            if let Some(cause) = engine.poison() {
                self.0.poison.lock().get_or_insert(cause.to_owned());
            }
            let Some(outcome) = outcome? else {
                return Ok(());
            };
            self.0.gauge.observe(&outcome);
            self.0.publish(engine, &outcome);
            self.0.news.notify();
        }
    }
}
