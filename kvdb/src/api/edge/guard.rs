//! Keeps an edge replica's callers within its grant, and away from a copy that is half rebased.

use crdt::internal::{WriteOp, encloses};
use crdt::{Key, RequestId, Store as _, View as _};
use kvdb_proto::internal::{Scope, own_scope, recorded_request};
use kvdb_proto::{ReadError, WriteError};
use parking_lot::RwLockReadGuard;

use super::CHECK_INTERVAL;
use crate::api::database::Database;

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
            .find(|key| !key.is_some_and(|it| scope.includes(it)))
        else {
            return Ok(());
        };
        let writable = scope.prefixes.iter().map(|it| format!("{:?}", it.as_str()));
        let add_only = scope.add_only.prefixes();
        let add_only = add_only.map(|it| format!("{:?} (new keys only)", it.as_str()));
        let prefixes: Vec<_> = writable.chain(add_only).collect();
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

    /// Waits while a rebase replaces the copy.
    pub(crate) async fn await_switch(&self) {
        while self.shared().switching.is_locked_exclusive() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// The same for a reader, which blocks, and delays the next replacement.
    pub(crate) fn lock_whole(&self) -> Result<RwLockReadGuard<'_, bool>, ReadError> {
        let is_halfway = self.shared().switching.read_recursive();
        if *is_halfway {
            Err(ReadError::Rebasing)
        } else {
            Ok(is_halfway)
        }
    }
}
