//! Saves peer addresses, so that a restarted node can reconnect when its bootstrap peers are down.
//!
//! The addresses are only hints: a missing, corrupt or newer-format file is treated as empty.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use crdt::Backoff;
use kvdb_proto::format::peer_addresses::PeerAddresses;
use kvdb_proto::limits::{MAX_REMEMBERED_BYTES, REMEMBER_INTERVAL, REMEMBERED_REDIAL};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

use crate::fs::write_synced;
use crate::transport::{DialError, NetHandle};

const FILE: &str = "peers";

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

/// Dials the peers of earlier runs, and keeps the file, until the network ends.
pub(crate) async fn run(net: NetHandle, data_dir: PathBuf) {
    let path = data_dir.join(FILE);
    let from = path.clone();
    let Ok(mut remembered) = tokio::task::spawn_blocking(move || load(&from)).await else {
        return;
    };
    let mut backoff = Backoff::new(REMEMBERED_REDIAL, REMEMBER_INTERVAL);
    loop {
        let connected: Vec<PeerId> = net.peers().iter().map(|status| status.peer).collect();
        let missing = remembered
            .0
            .iter()
            .filter(|(peer, _)| !connected.contains(peer) && *peer != net.peer_id());
        let dials = futures::future::join_all(
            missing.map(|(peer, addresses)| dial(&net, *peer, addresses)),
        );
        if dials.await.iter().any(Result::is_err) {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()) => {}
            () = net.ended() => return,
        }
        let before = remembered.clone();
        remembered.learn(&net.peers());
        if remembered != before {
            let (dir, to, text) = (data_dir.clone(), path.clone(), remembered.encode());
            let written =
                tokio::task::spawn_blocking(move || write_synced(&dir, &to, text.as_bytes())).await;
            if let Ok(Err(error)) = written {
                tracing::warn!(path = %path.display(), %error, "cannot save peer addresses");
            }
        }
    }
}

/// Tries a peer's addresses in turn. Fails only if the network is closed.
async fn dial(net: &NetHandle, peer: PeerId, addresses: &[Multiaddr]) -> Result<(), DialError> {
    for address in addresses {
        let address = address.clone().with(Protocol::P2p(peer));
        match net.dial_remembered(address).await {
            Ok(()) => break,
            Err(DialError::Closed) => return Err(DialError::Closed),
            Err(error) => tracing::debug!(%peer, %error, "saved peer is unreachable"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvdb_proto::format::peer_addresses::HEAD;

    use super::*;

    #[test]
    fn so_much_of_the_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let (path, most) = (
            dir.path().join(FILE),
            usize::try_from(MAX_REMEMBERED_BYTES).unwrap(),
        );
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
