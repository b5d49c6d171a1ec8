//! Decides what becomes of a node's own database when it subscribes to a group with that name.

use crdt::DatabaseName;

use super::{GroupError, Right, SubscriptionView};

/// A database that is not yet the group's.
#[derive(Debug, Clone, Copy)]
pub struct NameClash<'a> {
    /// Its replication so far.
    pub view: SubscriptionView<'a>,
    /// The number of its keys.
    pub keys: u64,
    /// It has the group's generation, so the two can merge.
    pub has_same_id: bool,
}

/// What a node does with such a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClashResolution {
    /// It becomes the group's copy.
    Merge,
    /// It has nothing that any node needs, and is removed.
    Remove,
}

impl NameClash<'_> {
    /// `right` is that of the subscription, and `merge` the user's option.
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
