//! Limits the rebase manifests that a member accepts from each edge replica, because every copy keeps them in memory forever.
//!
//! **The rule.** Each manifest adds to its sender's debt, and the sender's other blocks repay it. The reissues of a rebase repay the size
//! of its manifests, even if live and dead originals alternate. The rest is repaid over time, so a replica at the limit is only delayed.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::Block;

use crate::PeerId;
use crate::replication::spans::session_span;

const MAX_BYTES: u64 = 2 << 20;
/// Each manifest also ends a term of agreement, so small ones are limited in number.
const MAX_MANIFESTS: u64 = 256;
/// The most that one reissue adds to its manifest: a run of live originals and a run of dead ones.
const REISSUE_BYTES: u64 = 64;
/// The bytes of other blocks that repay one of [`MAX_MANIFESTS`].
const DATA_PER_MANIFEST: u64 = 1 << 20;
/// The time that repays one manifest of average size.
const PERIOD: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct Debt {
    manifest_bytes: u64,
    data_bytes: u64,
    /// The number of the last period that has repaid its share.
    period: u64,
}

impl Debt {
    fn repay(&mut self, manifest_bytes: u64, data_bytes: u64) {
        self.manifest_bytes = self.manifest_bytes.saturating_sub(manifest_bytes);
        self.data_bytes = self.data_bytes.saturating_sub(data_bytes);
    }

    fn is_at_limit(&self) -> bool {
        self.manifest_bytes >= MAX_BYTES || self.data_bytes >= MAX_MANIFESTS * DATA_PER_MANIFEST
    }
}

/// The debt of each replica. The sending peer is charged, not the signer, because a peer can create any number of signing keys.
#[derive(Debug, Default)]
pub struct ManifestQuota(BTreeMap<PeerId, Debt>);

impl ManifestQuota {
    /// Accounts for a new block that the grant permits, and returns whether to accept it.
    pub fn admit(&mut self, peer: PeerId, block: &Block, now: Duration) -> bool {
        let debt = self.0.entry(peer).or_default();
        let bytes = block.bytes().len() as u64;
        if !block.ops().first().is_some_and(|it| it.key.is_reserved()) {
            debt.repay(REISSUE_BYTES, bytes);
            return true;
        }
        let periods = (now.as_secs() / PERIOD.as_secs()).saturating_sub(debt.period);
        debt.period += periods;
        debt.repay(
            periods * (MAX_BYTES / MAX_MANIFESTS),
            periods * DATA_PER_MANIFEST,
        );
        if debt.is_at_limit() {
            return false;
        }
        debt.manifest_bytes += bytes;
        debt.data_bytes += DATA_PER_MANIFEST;
        if debt.is_at_limit() {
            let _span = session_span(peer, block.database()).entered();
            tracing::warn!(%peer, "the replica sends far more manifests than writes; delaying its rebases; remove it if it is compromised");
        }
        true
    }
}
