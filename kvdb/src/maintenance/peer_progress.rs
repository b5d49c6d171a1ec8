//! Persists peer progress, so that a restarted node still retains the history its peers need.
//!
//! A missing or corrupt file is treated as empty: a peer's progress must never be overestimated.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use kvdb_proto::format::peer_progress::{decode, encode};
use kvdb_proto::limits::{KNOWN_INTERVAL, MAX_KNOWN_BYTES, REMEMBER_INTERVAL};
use kvdb_proto::replication::sync::PeerProgress;
use tokio::sync::{mpsc, oneshot};

use crate::clock;
use crate::fs::write_synced;
use crate::transport::NetHandle;

const FILE: &str = "holders";

/// Loads the peer progress that an earlier run has saved.
pub(crate) fn load(data_dir: &Path) -> PeerProgress {
    let path = data_dir.join(FILE);
    let mut bytes = Vec::new();
    let most = MAX_KNOWN_BYTES as u64 + 1_024;
    match std::fs::File::open(&path).and_then(|file| file.take(most).read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return PeerProgress::default();
        }
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the peer progress file");
        }
    }
    decode(&String::from_utf8_lossy(&bytes)).unwrap_or_else(|| {
        tracing::warn!(path = %path.display(), "ignoring corrupt peer progress file; it will be rebuilt");
        PeerProgress::default()
    })
}

async fn save(data_dir: &Path, progress: &PeerProgress) {
    let (text, left_out) = encode(progress);
    if left_out > 0 {
        tracing::warn!(
            left_out,
            limit = MAX_KNOWN_BYTES,
            "peer progress file reached its size limit; some entries were not saved"
        );
    }
    let dir = data_dir.to_owned();
    let path = data_dir.join(FILE);
    let written =
        crate::task::spawn_blocking(move || write_synced(&dir, &path, text.as_bytes())).await;
    if let Ok(Err(error)) = written {
        tracing::warn!(%error, "cannot save the peer progress file");
    }
}

/// Saves the current progress. Call this before the network stops.
pub(crate) async fn save_last(net: &NetHandle, data_dir: &Path) {
    if let Some(progress) = net.peer_progress().await {
        save(data_dir, &progress).await;
    }
}

/// Keeps the file current until the network stops: promptly when a peer may be new, and periodically as peers make progress. A stale file
/// is safe, since underestimating a peer's progress only retains history for longer.
pub(crate) async fn run(
    net: NetHandle,
    data_dir: PathBuf,
    mut written: PeerProgress,
    mut new_peers: mpsc::Receiver<oneshot::Sender<()>>,
) {
    let mut met = 0;
    let mut looked_at = clock::now();
    loop {
        let mut sessions = Vec::new();
        tokio::select! {
            _ = new_peers.recv_many(&mut sessions, usize::MAX) => {}
            () = crate::idle::pause(KNOWN_INTERVAL) => {}
            () = net.ended() => return,
        }
        // Collecting the progress of thousands of databases is slow, so do it only periodically unless a peer may be new.
        if sessions.is_empty() && net.met() == met && looked_at.elapsed() < REMEMBER_INTERVAL {
            continue;
        }
        met = net.met();
        looked_at = clock::now();
        let Some(progress) = net.peer_progress().await else {
            return;
        };
        let is_known = |(database, peers): (_, &std::collections::BTreeMap<_, _>)| {
            peers.keys().all(|peer| {
                written
                    .holders
                    .get(database)
                    .is_some_and(|it| it.contains_key(peer))
            })
        };
        // A peer that restarts its sessions must not cause a disk sync each time.
        if !sessions.is_empty() && progress.holders.iter().all(is_known) {
            met = 0;
        } else if progress != written {
            save(&data_dir, &progress).await;
            written = progress;
        }
    }
}
