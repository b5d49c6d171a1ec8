//! The progress of the copies that catch up by rows, for a node in any role.

use std::collections::BTreeMap;

use hoarder::Kvdb;
use kvdb::PeerId;
use kvdb::internal::{Sharing, Transfer, TransferPhase};
use kvdb_client::api;

use super::errors::blocking;

/// Running transfers first, then by database. The caller has authorized access to them.
pub(crate) async fn list(kvdb: &Kvdb) -> Vec<api::Transfer> {
    let transfers = kvdb.node().transfers();
    if transfers.is_empty() {
        return Vec::new();
    }
    // The local catalogue, because a joining member's registry may be one of these copies.
    let node = kvdb.node().clone();
    let stored = blocking(move || Ok(node.databases()?)).await;
    let stored = stored.unwrap_or_default().into_iter();
    let databases: BTreeMap<_, _> = stored
        .map(|database| (database.id, database.name))
        .collect();
    let names = sender_names(kvdb, &transfers).await;
    let describe = |transfer: &Transfer| {
        let name = databases.get(&transfer.database);
        let database = name.map_or_else(|| transfer.database.to_string(), ToString::to_string);
        let mut document = api::Transfer::default();
        document.database = database;
        phase(transfer.phase).clone_into(&mut document.phase);
        document.peer_id = transfer.peer.map(|peer| peer.to_string());
        document.peer_name = transfer.peer.and_then(|peer| names.get(&peer).cloned());
        document.lacks_space = kvdb.node().lacks_space(&transfer.database);
        document.keys = transfer.keys;
        document.keys_left = transfer.keys_left;
        document.received_bytes = transfer.received_bytes;
        document.bytes_per_second = transfer.bytes_per_second;
        document
    };
    let mut documents: Vec<_> = transfers.iter().map(describe).collect();
    documents
        .sort_by_cached_key(|document| (document.phase == "waiting", document.database.clone()));
    documents
}

async fn sender_names(kvdb: &Kvdb, transfers: &[Transfer]) -> BTreeMap<PeerId, String> {
    if let Some(fleet) = kvdb.fleet()
        && let Ok(names) = fleet.member_names().await
    {
        let peers = transfers.iter().filter_map(|it| it.peer);
        return peers
            .filter_map(|peer| Some((peer, names.get(&peer)?)))
            .collect();
    }
    let names = kvdb.replica().map(|replica| replica.edge().names());
    names.unwrap_or_else(|| BTreeMap::clone(&Sharing(kvdb.node()).names()))
}

fn phase(phase: TransferPhase) -> &'static str {
    match phase {
        TransferPhase::Waiting => "waiting",
        TransferPhase::Receiving => "receiving",
        TransferPhase::Applying => "applying",
    }
}
