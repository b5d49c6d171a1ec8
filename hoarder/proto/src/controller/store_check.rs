//! Decides whether this node's own store was rolled back, as by restoring a disk image.

use crdt::DatabaseId;
use crdt::mutation::{Mutation, active};

use super::context::Context;
use super::holdings::{Databases, Notices};
use crate::{Output, StoreId};

/// Weighs the evidence of a rollback: other members' notices, and the store's record in the registry.
#[derive(Debug, Default)]
pub(super) struct StoreCheck {
    notices: Notices,
}

impl StoreCheck {
    /// Records a member's notice that `store` has less of a database than it acknowledged. Returns whether that proves a rollback.
    pub(super) fn notified(
        &mut self,
        cx: &Context,
        databases: &Databases,
        database: DatabaseId,
        store: StoreId,
    ) -> bool {
        let is_local = store == cx.local.store
            && (database == cx.registry_id || databases.get(&database).is_some());
        if !is_local {
            return false;
        }
        self.notices.insert(database);
        self.notices.prove_rollback(cx, databases)
    }

    /// Detects a restored disk image after the first registry sync: the registry then records a higher open count than the store.
    pub(super) fn finds_rollback(&mut self, cx: &Context, databases: &Databases) -> bool {
        let record = cx.registry.store(&cx.me).copied();
        let older = record.is_some_and(|record| {
            record.store == cx.local.store && record.opening >= cx.local.opening
        });
        self.notices.prove_rollback(cx, databases)
            || (older && !active(Mutation::FleetImageUnnoticed))
    }
}

/// Gives a rolled-back store a new random id.
pub(super) fn renew_id(cx: &mut Context) {
    tracing::warn!("this store was rolled back; every database must catch up before it serves");
    let high = cx.out.random();
    let low = cx.out.random();
    cx.local.store = StoreId((u128::from(high) << 64 | u128::from(low)).to_be_bytes());
    cx.local.opening = 1;
    cx.out.push(Output::SetStore(cx.local.store));
}
