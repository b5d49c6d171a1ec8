//! The set of add-only prefixes that a block or a write carries. [`crate::edge::add_only`] has their rule.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::data::{Key, Prefix};

/// A set of add-only prefixes. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddOnly(Option<Arc<BTreeSet<Prefix>>>);

impl FromIterator<Prefix> for AddOnly {
    fn from_iter<I: IntoIterator<Item = Prefix>>(prefixes: I) -> Self {
        let all = BTreeSet::from_iter(prefixes);
        Self((!all.is_empty()).then(|| all.into()))
    }
}

impl AddOnly {
    /// The prefixes, ascending.
    pub fn prefixes(&self) -> impl Iterator<Item = &Prefix> {
        self.0.iter().flat_map(|it| it.iter())
    }

    /// Whether there are no prefixes.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the key lies below one of the prefixes.
    pub fn covers(&self, key: &Key) -> bool {
        self.prefixes().any(|it| it.covers(key)) && !key.is_reserved()
    }
}
