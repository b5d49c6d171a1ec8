//! Listing options and results.

use std::fmt;
use std::str::FromStr;

use crdt::{Key, KeyError, Order, Prefix};
pub use kvdb_db::Entry;

use crate::pattern::Patterns;

/// One item of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListItem {
    /// A key with its winner.
    Entry(Entry),
    /// A group of keys that share this prefix, in a listing with a delimiter.
    CommonPrefix(Prefix),
}

impl ListItem {
    /// The item's approximate size in memory.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        64 + match self {
            Self::Entry(entry) => entry.key.as_bytes().len() + entry.value.len(),
            Self::CommonPrefix(prefix) => prefix.as_str().len(),
        }
    }

    /// The position for resuming after this item.
    pub fn position(&self) -> After {
        match self {
            Self::Entry(entry) => After::Key(entry.key.clone()),
            Self::CommonPrefix(prefix) => After::Below(prefix.clone()),
        }
    }
}

/// An exclusive start position for a listing. As text, `/a/b` is a key and `/a/b/` is everything below `/a/b`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum After {
    /// After this key.
    Key(Key),
    /// After everything below this prefix.
    Below(Prefix),
}

impl fmt::Display for After {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(key) => write!(f, "{key}"),
            Self::Below(prefix) => write!(f, "{prefix}/"),
        }
    }
}

impl FromStr for After {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let key = Key::parse(text)?;
        if text.ends_with('/') {
            Prefix::parse(text).map(Self::Below)
        } else {
            Ok(Self::Key(key))
        }
    }
}

/// Listing options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListOptions {
    /// Only keys below this prefix.
    pub prefix: Prefix,
    /// Starts after this position, in listing order.
    pub after: Option<After>,
    /// At most this many items.
    pub limit: Option<usize>,
    /// The order by key bytes.
    pub order: Order,
    /// Omits values.
    pub keys_only: bool,
    /// Groups keys into common prefixes at the first `/` after the prefix.
    pub delimiter: bool,
    /// Only keys whose siblings differ in their bytes or expiry. Cost is proportional to the keys scanned.
    pub conflicts: bool,
    /// Only keys that match any pattern, filtered before grouping. Cost is proportional to the keys scanned.
    pub patterns: Option<Patterns>,
}

impl ListOptions {
    /// Everything below the prefix, ascending, with values.
    pub fn new(prefix: Prefix) -> Self {
        Self {
            prefix,
            after: None,
            limit: None,
            order: Order::Ascending,
            keys_only: false,
            delimiter: false,
            conflicts: false,
            patterns: None,
        }
    }

    /// Starts after this position, in listing order.
    #[must_use]
    pub fn after(mut self, after: impl Into<Option<After>>) -> Self {
        self.after = after.into();
        self
    }

    /// Sets the maximum number of items. The minimum page size is one.
    #[must_use]
    pub fn limit(mut self, limit: usize) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Sets the key order.
    #[must_use]
    pub fn order(mut self, order: Order) -> Self {
        self.order = order;
        self
    }

    /// Omits values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Lists only keys whose siblings differ in their bytes or expiry, that is, unresolved concurrent writes.
    #[must_use]
    pub fn conflicts(mut self) -> Self {
        self.conflicts = true;
        self
    }

    /// Lists only keys that match any of the patterns.
    #[must_use]
    pub fn matching(mut self, patterns: Patterns) -> Self {
        self.patterns = Some(patterns);
        self
    }

    /// Groups keys into common prefixes at the first `/` after the prefix.
    #[must_use]
    pub fn delimiter(mut self) -> Self {
        self.delimiter = true;
        self
    }
}

/// Part of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The items, in order.
    pub items: Vec<ListItem>,
    /// Start of the next page; `None` when the listing is complete.
    pub next: Option<After>,
}
