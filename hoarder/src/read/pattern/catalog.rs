//! The databases that a pattern watch follows, and their holders.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::{DatabaseId, DatabaseName, VersionVector};
use kvdb::PeerId;
use kvdb::internal::Partitions;

use super::PatternWatch;
use crate::fleet::demand::blocking;
use crate::read::{FailureKind, ReadFailure};

/// A plain database or a partition.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) name: DatabaseName,
    pub(super) id: DatabaseId,
    /// The live, ready holders.
    pub(super) holders: Vec<PeerId>,
}

/// A cheap version of the catalog's inputs. The catalog is rebuilt only when it changes.
#[derive(Clone, PartialEq)]
enum Version {
    Standalone(u64),
    Fleet((VersionVector, Vec<PeerId>)),
}

#[derive(Default)]
pub(super) struct Catalog {
    pub(super) databases: BTreeMap<DatabaseName, Vec<Part>>,
    /// The database of each part.
    pub(super) owners: BTreeMap<DatabaseId, DatabaseName>,
    /// The live nodes, including this one.
    pub(super) nodes: Vec<PeerId>,
    version: Option<Version>,
}

/// Identifies one creation of a database; `None` while only some of its partitions exist.
pub(super) fn incarnation(parts: &[Part]) -> Option<u64> {
    let first = parts.first()?;
    let count = first
        .name
        .partitioning()
        .map_or(1, |partitioning| partitioning.count().into());
    let start = first.id.0.first_chunk().filter(|_| parts.len() == count)?;
    Some(u64::from_be_bytes(*start))
}

impl Catalog {
    /// Returns whether the databases may have changed. Fails if this member is cut off, since its watch would otherwise just fall silent.
    pub(super) async fn refresh(&mut self, watch: &PatternWatch) -> Result<bool, ReadFailure> {
        let known = self.version.clone();
        let matches = Arc::clone(&watch.matches);
        let (version, parts): (_, Option<Vec<_>>) = if let Some(fleet) = &watch.fleet {
            let found = fleet.look(move |fleet, now| {
                let version = fleet.database_health_inputs().map(Version::Fleet);
                let parts = (version.is_none() || version != known).then(|| {
                    let all = fleet.registry().all();
                    all.filter(|(_, live)| matches(&live.name.base_name()))
                        .map(|(id, live)| (live.name.clone(), id, fleet.serving(&id)))
                        .collect()
                });
                let nodes = fleet.membership().live().iter().copied().collect();
                let is_cut_off = fleet.is_deserted(now) || fleet.membership().is_frozen();
                (!is_cut_off).then_some((version, parts, nodes))
            });
            let cut_off = "this member is cut off from the fleet; resume the watch at another";
            let found = found.await?;
            let (version, parts, nodes) = found.ok_or(FailureKind::NotReady.because(cut_off))?;
            self.nodes = nodes;
            (version, parts)
        } else {
            let node = watch.copies.node.clone();
            let me = node.peer_id();
            self.nodes = vec![me];
            let version = Some(Version::Standalone(Partitions(&node).catalog_version()));
            if version == known {
                return Ok(false);
            }
            let all = blocking(move || Ok(node.databases()?)).await?.into_iter();
            let parts = all.filter(|info| matches(&info.name.base_name()));
            let parts = parts.map(|info| (info.name, info.id, vec![me]));
            (version, Some(parts.collect()))
        };
        let Some(parts) = parts else {
            return Ok(false);
        };
        self.databases = BTreeMap::new();
        self.owners = BTreeMap::new();
        self.version = version;
        for (name, id, holders) in parts {
            self.owners.insert(id, name.base_name());
            let parts = self.databases.entry(name.base_name()).or_default();
            parts.push(Part { name, id, holders });
        }
        Ok(true)
    }
}
