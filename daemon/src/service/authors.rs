//! The names of the nodes that wrote a key's values, for a node in any role.

use std::collections::{BTreeMap, BTreeSet};

use hoarder::Kvdb;
use kvdb::{DatabaseName, PeerId};

/// The names that this node knows. A failed lookup leaves names out, and never fails the read.
pub(super) async fn names(
    kvdb: &Kvdb,
    database: &DatabaseName,
    authors: BTreeSet<PeerId>,
) -> BTreeMap<PeerId, String> {
    let mut names = BTreeMap::new();
    if authors.is_empty() {
        return names;
    }
    if let Some(fleet) = kvdb.fleet() {
        if let Ok(members) = fleet.member_names().await {
            names.extend(
                authors
                    .iter()
                    .filter_map(|author| Some((*author, members.get(author)?))),
            );
        }
        if names.len() < authors.len()
            && let Ok(replicas) = fleet.look(|fleet, _| fleet.replica_names()).await
        {
            names.extend(
                authors
                    .iter()
                    .filter_map(|author| Some((*author, replicas.get(author)?))),
            );
        }
    } else if let Some(replica) = kvdb.replica() {
        names = replica.edge().names();
    } else if let Ok(groups) = kvdb.groups()
        && let Ok(status) = groups.status(database).await
    {
        let subscribers = status.subscribers.into_iter();
        names.extend(subscribers.filter_map(|subscriber| {
            Some((subscriber.peer, subscriber.name?.as_str().to_owned()))
        }));
    }
    names.retain(|peer, _| authors.contains(peer));
    names
}
