//! Limits the manifests that a member takes from each replica, since every copy keeps them in memory for good.

use std::collections::BTreeMap;

use crdt::Block;

use crate::PeerId;

const MAX_BYTES: usize = 2 << 20;
/// Each manifest also ends a term of agreement, so small ones are limited in number.
const MAX_MANIFESTS: usize = 256;

/// The bytes charged to each replica since startup. The sender pays, because it can invent signers.
#[derive(Debug, Default)]
pub struct ManifestQuota(BTreeMap<PeerId, usize>);

impl ManifestQuota {
    /// Charges a new block that the grant permits, and returns whether to take it.
    pub fn admit(&mut self, peer: PeerId, block: &Block) -> bool {
        if !block.ops().first().is_some_and(|it| it.key.is_reserved()) {
            return true;
        }
        let used = self.0.entry(peer).or_default();
        if *used >= MAX_BYTES {
            return false;
        }
        *used += block.bytes().len().max(MAX_BYTES / MAX_MANIFESTS);
        if *used >= MAX_BYTES {
            tracing::error!(%peer, "the replica has sent {MAX_MANIFESTS} manifests or {MAX_BYTES} bytes of them; refusing its further rebases until this member restarts; remove it if it is compromised");
        }
        true
    }
}
