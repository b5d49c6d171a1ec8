//! Decides what becomes of a node's own database when it subscribes to a group with that name.

use crdt::DatabaseName;

use super::{Group, GroupError, Right, SubscriptionView, Ticket};

/// The database of the commands and clients that name none.
const DEFAULT_DATABASE: &str = "default";

impl Ticket {
    /// Checks the user's consent before a ticket shares `default`. That database need not exist or have values, because its later writes
    /// would go to the group too. `group` is the node's state for the ticket's database, and `merge` the user's `--merge` option.
    ///
    /// # Errors
    /// The ticket is for `default`, the node does not share that yet, and `merge` is not set.
    pub fn check_default(&self, group: Option<&Group>, merge: bool) -> Result<(), GroupError> {
        let is_shared = group.is_some_and(Group::is_subscribed);
        if self.database.as_str() == DEFAULT_DATABASE && !is_shared && !merge {
            return Err(GroupError::TakesDefault);
        }
        Ok(())
    }
}

/// A local database that has the name of a group's database, but does not belong to the group yet.
#[derive(Debug, Clone, Copy)]
pub struct NameClash<'a> {
    /// The local database's replication state.
    pub view: SubscriptionView<'a>,
    /// The number of its keys.
    pub keys: u64,
    /// The local database has the group's generation, so the two can merge.
    pub has_same_id: bool,
}

/// The action to take on the local database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClashResolution {
    /// The local database becomes this node's copy of the group's database.
    Merge,
    /// The local database is removed, since it has no data that any node needs.
    Remove,
}

impl NameClash<'_> {
    /// Resolves the clash. `right` is the right that the subscription grants, and `merge` is the user's `--merge` option.
    ///
    /// # Errors
    /// The database has values, or deletes that its peers lack, which must not enter the group.
    pub fn resolve(
        &self,
        name: &DatabaseName,
        right: Right,
        merge: bool,
    ) -> Result<ClashResolution, GroupError> {
        let is_unused = self.view.copy.is_some_and(|it| it.merged.is_empty());
        let has_unsent = !self.view.peers.remembered.is_empty() && self.view.unsent() > 0;
        match right {
            _ if self.has_same_id && is_unused => Ok(ClashResolution::Merge),
            Right::Write if self.has_same_id && merge => Ok(ClashResolution::Merge),
            _ if self.keys == 0 && self.view.copy.is_some() && !has_unsent => {
                Ok(ClashResolution::Remove)
            }
            _ if !self.has_same_id => Err(GroupError::OtherGroup(name.clone())),
            Right::Write => Err(GroupError::HasData(name.clone())),
            _ => Err(GroupError::ReaderHasData(name.clone())),
        }
    }
}
