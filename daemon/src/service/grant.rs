//! What a token permits: scopes, optionally limited to one database and one key prefix.

use std::collections::BTreeSet;

use crdt::internal::WriteOp;
use crdt::internal::partition::split;
use kvdb::{DatabaseName, Key, Prefix};

use crate::config::Scope;
use crate::problem::{Code, Problem};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) scopes: BTreeSet<Scope>,
    pub(super) database: Option<DatabaseName>,
    /// Never the root. As in a listing, `/a` covers `/a/b`, but not `/a` or `/ab`.
    pub(super) prefix: Option<Prefix>,
}

/// The part of a database that an operation reveals or changes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target<'a> {
    /// All keys, or anything derived from them, such as stats and heads.
    Database,
    Prefix(&'a Prefix),
    Key(&'a Key),
    Ops(&'a [WriteOp]),
    NoKeys,
}

impl Grant {
    pub(super) fn unlimited(scopes: impl IntoIterator<Item = Scope>) -> Self {
        Self {
            scopes: scopes.into_iter().collect(),
            database: None,
            prefix: None,
        }
    }

    pub(super) fn full() -> Self {
        Self::unlimited([Scope::Read, Scope::Write, Scope::Admin])
    }

    pub(super) fn parse(
        scopes: &[String],
        database: Option<&str>,
        prefix: Option<&str>,
    ) -> Result<Self, Problem> {
        let scopes: Option<BTreeSet<_>> = scopes.iter().map(|word| word.parse().ok()).collect();
        let Some(scopes) = scopes.filter(|scopes| !scopes.is_empty()) else {
            return Err(Problem::bad_request(
                "scopes must be one or more of read, write and admin",
            ));
        };
        // An unset variable in a script must not grant all keys.
        if prefix == Some("") {
            return Err(Problem::bad_request(
                "the prefix is empty; omit it to allow all keys",
            ));
        }
        if database.and_then(split).is_some() {
            return Err(crdt::PartitionError::NeedsDatabase.into());
        }
        let prefix = prefix.map(Prefix::parse).transpose()?;
        Ok(Self {
            scopes,
            database: database.map(DatabaseName::parse).transpose()?,
            prefix: prefix.filter(|prefix| *prefix != Prefix::root()),
        })
    }

    /// Whether the other grant's database and prefix lie within this one's.
    pub(super) fn contains_limits(&self, other: &Self) -> bool {
        (self.database.is_none() || self.database == other.database)
            && self.covers_keys(
                other
                    .prefix
                    .as_ref()
                    .map_or(Target::Database, Target::Prefix),
            )
    }

    pub(super) fn is_limited(&self) -> bool {
        self.database.is_some() || self.prefix.is_some()
    }

    pub(super) fn covers(&self, database: &DatabaseName, target: Target<'_>) -> bool {
        self.database
            .as_ref()
            .is_none_or(|own| own == database || *own == database.base_name())
            && self.covers_keys(target)
    }

    pub(super) fn covers_keys(&self, target: Target<'_>) -> bool {
        self.prefix.as_ref().is_none_or(|own| match target {
            Target::Database => false,
            Target::Prefix(prefix) => prefix.start().starts_with(&own.start()),
            Target::Key(key) => own.covers(key),
            Target::Ops(ops) => ops.iter().all(|op| own.covers(&op.key)),
            Target::NoKeys => true,
        })
    }

    /// The error for a request beyond the limits. It does not depend on what exists there.
    pub(super) fn exceeded(&self) -> Problem {
        let keys = self.prefix.iter().map(|path| format!("keys below {path}"));
        let database = self.database.iter().map(|name| format!("database {name}"));
        let limits = keys.chain(database).collect::<Vec<_>>().join(" in ");
        let detail = format!("the token is limited to {limits}; this request needs a wider token");
        Problem::new(Code::Forbidden, detail)
    }
}
