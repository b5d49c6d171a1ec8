//! Saves peer addresses, so that a restarted node can reconnect when its bootstrap peers are down.
//!
//! The addresses are only hints: a missing, corrupt or newer-format file is treated as empty.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvdb_proto::discovery::Event;
use kvdb_proto::format::peer_addresses::PeerAddresses;
use kvdb_proto::limits::{MAX_REMEMBERED_BYTES, REMEMBER_INTERVAL};
use kvdb_proto::replication::access::Access;

use crate::fs::write_synced;
use crate::shards::Shards;
use crate::store::RocksStore;
use crate::transport::NetHandle;

const FILE: &str = "peers";
/// Limits the rate of writes while many peers connect.
const SAVE_GAP: Duration = Duration::from_millis(250);

/// The name of the local record that holds a copy of the file, so that backups include the addresses.
const RECORD: &str = "peer-addresses";

/// The saved addresses or, in a restored node that has none yet, those at the time of its backup. Blocks the thread.
pub(crate) fn saved(shards: &Shards) -> PeerAddresses {
    let file = load(&shards.home().join(FILE));
    let stores = shards.all().iter().filter(|_| file.0.is_empty());
    let mut copies =
        stores.filter_map(|shard| shard.read(RocksStore::local_records).ok()?.remove(RECORD));
    let copy = copies.next();
    copy.map_or(file, |text| {
        PeerAddresses::decode(&String::from_utf8_lossy(&text))
    })
}

/// Copies the addresses into the first store, unless its copy is current. Blocks the thread.
pub(super) fn copy_to_store(shards: &Shards) {
    let addresses = saved(shards);
    let Some(shard) = shards.all().first().filter(|_| !addresses.0.is_empty()) else {
        return;
    };
    let text = addresses.encode();
    let copied = shard.read(|store| match store.local_records()?.get(RECORD) {
        Some(copy) if *copy == text => Ok(()),
        _ => store.put_local_record(RECORD, text.as_bytes(), &[]),
    });
    if let Err(error) = copied {
        tracing::warn!(%error, "cannot add the peers' addresses to the backup");
    }
}

fn load(path: &Path) -> PeerAddresses {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(MAX_REMEMBERED_BYTES).read_to_end(&mut bytes));
    if let Err(error) = read
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot read saved peer addresses");
    }
    PeerAddresses::decode(&String::from_utf8_lossy(&bytes))
}

/// Hands the saved peers to discovery and keeps the file current, until the network ends.
pub(crate) async fn run(net: NetHandle, data_dir: PathBuf) {
    let path = data_dir.join(FILE);
    let from = path.clone();
    let Ok(mut remembered) = crate::task::spawn_blocking(move || load(&from)).await else {
        return;
    };
    net.discover(Event::Saved(remembered.0.clone())).await;
    loop {
        tokio::select! {
            _ = tokio::time::timeout(REMEMBER_INTERVAL, net.peer_identified()) => {}
            () = net.ended() => return,
        }
        let before = remembered.clone();
        // The file is small: leave out edge replicas, and prefer the peers that accept connections.
        let mut peers = net.peers();
        let policy = net.gate.policy();
        peers.retain(|status| !matches!(policy.of(&status.peer), Access::Replica { .. }));
        peers.sort_by_key(|status| !status.outgoing);
        remembered.learn(&peers);
        if remembered != before {
            net.discover(Event::Saved(remembered.0.clone())).await;
            let dir = data_dir.clone();
            let to = path.clone();
            let text = remembered.encode();
            let written =
                crate::task::spawn_blocking(move || write_synced(&dir, &to, text.as_bytes())).await;
            if let Ok(Err(error)) = written {
                tracing::warn!(path = %path.display(), %error, "cannot save peer addresses");
            }
            tokio::time::sleep(SAVE_GAP).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use kvdb_proto::format::peer_addresses::HEAD;
    use libp2p::PeerId;

    use super::*;

    #[test]
    fn so_much_of_the_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let most = usize::try_from(MAX_REMEMBERED_BYTES).unwrap();
        let address = format!("/ip4/192.0.2.1/tcp/1/p2p/{}", PeerId::random());
        // An address at the very end of so many bytes.
        let known = |bytes: usize| {
            let filling = "x".repeat(bytes - HEAD.len() - address.len() - 2);
            std::fs::write(&path, format!("{HEAD}\n{filling}\n{address}")).unwrap();
            load(&path).0.len()
        };
        assert_eq!((known(most), known(most + 1)), (1, 0));
    }
}
