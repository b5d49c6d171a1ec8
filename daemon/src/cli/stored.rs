//! Reads the store of a stopped node, without changing it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crdt::WallTime;
use crdt::internal::partition::Layout;
use hoarder::internal::{PRIVATE_FLAG, registry_name};
use kvdb::internal::{Offset, walk};
use kvdb::store::{RocksStore, StoreOpenError};
use kvdb::{DatabaseId, DatabaseName, Order, Patterns, Prefix, StoreOptions};
use kvdb_client::{End, ListOptions, Record};

use super::failure::Failure;
use crate::service::read::{Values, list_line};

pub(super) fn open(dir: &Path) -> Result<RocksStore, Failure> {
    let path = dir.join("store");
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

/// A database that is wholly in one directory of a standalone node.
pub(super) struct StoredDatabase {
    store: RocksStore,
    parts: Vec<DatabaseId>,
}

impl StoredDatabase {
    pub(super) fn open(dir: &Path, name: &DatabaseName) -> Result<Self, Failure> {
        let store = open(dir)?;
        let dir = dir.display();
        // Such a copy may be incomplete, and its values expire by the fleet's time.
        if Origin::of(std::slice::from_ref(&store))? != Origin::Standalone {
            return Err(Failure::bad_input(format!(
                "{dir} has a fleet's data; start the node and use --server"
            )));
        }
        let mut parts = store.databases().map_err(Failure::bad_input)?;
        parts.retain(|it| it.name.base_name() == *name);
        if parts.is_empty() {
            return Err(Failure::bad_input(format!(
                "{dir} has no database {name}; list its databases with `kvdb verify --data-dir`, and choose one with --db"
            )));
        }
        if let Some(part) =
            missing_partitions(&parts.iter().map(|it| it.name.clone()).collect()).first()
        {
            return Err(Failure::bad_input(format!(
                "partition {part} is not in {dir}; start the node and use --server"
            )));
        }
        let parts = parts.iter().map(|it| it.id).collect();
        Ok(Self { store, parts })
    }

    /// Visits the records that a server would send. It merges the partitions, and keeps one item of each in memory.
    pub(super) fn for_each(
        &self,
        options: &ListOptions,
        visit: &mut impl FnMut(Record, &[u8]) -> Result<(), Failure>,
    ) -> Result<End, Failure> {
        let views = self.parts.iter().map(|it| self.store.snapshot(it));
        let views = views
            .collect::<Result<Vec<_>, _>>()
            .map_err(Failure::bad_input)?;
        let values = if options.keys_only {
            Values::Omitted
        } else {
            Values::Auto
        };
        let mut step = first_step(options)?;
        let now = WallTime(super::unix_ms());
        // The next item of each partition, by position. Several partitions can have the same common prefix.
        let mut heads = BTreeMap::new();
        let mut due = views.iter().collect::<Vec<_>>();
        let mut count = 0;
        loop {
            for view in due {
                let mut take = |item: kvdb::ListItem| {
                    let head = heads.entry(item.position().to_string());
                    head.or_insert((item, Vec::new())).1.push(view);
                    false
                };
                walk(view, &step, now, &mut take, &|| true).map_err(Failure::bad_input)?;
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
            due = sources;
            count += 1;
            let line = serde_json::to_vec(&list_line(item, values, Offset(0)))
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
    step.delimiter = options.delimiter;
    if options.reverse {
        step.order = Order::Descending;
    }
    if !options.regex.is_empty() {
        step.patterns = Some(Patterns::new(&options.regex).map_err(Failure::bad_input)?);
    }
    Ok(step)
}
