//! An append-only list that is read without a lock.

use std::sync::OnceLock;

/// Each push copies the list and keeps the old copy alive, so this suits only a few items.
#[derive(Debug)]
pub(super) struct GrowingList<T> {
    items: Vec<T>,
    next: OnceLock<Box<Self>>,
}

impl<T> GrowingList<T> {
    pub(super) fn new(items: Vec<T>) -> Self {
        Self {
            items,
            next: OnceLock::new(),
        }
    }

    fn latest(&self) -> &Self {
        self.next.get().map_or(self, |it| it.latest())
    }

    /// Appends an item. Calls must be serialized, or an item may be lost.
    pub(super) fn push(&self, item: T)
    where
        T: Clone,
    {
        let latest = self.latest();
        latest
            .next
            .get_or_init(|| Box::new(Self::new([&latest.items[..], &[item]].concat())));
    }
}

impl<T> std::ops::Deref for GrowingList<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.latest().items
    }
}
