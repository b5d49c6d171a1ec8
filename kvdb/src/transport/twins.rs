//! Detects two processes with one identity, on `/kvdb/instance/1`.
//!
//! Such processes cannot connect to each other, but a common peer has a connection to each. It reads a random instance id on
//! every connection, and if the ids differ, it sends one byte back on each.
//!
//! An instance id is 16 bytes, drawn at each start.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use kvdb_proto::replication::access::Access;
use libp2p::PeerId;
use tokio::time::{sleep, timeout};

use super::gate::GateControl;
use super::links::Links;

const PROTOCOL: &str = "/kvdb/instance/1";
const TIMEOUT: Duration = Duration::from_secs(2);
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Sends this process's instance id to peers that ask, until the network stops. Records in the gate when a trusted peer reports a duplicate
/// identity.
pub(super) fn serve(links: &Links, gate: Arc<GateControl>) {
    let Some(mut incoming) = links.listen(PROTOCOL) else {
        return;
    };
    let instance: [u8; 16] = rand::random();
    crate::task::spawn(async move {
        while let Some((peer, mut stream)) = incoming.recv().await {
            let gate = Arc::clone(&gate);
            crate::task::spawn(timeout(2 * TIMEOUT, async move {
                stream.write_all(&instance).await.ok()?;
                stream.flush().await.ok()?;
                stream.read_exact(&mut [0]).await.ok()?;
                let trusted = matches!(
                    gate.policy().of(&peer),
                    Access::Member | Access::Peer | Access::Subscriber
                );
                trusted.then(|| gate.twin_witness.record(peer))
            }));
        }
    });
}

/// Compares the instance ids on a peer's connections. If they differ, keeps notifying the processes for as long as both are connected.
pub(super) async fn check(links: Links, peer: PeerId) {
    if notify(&links, peer).await {
        tracing::warn!(%peer, "two processes use this peer's identity; stop one of them");
        crate::task::spawn(async move {
            sleep(REPEAT_INTERVAL).await;
            while notify(&links, peer).await {
                sleep(REPEAT_INTERVAL).await;
            }
        });
    }
}

async fn notify(links: &Links, peer: PeerId) -> bool {
    let asked = links.to(peer).into_iter().map(|link| {
        timeout(TIMEOUT, async move {
            let mut stream = link.open(PROTOCOL).await.ok()?;
            let mut instance = [0; 16];
            stream.read_exact(&mut instance).await.ok()?;
            Some((instance, stream))
        })
    });
    let answers: Vec<_> = join_all(asked)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    if answers.is_sorted_by(|(a, _), (b, _)| a == b) {
        return false;
    }
    let told = answers.into_iter().map(|(_, mut stream)| async move {
        stream.write_all(&[1]).await?;
        stream.flush().await?;
        // The peer closes the stream once it has read the notice.
        stream.read(&mut [0]).await
    });
    drop(timeout(TIMEOUT, join_all(told)).await);
    true
}
