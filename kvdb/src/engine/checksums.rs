//! Coalescing subscriptions to the version vector checksums of an engine's databases.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crdt::DatabaseId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The latest checksum of each database that has changed since the subscriber last read.
#[derive(Debug, Default)]
pub(crate) struct Subscription {
    pub(crate) unread: Mutex<BTreeMap<DatabaseId, u64>>,
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Subscribers(Mutex<Vec<Weak<Subscription>>>);

impl Subscribers {
    /// Returns whether the subscription is new.
    pub(crate) fn add(&self, subscription: &Arc<Subscription>) -> bool {
        let mut all = self.0.lock();
        let new = Arc::downgrade(subscription);
        all.retain(|it| it.strong_count() > 0);
        let is_new = !all.iter().any(|it| it.ptr_eq(&new));
        all.extend(is_new.then_some(new));
        is_new
    }

    /// Consumes `checksums` only if there is a subscriber.
    pub(super) fn publish(&self, checksums: &(impl Iterator<Item = (DatabaseId, u64)> + Clone)) {
        for subscription in self.0.lock().iter().filter_map(Weak::upgrade) {
            for (database, checksum) in checksums.clone() {
                subscription.unread.lock().insert(database, checksum);
                subscription.changed.notify_one();
            }
        }
    }
}
