//! Parsed commands on keys, and what each of them needs.

use bytes::Bytes;
use kvdb::Key;

use super::reply::Reply;
use crate::service::read::Values;

#[derive(Debug, Clone)]
pub(super) enum Command {
    /// A command in a transaction that needs no data, or whose arguments are invalid.
    Constant(Reply),
    Inspect(Key, Property),
    /// With the ascending positions of the names that are too long to exist.
    GetMany(Vec<Key>, Vec<usize>),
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
    Rename {
        keys: [Key; 2],
        only_new: bool,
    },
    Hash(Key, Hash),
    Script(Script),
    Time,
}

#[derive(Debug, Clone)]
pub(super) enum Hash {
    Get(Bytes),
    GetMany(Vec<Bytes>),
    Exists(Bytes),
    Length,
    Names,
    Values,
    All,
    Set {
        pairs: Vec<[Bytes; 2]>,
        counts: bool,
    },
    SetNew(Bytes, Bytes),
    Delete(Vec<Bytes>),
    Increment(Bytes, i64),
}

#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "lua"), expect(dead_code))]
pub(super) struct Script {
    pub(super) source: Bytes,
    pub(super) keys: Vec<Key>,
    /// The keys as the client wrote them.
    pub(super) names: Vec<Bytes>,
    pub(super) arguments: Vec<Bytes>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Property {
    Value,
    Type,
    Length,
    /// The first and the last byte, from the end if negative.
    Range(i64, i64),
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
            Self::Constant(_) | Self::Time => &[],
            Self::Rename { keys, .. } => keys,
            Self::GetMany(keys, _)
            | Self::Script(Script { keys, .. })
            | Self::Exists(keys)
            | Self::Delete(keys)
            | Self::SetMany { keys, .. } => keys,
            Self::Inspect(key, _)
            | Self::Set(Set { key, .. })
            | Self::GetDelete(key)
            | Self::Hash(key, _)
            | Self::GetExpire(key, _)
            | Self::Increment(key, _)
            | Self::Expire(key, ..) => std::slice::from_ref(key),
        }
    }

    pub(super) fn writes(&self) -> bool {
        match self {
            Self::Inspect(..) | Self::GetMany(..) | Self::Exists(_) => false,
            Self::Hash(_, hash) => matches!(
                hash,
                Hash::Set { .. } | Hash::SetNew(..) | Hash::Delete(_) | Hash::Increment(..)
            ),
            _ => !self.keys().is_empty(),
        }
    }

    pub(super) fn source(&self) -> Option<&Bytes> {
        match self {
            Self::Script(script) => Some(&script.source),
            _ => None,
        }
    }

    /// Whether its time is not bounded by its size.
    pub(super) fn is_costly(&self) -> bool {
        matches!(self, Self::Hash(..) | Self::Script(_))
    }

    /// Whether it is blind and cannot delete, as an expiry in the past would.
    pub(super) fn only_puts(&self) -> bool {
        self.is_blind()
            && !matches!(
                self,
                Self::Set(Set {
                    lifetime: Lifetime::Until(_),
                    ..
                })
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
            Self::GetDelete(_) | Self::Increment(..) | Self::Rename { .. } => true,
            Self::Hash(..) | Self::Script(_) => self.writes(),
            _ => false,
        }
    }
}

/// Whether the commands need the stored values. Without them, they are not subject to the limit on a reply.
pub(super) fn values<'a>(commands: impl IntoIterator<Item = &'a Command>) -> Values {
    let needs_none = |command: &Command| {
        command.is_blind()
            || matches!(
                command,
                Command::Delete(_) | Command::Exists(_) | Command::Expire(..)
            )
    };
    if commands.into_iter().all(needs_none) {
        Values::Omitted
    } else {
        Values::Auto
    }
}
