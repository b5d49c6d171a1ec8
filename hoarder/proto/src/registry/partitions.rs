//! The partition layouts that follow from the registry's database names.

use std::sync::Arc;

use crdt::DatabaseName;
use crdt::internal::partition::Layouts;

use super::{Origin, Registry};

impl Registry {
    /// The fleet's partitioned names, copied on write.
    #[doc(hidden, alias = "internal")]
    pub fn layouts(&self) -> &Arc<Layouts> {
        &self.layouts
    }

    /// A name and all its partitions, including dropped ones.
    pub(crate) fn family<'a>(
        &'a self,
        base: &'a DatabaseName,
    ) -> impl Iterator<Item = &'a DatabaseName> {
        let partitions = self.databases.range(base.partition_range());
        [base].into_iter().chain(partitions.map(|(name, _)| name))
    }

    /// The names in [`Self::family`] whose databases exist.
    pub(crate) fn existing<'a>(
        &'a self,
        base: &'a DatabaseName,
    ) -> impl Iterator<Item = &'a DatabaseName> {
        self.family(base)
            .filter(|partition| self.current(partition).is_some())
    }

    /// Recomputes the layout of a name. If no database of that name exists, a standalone node's offer determines the layout.
    pub(super) fn update_layout(&mut self, name: &DatabaseName) {
        let base = name.base_name();
        let mut offers = self.offers.range(base.partition_range());
        let offered = offers.find(|(_, by)| {
            by.iter().any(|(peer, offer)| {
                offer.origin == Origin::Standalone && !self.forgotten.contains(peer)
            })
        });
        let mut names: Vec<_> = self.existing(&base).cloned().collect();
        if names.is_empty() {
            names.extend(offered.map(|(name, _)| name.clone()));
        }
        if names.iter().any(DatabaseName::is_partition) || self.layouts.get(&base) != Ok(None) {
            Arc::make_mut(&mut self.layouts).update(&base, &names);
        }
    }

    pub(super) fn update_offered_layouts(&mut self) {
        let offered: Vec<_> = self
            .offers
            .keys()
            .filter(|it| it.is_partition())
            .cloned()
            .collect();
        for name in offered {
            self.update_layout(&name);
        }
    }
}
