//! Hash partitioning: one name for several ordinary databases.
//!
//! Partition 3 of 16 at depth 2 of `events` is the database `events~16x2~03`. No other name contains `~`. The names are the only
//! record of the layout, so whatever stores, moves or restores databases also preserves it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use thiserror::Error;

use crate::data::limits::MAX_DATABASE_NAME_BYTES;
use crate::data::{DatabaseName, Key, Prefix};

/// The maximum number of partitions, chosen so that a cursor over all of them fits in a URL.
pub const MAX_PARTITIONS: u8 = 64;
const MAX_DEPTH: u8 = 16;
const MAX_BASE_BYTES: usize = MAX_DATABASE_NAME_BYTES - "~64x16~63".len();

/// How a database is split. A key's first `depth` segments are its entity, whose hash selects the partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partitioning {
    count: u8,
    depth: u8,
}

/// Why an operation does not fit a database's partitions. Nothing was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum PartitionError {
    /// The count or depth is out of range.
    #[error(
        "give both the number of partitions, from 2 to {MAX_PARTITIONS}, and the partition depth, from 1 to {MAX_DEPTH}"
    )]
    OutOfRange,
    /// The name cannot take a partition's suffix.
    #[error("the name of a partitioned database has at most {MAX_BASE_BYTES} characters")]
    NameTooLong,
    /// An atomic operation has keys of several entities.
    #[error("the database has {0}, so the keys of a batch or transaction must be equal up to path segment {depth}; send one for each entity", depth = .0.depth)]
    CrossEntity(Partitioning),
    /// A write names a partition that its key does not belong to.
    #[error(
        "the key belongs to another partition; write to the database's own name, without the ~ suffix"
    )]
    WrongPartition,
    /// The operation concerns one log or copy.
    #[error("the database is partitioned, and this operation works on one partition; append one of ~{count}x{depth}~00 to ~{count}x{depth}~{last:02} to the name", count = .0.count, depth = .0.depth, last = .0.count - 1)]
    NeedsPartition(Partitioning),
    /// The operation concerns a whole database.
    #[error(
        "a name with ~ is one partition, and this operation works on a whole database; omit the suffix"
    )]
    NeedsDatabase,
    /// The name exists with another layout.
    #[error(
        "the database already exists with other partitioning, which is fixed; export it and import it into a new database"
    )]
    Differs,
    /// Concurrent creations have given the name several layouts.
    #[error(
        "the name was created twice with different partitioning; see `kvdb placement`, and drop the unwanted database by the name shown there"
    )]
    Conflict,
    /// A member would not recognize the partitions.
    #[error(
        "partitions need a release after 0.3.0; upgrade every member, or forget those that are gone"
    )]
    NotUpgraded,
}

impl Partitioning {
    /// Checks the numbers.
    ///
    /// # Errors
    /// Unless `count` is from 2 to 64, and `depth` from 1 to 16.
    pub fn new(count: u8, depth: u8) -> Result<Self, PartitionError> {
        let is_valid = (2..=MAX_PARTITIONS).contains(&count) && (1..=MAX_DEPTH).contains(&depth);
        is_valid
            .then_some(Self { count, depth })
            .ok_or(PartitionError::OutOfRange)
    }

    /// The number of partitions.
    pub fn count(self) -> u8 {
        self.count
    }

    /// The number of segments in an entity.
    pub fn depth(self) -> u8 {
        self.depth
    }

    fn entity(self, path: &str) -> &[u8] {
        let mut end = 0;
        let mut slashes = 0;
        for &byte in path.as_bytes() {
            if byte == b'/' {
                if slashes == self.depth {
                    break;
                }
                slashes += 1;
            }
            end += 1;
        }
        path.as_bytes().split_at(end).0
    }

    /// FNV-1a, mixed as in splitmix64. Stored data depends on this function.
    fn index(self, path: &str) -> usize {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for &byte in self.entity(path) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (hash >> 32) as usize % usize::from(self.count)
    }

    fn name(self, base: &str, index: u8) -> DatabaseName {
        DatabaseName(format!("{base}~{}x{}~{index:02}", self.count, self.depth).into())
    }
}

impl fmt::Display for Partitioning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} partitions at depth {}", self.count, self.depth)
    }
}

/// Splits a partition's name, in its one canonical form, into the base, the partitioning and the index.
pub fn split(name: &str) -> Option<(&str, Partitioning, u8)> {
    let (base, suffix) = name.split_once('~')?;
    let (count, rest) = suffix.split_once('x')?;
    let (depth, digits) = rest.split_once('~')?;
    let partitioning = Partitioning::new(count.parse().ok()?, depth.parse().ok()?).ok()?;
    let index = digits.parse().ok().filter(|it| *it < partitioning.count)?;
    let is_canonical = digits.len() == 2
        && !suffix.contains('+')
        && !count.starts_with('0')
        && !depth.starts_with('0');
    (is_canonical && base.len() <= MAX_BASE_BYTES).then_some((base, partitioning, index))
}

impl DatabaseName {
    /// Whether the name is that of one partition.
    #[doc(hidden, alias = "internal")]
    pub fn is_partition(&self) -> bool {
        self.as_str().contains('~')
    }

    /// The name that clients use: without any partition suffix.
    #[doc(hidden, alias = "internal")]
    pub fn base_name(&self) -> DatabaseName {
        split(self.as_str()).map_or_else(|| self.clone(), |(base, ..)| DatabaseName(base.into()))
    }

    /// Bounds for all partitions of a base name, in any layout.
    #[doc(hidden, alias = "internal")]
    pub fn partition_range(&self) -> Range<DatabaseName> {
        DatabaseName(format!("{self}~").into())..DatabaseName(format!("{self}~~").into())
    }

    /// The partitioning in a partition's name.
    #[doc(hidden, alias = "internal")]
    pub fn partitioning(&self) -> Option<Partitioning> {
        split(self.as_str()).map(|(_, partitioning, _)| partitioning)
    }

    /// The even partition that precedes an odd one.
    #[doc(hidden, alias = "internal")]
    pub fn twin(&self) -> Option<DatabaseName> {
        let (base, partitioning, index) = split(self.as_str())?;
        (index % 2 == 1).then(|| partitioning.name(base, index - 1))
    }
}

/// The partitions of one database. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    partitioning: Partitioning,
    names: Arc<[DatabaseName]>,
}

#[expect(clippy::indexing_slicing, reason = "an index is below the count")]
impl Layout {
    /// Names the partitions.
    ///
    /// # Errors
    /// The name is too long, or that of a partition.
    pub fn new(base: &DatabaseName, partitioning: Partitioning) -> Result<Self, PartitionError> {
        if base.is_partition() {
            return Err(PartitionError::NeedsDatabase);
        }
        if base.as_str().len() > MAX_BASE_BYTES {
            return Err(PartitionError::NameTooLong);
        }
        let names = (0..partitioning.count).map(|index| partitioning.name(base.as_str(), index));
        Ok(Self {
            partitioning,
            names: names.collect(),
        })
    }

    /// The count and depth.
    pub fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// All partitions, in order.
    pub fn names(&self) -> &[DatabaseName] {
        &self.names
    }

    /// The partition whose id and settings represent the database.
    pub fn first(&self) -> &DatabaseName {
        &self.names[0]
    }

    /// A key's partition.
    pub fn of_key(&self, key: &Key) -> &DatabaseName {
        &self.names[self.partitioning.index(key.as_str())]
    }

    /// The partitions that can have keys below a prefix: one or all.
    pub fn of_prefix(&self, prefix: &Prefix) -> &[DatabaseName] {
        let segments = prefix.as_str().split('/').filter(|it| !it.is_empty());
        if segments.count() < self.partitioning.depth.into() {
            return &self.names;
        }
        std::slice::from_ref(&self.names[self.partitioning.index(prefix.as_str())])
    }
}

/// The database for an atomic operation on these keys.
///
/// # Errors
/// The keys have several entities, even in one partition, so that success never depends on the hash. If `name` is itself a
/// partition, they only have to belong there.
pub fn route<'a, 'k>(
    name: &'a DatabaseName,
    layout: Option<&'a Layout>,
    keys: impl IntoIterator<Item = &'k Key>,
) -> Result<&'a DatabaseName, PartitionError> {
    let mut keys = keys.into_iter();
    let Some(layout) = layout else {
        let fits = |(_, rule, index): (_, Partitioning, u8)| {
            keys.all(|key| rule.index(key.as_str()) == usize::from(index))
        };
        return split(name.as_str())
            .is_none_or(fits)
            .then_some(name)
            .ok_or(PartitionError::WrongPartition);
    };
    let (rule, Some(first)) = (layout.partitioning, keys.next()) else {
        return Ok(layout.first());
    };
    if keys.any(|key| rule.entity(key.as_str()) != rule.entity(first.as_str())) {
        return Err(PartitionError::CrossEntity(rule));
    }
    Ok(layout.of_key(first))
}

/// The partitioned names of a node or fleet. A name is partitioned while any partition of it exists, so a missing partition makes
/// calls fail, and never makes the name look free.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layouts(BTreeMap<DatabaseName, Result<Layout, PartitionError>>);

impl Layouts {
    /// `None` if the name is plain or unknown.
    ///
    /// # Errors
    /// [`PartitionError::Conflict`].
    pub fn get(&self, name: &DatabaseName) -> Result<Option<Layout>, PartitionError> {
        self.0.get(name).cloned().transpose()
    }

    /// The names that have one layout.
    pub fn all(&self) -> impl Iterator<Item = (&DatabaseName, &Layout)> {
        self.0
            .iter()
            .filter_map(|(name, layout)| Some((name, layout.as_ref().ok()?)))
    }

    /// The number of partitions in [`Self::all`].
    pub fn partitions(&self) -> usize {
        self.all().map(|(_, it)| it.names.len()).sum()
    }

    /// Derives a name's layout from all existing databases that have it as their base name.
    pub fn update<'a>(
        &mut self,
        base: &DatabaseName,
        existing: impl IntoIterator<Item = &'a DatabaseName>,
    ) {
        let mut rules: BTreeSet<_> = existing
            .into_iter()
            .map(DatabaseName::partitioning)
            .collect();
        match rules.pop_last().flatten() {
            None => self.0.remove(base),
            Some(rule) if rules.is_empty() => self.0.insert(base.clone(), Layout::new(base, rule)),
            Some(_) => self.0.insert(base.clone(), Err(PartitionError::Conflict)),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_their_partitions() {
        let layout = Layout::new(&"e".parse().unwrap(), Partitioning::new(16, 2).unwrap()).unwrap();
        for (key, name) in [
            ("/user", "e~16x2~10"),
            ("/user/7", "e~16x2~02"),
            ("/user/7/a/b", "e~16x2~02"),
            ("/user/70", "e~16x2~09"),
        ] {
            assert_eq!(layout.of_key(&key.parse().unwrap()).as_str(), name, "{key}");
        }
    }

    #[test]
    fn a_partition_has_one_name() {
        assert!(DatabaseName::parse("e~16x2~15").is_ok());
        for bad in "e~ ~2x1~00 e~2x1~02 e~2x1~0 e~02x1~00 e~2x01~00 e~2x1~+1 e~1x1~00 e~2x1~00~2x1~00 /~2x1~00".split(' ') {
            assert!(DatabaseName::parse(bad).is_err(), "{bad}");
        }
    }
}
