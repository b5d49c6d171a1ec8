//! Replaces the allow list of a running standalone node.

use std::collections::BTreeSet;

use kvdb_proto::replication::access::Allow;
use kvdb_proto::replication::limits::MAX_CONFIGURED_ADDRESSES;
use libp2p::PeerId;

use super::node::Node;
use crate::transport::NetworkError;

/// A node's [allow list](crate::NetworkOptions::allow).
#[derive(Debug, Clone, Copy)]
pub struct AllowList<'a>(pub &'a Node);

impl AllowList<'_> {
    /// Checks a list as the node's next start would.
    ///
    /// # Errors
    /// The list is too long.
    pub fn check(peers: &BTreeSet<PeerId>) -> Result<(), NetworkError> {
        let what = "allow";
        let len = peers.len();
        if len > MAX_CONFIGURED_ADDRESSES {
            return Err(NetworkError::TooMany { what, len });
        }
        Ok(())
    }

    /// Replaces the list until the node closes. Removed peers are disconnected, and added ones dialled. Without a list, no peer is admitted.
    pub async fn replace(self, peers: Option<BTreeSet<PeerId>>) {
        let Some(net) = self.0.inner().net() else {
            return;
        };
        let allow = peers.map_or(Allow::Unset, Allow::Listed);
        net.change_access(move |policy| {
            if policy.allow != allow {
                tracing::info!(peers = allow.listed().count(), "changed the allow list");
                policy.allow = allow;
            }
        })
        .await;
    }
}
