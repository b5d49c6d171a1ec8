//! The engines of one node: they share their settings and event channel, and can hand over an open database.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crdt::{DatabaseId, Store};
use kvdb_proto::engine::machine::Work;
use kvdb_proto::error::ReadError;

use super::EngineHandle;

impl<S: Store + Clone + Send + 'static> EngineHandle<S> {
    /// Starts an engine for another store, with this one's current settings.
    pub(crate) fn start_sibling(&self, store: S) -> std::io::Result<Self> {
        let new = Self::start_with(store, Arc::clone(&self.0.signer), self.0.news.clone())?;
        if let Some(clock) = self.0.clock.get() {
            new.use_clock(clock);
        }
        if let Some(limit) = self.0.history.get() {
            new.limit_history(limit.options.clone(), Arc::clone(&limit.compact));
        }
        if self.0.removes_all_duplicates.load(Relaxed) {
            new.remove_all_duplicates();
        }
        Ok(new)
    }

    /// Runs `switch`, which moves a database to another store, between two turns.
    ///
    /// If `switch` returns `true`, an open database continues in the engine `to`, as after [`Self::renew`]; `position` is the index of that
    /// engine's data directory. `false` means that nothing changed. If `switch` fails, either store may have the database, so it is closed.
    ///
    /// The caller must keep the database from being opened.
    pub(crate) fn hand_over(
        &self,
        database: DatabaseId,
        to: &Self,
        position: usize,
        switch: impl FnOnce() -> Result<bool, ReadError>,
    ) -> Result<bool, ReadError> {
        let mut locks = (self.0.engine.lock(), to.0.engine.lock());
        let (Ok(Some(source)), Ok(Some(target))) = (locks.0.as_deref_mut(), locks.1.as_deref_mut())
        else {
            return Err(ReadError::Closed);
        };
        if source.joining() || source.frozen().contains(&database) {
            return Ok(false);
        }
        let switched = switch();
        let Some(shared) = self
            .shared(&database)
            .filter(|_| !matches!(switched, Ok(false)))
        else {
            return switched;
        };
        let mut closing = self.0.run_turn(source, vec![Work::Close(database).into()]);
        if switched.is_ok() {
            let mut opening = to.0.run_turn(target, vec![Work::Open(database).into()]);
            opening.renewed = std::mem::take(&mut opening.opened);
            if !opening.renewed.is_empty() {
                to.0.open.0.write().insert(database, Arc::clone(&shared));
                *shared.moved_to.lock() = Some(position);
                self.0.open.0.write().remove(&database);
                closing.closed.clear();
                to.watchers_changed();
            }
            to.0.publish(target, &opening);
        }
        self.0.publish(source, &closing);
        self.0.news.notify();
        switched
    }
}
