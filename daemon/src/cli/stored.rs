//! Reads the stores of a stopped node or a backup, without changing them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crdt::internal::partition::Layout;
use crdt::{View as _, WallTime};
use hoarder::internal::{PRIVATE_FLAG, registry_name};
use kvdb::internal::{Offset, peer_of, visible, walk};
use kvdb::store::{RocksStore, StoreOpenError};
use kvdb::{DatabaseId, DatabaseName, Key, Order, Patterns, Prefix, StoreOptions};
use kvdb_client::api::Sibling;
use kvdb_client::{End, ListOptions, Record};
use tempfile::TempDir;

use super::failure::Failure;
use crate::encoding::Encoding;
use crate::service::read::{Values, list_line};

/// Databases that an error message lists.
const MAX_NAMED_DATABASES: usize = 20;

pub(super) fn open(dir: &Path) -> Result<RocksStore, Failure> {
    let path = dir.join("store");
    if dir.join("kvdb-backup").exists() {
        return Err(Failure::bad_input(format!(
            "no store at {}, which is in a backup; read that with `kvdb export --backup DIR`",
            path.display()
        )));
    }
    if !path.join("kvdb.format").exists() {
        return Err(Failure::bad_input(format!(
            "no store at {}; check --data-dir",
            path.display()
        )));
    }
    RocksStore::open_read_only(&path, &StoreOptions::default()).map_err(|error| match error {
        StoreOpenError::Locked { .. } => Failure::bad_input(format!("{} is in use by another process; stop the running node, or call it with --server and its token", dir.display())),
        error => Failure::bad_input(error),
    })
}

/// The kind of node that wrote some data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Standalone,
    /// A member that `kvdb up` has enrolled.
    Member,
    /// A member of a fleet with `fleet.members`.
    ListedMember,
    EdgeReplica,
}

impl Origin {
    pub(super) fn of(stores: &[RocksStore]) -> Result<Self, Failure> {
        let mut is_private = false;
        let mut has_registry = false;
        for store in stores {
            is_private |= store
                .has_local_flag(PRIVATE_FLAG)
                .map_err(Failure::bad_input)?;
            has_registry |= store
                .has_database(&registry_name())
                .map_err(Failure::bad_input)?;
        }
        Ok(match (is_private, has_registry) {
            (false, false) => Self::Standalone,
            (true, true) => Self::Member,
            (false, true) => Self::ListedMember,
            (true, false) => Self::EdgeReplica,
        })
    }
}

pub(super) fn missing_partitions(found: &BTreeSet<DatabaseName>) -> BTreeSet<DatabaseName> {
    let layouts = found
        .iter()
        .filter_map(|name| Layout::new(&name.base_name(), name.partitioning()?).ok());
    layouts
        .flat_map(|layout| layout.names().to_vec())
        .filter(|it| !found.contains(it))
        .collect()
}

/// A store that is open for reading.
pub(super) struct Store {
    pub(super) rocks: RocksStore,
    /// Converts its expiries to the system clock.
    pub(super) offset: Offset,
}

/// The copy of a database or of one partition.
struct Part {
    /// An index into [`StoredDatabase::stores`].
    store: usize,
    id: DatabaseId,
    generation: u64,
}

/// A database in the stores of a stopped node or of backups.
pub(super) struct StoredDatabase {
    stores: Vec<Store>,
    parts: BTreeMap<DatabaseName, Part>,
    /// All reads judge expiry by this time, in Unix milliseconds.
    opened_ms: u64,
    /// The links to a backup's files. Declared last, so that the stores close first.
    _links: Option<TempDir>,
}

impl StoredDatabase {
    /// Opens a database that is wholly in one directory of a standalone node.
    pub(super) fn open(dir: &Path, name: &DatabaseName) -> Result<Self, Failure> {
        let rocks = open(dir)?;
        let dir = dir.display();
        // Such a copy may be incomplete, and its values expire by the fleet's time.
        if Origin::of(std::slice::from_ref(&rocks))? != Origin::Standalone {
            return Err(Failure::bad_input(format!(
                "{dir} has a fleet's data; start the node and use --server"
            )));
        }
        let offset = Offset(0);
        let database = Self::among(vec![Store { rocks, offset }], name, None)?;
        if database.is_absent() {
            return Err(Failure::bad_input(format!(
                "{dir} has no database {name}; list its databases with `kvdb verify --data-dir`, and choose one with --db"
            )));
        }
        if let Some(part) = database.missing_partition() {
            return Err(Failure::bad_input(format!(
                "partition {part} is not in {dir}; start the node and use --server"
            )));
        }
        Ok(database)
    }

    /// Finds a database's parts. Of several copies, it takes the first of the latest generation.
    pub(super) fn among(
        stores: Vec<Store>,
        name: &DatabaseName,
        links: Option<TempDir>,
    ) -> Result<Self, Failure> {
        let mut parts = BTreeMap::<DatabaseName, Part>::new();
        for (index, store) in stores.iter().enumerate() {
            for copy in store.rocks.databases().map_err(Failure::bad_input)? {
                let known = parts.get(&copy.name);
                if copy.name.base_name() == *name
                    && known.is_none_or(|it| it.generation < copy.generation)
                {
                    let part = Part {
                        store: index,
                        id: copy.id,
                        generation: copy.generation,
                    };
                    parts.insert(copy.name, part);
                }
            }
        }
        let mut pairs = parts.keys().zip(parts.keys().skip(1));
        if pairs.any(|(one, next)| one.partitioning() != next.partitioning()) {
            return Err(Failure::bad_input(format!(
                "the copies of {name} are partitioned differently, so it was dropped and created again; read backups from one side of that drop"
            )));
        }
        Ok(Self {
            stores,
            parts,
            opened_ms: super::unix_ms(),
            _links: links,
        })
    }

    pub(super) fn is_absent(&self) -> bool {
        self.parts.is_empty()
    }

    pub(super) fn missing_partition(&self) -> Option<DatabaseName> {
        missing_partitions(&self.parts.keys().cloned().collect()).pop_first()
    }

    /// The first few names of the users' databases in the stores.
    pub(super) fn other_names(&self) -> Result<Vec<String>, Failure> {
        let mut names = BTreeSet::new();
        for store in &self.stores {
            let copies = store.rocks.databases().map_err(Failure::bad_input)?;
            names.extend(copies.iter().map(|copy| copy.name.base_name()));
        }
        names.remove(&registry_name());
        Ok(names
            .iter()
            .take(MAX_NAMED_DATABASES)
            .map(ToString::to_string)
            .collect())
    }

    fn located(&self) -> impl Iterator<Item = (&Store, &DatabaseId)> {
        let parts = self.parts.values();
        parts.filter_map(|part| Some((self.stores.get(part.store)?, &part.id)))
    }

    fn now(&self, store: &Store) -> WallTime {
        WallTime(store.offset.to_fleet(self.opened_ms))
    }

    /// The values of a key, as a server would send them.
    pub(super) fn siblings(&self, key: &Key) -> Result<Vec<Sibling>, Failure> {
        let mut siblings = Vec::new();
        for (store, id) in self.located() {
            let view = store.rocks.snapshot(id).map_err(Failure::bad_input)?;
            let row = view.row(key).map_err(Failure::bad_input)?;
            for entry in visible(&view, key, &row, self.now(store)).map_err(Failure::bad_input)? {
                let author = store.rocks.author(id, &entry.dot.replica);
                let author = author.map_err(Failure::bad_input)?;
                let peer = author.and_then(|author| peer_of(&author.public_key));
                let (encoding, value) = Encoding::encode(&entry.value);
                siblings.push(Sibling {
                    author: peer.map(|peer| peer.to_string()),
                    dot: entry.dot.to_string(),
                    encoding,
                    expires_ms: store.offset.shown(entry.expiry),
                    stamp: entry.stamp.to_string(),
                    value,
                });
            }
        }
        Ok(siblings)
    }

    /// Visits the records that a server would send. It merges the partitions, and keeps one item of each in memory.
    pub(super) fn for_each(
        &self,
        options: &ListOptions,
        visit: &mut impl FnMut(Record, &[u8]) -> Result<(), Failure>,
    ) -> Result<End, Failure> {
        let mut views = Vec::new();
        for (store, id) in self.located() {
            views.push((store, store.rocks.snapshot(id).map_err(Failure::bad_input)?));
        }
        let values = if options.keys_only {
            Values::Omitted
        } else {
            Values::Auto
        };
        let mut step = first_step(options)?;
        // The next item of each partition, by position. Several partitions can have the same common prefix.
        let mut heads = BTreeMap::new();
        let mut due = views.iter().collect::<Vec<_>>();
        let mut count = 0;
        loop {
            for source in due {
                let (store, view) = source;
                let mut take = |item: kvdb::ListItem| {
                    let head = heads.entry(item.position().to_string());
                    head.or_insert((item, Vec::new())).1.push(source);
                    false
                };
                walk(view, &step, self.now(store), &mut take, &|| true)
                    .map_err(Failure::bad_input)?;
            }
            let head = if options.reverse {
                heads.pop_last()
            } else {
                heads.pop_first()
            };
            let Some((_, (item, sources))) = head else {
                return Ok(End { count, next: None });
            };
            if options.limit.is_some_and(|limit| count == limit as usize) {
                let next = step.after.map(|it| it.to_string());
                return Ok(End { count, next });
            }
            step.after = Some(item.position());
            let offset = sources.first().map(|(store, _)| store.offset);
            due = sources;
            count += 1;
            let line = serde_json::to_vec(&list_line(item, values, offset.unwrap_or_default()))
                .map_err(Failure::bad_input)?;
            visit(
                serde_json::from_slice(&line).map_err(Failure::bad_input)?,
                &line,
            )?;
        }
    }
}

fn first_step(options: &ListOptions) -> Result<kvdb::ListOptions, Failure> {
    let mut step =
        kvdb::ListOptions::new(Prefix::parse(&options.prefix).map_err(Failure::bad_input)?);
    let after = options.after.as_deref().map(str::parse::<kvdb::After>);
    step.after = after.transpose().map_err(Failure::bad_input)?;
    step.keys_only = options.keys_only;
    step.conflicts = options.conflicts;
    step.delimiter = options.delimiter;
    if options.reverse {
        step.order = Order::Descending;
    }
    if !options.regex.is_empty() {
        step.patterns = Some(Patterns::new(&options.regex).map_err(Failure::bad_input)?);
    }
    Ok(step)
}
