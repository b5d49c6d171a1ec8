//! Keeps an edge replica's callers within its grant, and away from a copy that is half rebased.

use std::time::Duration;

use crdt::internal::{WriteOp, encloses};
use crdt::{Key, RequestId, Store as _, View as _};
use kvdb_proto::internal::{Scope, own_scope, recorded_request};
use kvdb_proto::{ReadError, WriteError};

use super::CHECK_INTERVAL;
use crate::api::database::Database;
use crate::clock;

/// How long a call waits for a rebase.
const REBASE_TIMEOUT: Duration = Duration::from_secs(5);

impl Database {
    /// The limit on this node's writes, if there is one.
    pub(crate) fn scope(&self) -> Option<Scope> {
        own_scope(&self.node().net()?.gate.policy(), &self.id()).cloned()
    }

    /// See [`recorded_request`].
    pub(crate) fn recorded_request(
        &self,
        request: RequestId,
        ops: &[WriteOp],
    ) -> Result<RequestId, WriteError> {
        let (Some(net), id) = (self.node().net(), self.id()) else {
            return Ok(request);
        };
        let author = |request: &RequestId| {
            self.shard().read(|store| {
                let Some(record) = store
                    .view(&id)?
                    .request(request)?
                    .filter(|it| self.merged().covers(&it.dot))
                else {
                    return Ok(None);
                };
                Ok(store
                    .author(&id, &record.dot.replica)?
                    .map(|it| it.public_key))
            })
        };
        recorded_request(&net.gate.policy(), &id, request, ops, author).map_err(|error| {
            WriteError::Read {
                cause: error.to_string(),
            }
        })
    }

    /// Fails unless this node may write all the keys. `None` stands for the whole database.
    pub(crate) fn check_grant<'a>(
        &self,
        keys: impl IntoIterator<Item = Option<&'a Key>>,
    ) -> Result<(), WriteError> {
        let Some(scope) = self.scope() else {
            return Ok(());
        };
        let Some(key) = keys
            .into_iter()
            .find(|key| !key.is_some_and(|it| scope.covers(it)))
        else {
            return Ok(());
        };
        let prefixes: Vec<_> = scope
            .prefixes
            .iter()
            .map(|it| format!("{:?}", it.as_str()))
            .collect();
        let (name, prefixes) = (self.name(), prefixes.join(", "));
        let cause = match key.map(Key::as_str) {
            _ if prefixes.is_empty() => format!("may not write to {name}"),
            Some(key) => format!("may write to {name} only below {prefixes}, not at {key:?}"),
            None => format!(
                "may write to {name} only below {prefixes}, and this operation affects other keys"
            ),
        };
        Err(WriteError::NotGranted { cause })
    }

    /// As [`Self::check_grant`], for all keys below a prefix.
    pub(crate) fn check_grant_below(&self, prefix: &crdt::Prefix) -> Result<(), WriteError> {
        let scope = self.scope();
        if scope.is_some_and(|it| encloses(&it.prefixes, prefix)) {
            return Ok(());
        }
        self.check_grant([None])
    }

    pub(crate) fn is_rebasing(&self) -> bool {
        self.shared().rebasing.read().is_some()
    }

    pub(crate) async fn await_rebase(&self) -> Result<(), WriteError> {
        let began = clock::now();
        while self.is_rebasing() {
            if began.elapsed() > REBASE_TIMEOUT {
                return Err(WriteError::Repairing);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Blocks while the copy lacks acknowledged writes, or is about to.
    pub(crate) fn await_readable(&self) -> Result<(), ReadError> {
        let mut began = None;
        loop {
            let Some(old) = self.shared().rebasing.read().clone() else {
                return Ok(());
            };
            let is_whole = self.shard().read(|store| {
                let view = store.view(&self.id())?;
                let switches = view.staged()?.is_some_and(|it| it.is_complete());
                Ok(!switches && view.state()?.merged().dominates(&old))
            });
            if is_whole? {
                return Ok(());
            }
            if began.get_or_insert_with(clock::now).elapsed() > REBASE_TIMEOUT {
                return Err(ReadError::Rebasing);
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    }
}
