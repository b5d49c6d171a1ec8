//! The progress of the copies that catch up by rows, for a node in any role.

use std::collections::BTreeMap;

use hoarder::Kvdb;
use hoarder::internal::edge_of;
use kvdb::PeerId;
use kvdb::internal::{Sharing, Transfer, TransferPhase};
use kvdb_client::api;

use super::errors::blocking;

/// Running transfers first, then by database. The caller has authorized access to them.
pub(crate) async fn list(kvdb: &Kvdb) -> Vec<api::Transfer> {
    let transfers = kvdb::internal::transfers(kvdb.node());
    if transfers.is_empty() {
        return Vec::new();
    }
    // The local catalogue, because a joining member's registry may be one of these copies.
    let node = kvdb.node().clone();
    let stored = blocking(move || Ok(node.databases()?)).await;
    let stored = stored.unwrap_or_default().into_iter();
    let databases: BTreeMap<_, _> = stored.map(|it| (it.id, it.name)).collect();
    let names = sender_names(kvdb, &transfers).await;
    let describe = |it: &Transfer| {
        let name = databases.get(&it.database);
        let database = name.map_or_else(|| it.database.to_string(), ToString::to_string);
        let mut document = api::Transfer::default();
        document.database = database;
        document.phase = phase(it.phase).to_owned();
        document.peer_id = it.peer.map(|peer| peer.to_string());
        document.peer_name = it.peer.and_then(|peer| names.get(&peer).cloned());
        document.lacks_space = kvdb::internal::lacks_space(kvdb.node(), &it.database);
        document.keys = it.keys;
        document.keys_left = it.keys_left;
        document.received_bytes = it.received_bytes;
        document.bytes_per_second = it.bytes_per_second;
        document
    };
    let mut documents: Vec<_> = transfers.iter().map(describe).collect();
    documents.sort_by_cached_key(|it| (it.phase == "waiting", it.database.clone()));
    documents
}

async fn sender_names(kvdb: &Kvdb, transfers: &[Transfer]) -> BTreeMap<PeerId, String> {
    if let Some(fleet) = kvdb.fleet()
        && let Ok(names) = fleet.member_names().await
    {
        let peers = transfers.iter().filter_map(|it| it.peer);
        return peers.filter_map(|it| Some((it, names.get(&it)?))).collect();
    }
    let names = kvdb.replica().map(|it| edge_of(it).names());
    names.unwrap_or_else(|| BTreeMap::clone(&Sharing(kvdb.node()).names()))
}

fn phase(phase: TransferPhase) -> &'static str {
    match phase {
        TransferPhase::Waiting => "waiting",
        TransferPhase::Receiving => "receiving",
        TransferPhase::Applying => "applying",
    }
}
