//! The options that a handle has from `Db::with_durability` and its like. A call's own options override them.

use std::time::Duration;

use crate::{Durability, ListOptions, ReadOptions, WriteOptions};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Defaults {
    pub(super) durability: Option<Durability>,
    pub(super) deadline: Option<Duration>,
    pub(super) confirmed: bool,
}

impl Defaults {
    pub(super) fn read(self, own: &ReadOptions) -> ReadOptions {
        ReadOptions {
            deadline: own.deadline.or(self.deadline),
            confirmed: own.confirmed || (self.confirmed && !own.stale),
            ..own.clone()
        }
    }

    pub(super) fn list(self, own: &ListOptions) -> ListOptions {
        ListOptions {
            read: self.read(&own.read),
            ..own.clone()
        }
    }

    pub(super) fn write(self, own: &WriteOptions) -> WriteOptions {
        WriteOptions {
            durability: own.durability.or(self.durability),
            deadline: own.deadline.or(self.deadline),
            ..own.clone()
        }
    }
}
