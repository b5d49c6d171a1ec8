//! Parsed commands on keys, and what each of them needs.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvdb::Key;

use super::reply::Reply;
use crate::service::read::Values;

#[derive(Debug, Clone)]
pub(super) enum Command {
    /// A command in a transaction that needs no data, or whose arguments are invalid.
    Constant(Reply),
    Inspect(Key, Property),
    GetMany(Vec<Key>),
    Exists(Vec<Key>),
    Set(Set),
    SetMany {
        keys: Vec<Key>,
        values: Vec<Bytes>,
        only_new: bool,
    },
    Delete(Vec<Key>),
    GetDelete(Key),
    GetExpire(Key, Lifetime),
    Increment(Key, i64),
    Expire(Key, Lifetime, ExpireIf),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Property {
    Value,
    Type,
    Length,
    /// In units of so many milliseconds, from now or from the Unix epoch.
    Expiry {
        unit: u64,
        absolute: bool,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Set {
    pub(super) key: Key,
    pub(super) value: Bytes,
    pub(super) lifetime: Lifetime,
    /// Whether the key must exist or must be absent.
    pub(super) must_exist: Option<bool>,
    pub(super) returns: Returns,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Returns {
    Status,
    Count,
    OldValue,
}

/// Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    Keep,
    Forever,
    For(i64),
    Until(i64),
}

/// Conditions on the current expiry. No expiry counts as the latest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ExpireIf {
    pub(super) has_expiry: Option<bool>,
    /// How the new expiry must compare.
    pub(super) order: Option<std::cmp::Ordering>,
}

impl Command {
    pub(super) fn keys(&self) -> &[Key] {
        match self {
            Self::Constant(_) => &[],
            Self::GetMany(keys)
            | Self::Exists(keys)
            | Self::Delete(keys)
            | Self::SetMany { keys, .. } => keys,
            Self::Inspect(key, _)
            | Self::Set(Set { key, .. })
            | Self::GetDelete(key)
            | Self::GetExpire(key, _)
            | Self::Increment(key, _)
            | Self::Expire(key, ..) => std::slice::from_ref(key),
        }
    }

    pub(super) fn writes(&self) -> bool {
        !matches!(
            self,
            Self::Constant(_) | Self::Inspect(..) | Self::GetMany(_) | Self::Exists(_)
        )
    }

    /// Whether neither the effect nor the reply depends on the keys' state.
    pub(super) fn is_blind(&self) -> bool {
        match self {
            Self::Set(set) => set.lifetime != Lifetime::Keep && !self.is_conditional(),
            Self::SetMany { only_new, .. } => !only_new,
            _ => false,
        }
    }

    /// Whether applications rely on the command to exclude concurrent ones.
    pub(super) fn is_conditional(&self) -> bool {
        match self {
            Self::Set(set) => set.must_exist.is_some() || set.returns != Returns::Status,
            Self::SetMany { only_new, .. } => *only_new,
            Self::GetDelete(_) | Self::Increment(..) => true,
            _ => false,
        }
    }
}

/// The keys whose stored state matters to a sequence of commands.
pub(super) fn reads<'a>(
    commands: impl IntoIterator<Item = &'a Command, IntoIter: DoubleEndedIterator>,
) -> BTreeSet<Key> {
    let mut reads = BTreeSet::new();
    for command in commands.into_iter().rev() {
        for key in command.keys() {
            if command.is_blind() {
                reads.remove(key);
            } else {
                reads.insert(key.clone());
            }
        }
    }
    reads
}

/// Whether the commands need the stored values. Without them, they are not subject to the limit on a reply.
pub(super) fn values<'a>(commands: impl IntoIterator<Item = &'a Command>) -> Values {
    let needs_none = |it: &Command| {
        it.is_blind()
            || matches!(
                it,
                Command::Delete(_) | Command::Exists(_) | Command::Expire(..)
            )
    };
    if commands.into_iter().all(needs_none) {
        Values::Omitted
    } else {
        Values::Auto
    }
}
