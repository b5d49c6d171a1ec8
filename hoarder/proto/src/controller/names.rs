//! Publishes this member's name and reads the others'.

use super::{Controller, Output};
use crate::names::{MemberName, MemberNames};
use crate::registry::name_key;

impl Controller {
    /// Sets this member's name, which is published once the registry has been synced.
    pub fn set_name(&mut self, name: MemberName) -> Vec<Output> {
        self.name = Some(name);
        self.publish_name();
        std::mem::take(&mut self.out)
    }

    /// The members' names. A forgotten member's name is free again.
    pub fn member_names(&self) -> MemberNames {
        let mut names = self.registry.names().clone();
        names.extend(self.name.clone().map(|name| (self.me, name)));
        names.retain(|peer, _| self.membership.is_member(peer));
        MemberNames(names)
    }

    /// Waits for the first sync, so that the write supersedes any name from a lost disk.
    pub(super) fn publish_name(&mut self) {
        if self.store_checked
            && let Some((key, name)) = name_key(&self.me).zip(self.name.as_ref())
        {
            let entries = vec![(key, Some(name.encode()))];
            self.write_registry(entries);
        }
    }
}
