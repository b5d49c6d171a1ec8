//! Waits for writes to become durable on other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{Dot, VersionVector};
use kvdb_proto::engine::types::WriteError;
use libp2p::PeerId;
use thiserror::Error;

use crate::api::database::Database;
use crate::api::node::Node;

/// An error waiting for replication.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum HoldersError {
    /// Too few nodes acknowledged the block as durable before the timeout. Others may have it or receive it later.
    #[error("{dot} is acknowledged as durable by {} of {wanted} nodes after {waited:?}; replication continues", .holders.len())]
    TooFew {
        /// The block.
        dot: Dot,
        /// The required number of nodes.
        wanted: usize,
        /// The nodes on which the block is durable, possibly including this one.
        holders: Vec<PeerId>,
        /// Time spent waiting.
        waited: Duration,
    },
    /// The peer is disconnected or did not acknowledge all blocks before the timeout.
    #[error(
        "{peer} has not acknowledged all writes as durable after {waited:?}; check that it is connected"
    )]
    PeerBehind {
        /// The peer.
        peer: PeerId,
        /// Time spent waiting.
        waited: Duration,
    },
    /// The node has no network, so it cannot replicate.
    #[error("this node has no network, so writes cannot be replicated")]
    NoNetwork,
    /// The database or the node was closed.
    #[error("the database is closed")]
    Closed,
    /// The local disk sync failed.
    #[error("the write may not be durable on this node: {0}")]
    Sync(WriteError),
}

/// A peer that has replicated a database with this node, in this or an earlier run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownPeer {
    /// The node.
    pub peer: PeerId,
    /// Merged blocks that the peer has not acknowledged as durable. They are retained, up to the history size limit, until
    /// the peer is forgotten.
    pub lacks: u64,
}

/// The nodes that a wait needs, including this one.
#[derive(Debug, Clone, Copy)]
pub enum WantedHolders {
    /// This many.
    Required(usize),
    /// This many, unless too few writers are present.
    Preferred(usize),
}

impl Database {
    /// The nodes for which history is kept.
    pub async fn known_peers(&self) -> Vec<KnownPeer> {
        let Some(net) = self.node().net() else {
            return Vec::new();
        };
        let known = net.holders(self.id()).await;
        let mine = self.shared().vv();
        let lacks = |theirs: VersionVector| {
            mine.iter()
                .map(|(replica, seq)| seq.saturating_sub(theirs.get(&replica)))
                .sum()
        };
        known
            .into_iter()
            .map(|(peer, theirs)| KnownPeer {
                peer,
                lacks: lacks(theirs),
            })
            .collect()
    }

    /// Stops retaining history for a peer and returns whether it was known. A peer that returns catches up by snapshot. A
    /// peer that currently has the database open stays known.
    ///
    /// # Durability
    /// Persisted within a few seconds and on close.
    pub async fn forget_peer(&self, peer: PeerId) -> bool {
        match self.node().net() {
            Some(net) => net.forget_holder(self.id(), Some(peer)).await,
            None => false,
        }
    }

    /// Calls [`Self::forget_peer`] for all known peers.
    pub async fn forget_absent_peers(&self) {
        if let Some(net) = self.node().net() {
            net.forget_holder(self.id(), None).await;
        }
    }

    /// Waits until the block is durable on `count` nodes, including this one, and returns them. A peer counts only while it
    /// is connected and after its own acknowledgement. A `buffered` write is durable locally only after the next sync, so
    /// the writer may count last.
    ///
    /// Unlike a fleet barrier, this counts any node with the database open, except a read-only subscriber, and does not
    /// guarantee that it keeps its copy.
    ///
    /// # Errors
    /// See [`HoldersError`]. The write is not rolled back and continues to replicate.
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    pub async fn wait_for_holders(
        &self,
        dot: Dot,
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<PeerId>, HoldersError> {
        let mut holders = Vec::new();
        let held = self.until_held(Some(dot), WantedHolders::Required(count), &mut holders);
        match tokio::time::timeout(timeout, held).await {
            Ok(held) => held.map(|()| holders),
            Err(_) => Err(HoldersError::TooFew {
                dot,
                wanted: count,
                holders,
                waited: timeout,
            }),
        }
    }

    /// Waits until the wanted nodes have the block on disk or, without a dot, every block merged so far. Updates `holders` as it goes, so that
    /// a caller that times out has the partial result.
    async fn until_held(
        &self,
        dot: Option<Dot>,
        wanted: WantedHolders,
        holders: &mut Vec<PeerId>,
    ) -> Result<(), HoldersError> {
        let (WantedHolders::Required(count) | WantedHolders::Preferred(count)) = wanted;
        let blocks = match dot {
            Some(dot) => {
                // The caller's timeout also bounds this wait.
                let merged = self.wait_for(dot, Duration::MAX).await;
                merged.map_err(|_| HoldersError::Closed)?;
                VersionVector::from_iter([(dot.replica, dot.seq)])
            }
            None => self.merged(),
        };
        self.sync().await.map_err(|error| match error {
            WriteError::Closed => HoldersError::Closed,
            error => HoldersError::Sync(error),
        })?;
        holders.push(self.node().peer_id());
        if count <= 1 {
            return Ok(());
        }
        let net = self.node().net().ok_or(HoldersError::NoNetwork)?;
        net.hurry(self.id(), &blocks).await;
        // How long to wait for further acknowledgements before the next check; `None` ends the wait.
        let next_check = |holders: &[PeerId]| match wanted {
            _ if holders.len() >= count => None,
            WantedHolders::Required(_) => Some(Duration::MAX),
            WantedHolders::Preferred(_) => net.awaits_writers(&self.id(), holders),
        };
        let mut pause = next_check(holders).unwrap_or_default();
        loop {
            let mut enough = |copies: Vec<(PeerId, VersionVector)>| {
                holders.truncate(1);
                let others = net.gate.policy().confirming(&self.id(), &copies, &blocks);
                holders.extend(others.into_iter().filter(|it| *it != net.peer_id()));
                next_check(holders).is_none()
            };
            let held = net.until_durable(self.id(), &mut enough);
            match tokio::time::timeout(pause, held).await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(HoldersError::Closed),
                Err(_) => pause = next_check(holders).unwrap_or_default(),
            }
        }
    }

    /// Waits until a connected peer acknowledges as durable every block merged locally before the call.
    ///
    /// # Errors
    /// See [`HoldersError`].
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    pub async fn wait_for_peer(&self, peer: PeerId, timeout: Duration) -> Result<(), HoldersError> {
        if self.is_closed() {
            return Err(HoldersError::Closed);
        }
        let net = self.node().net().ok_or(HoldersError::NoNetwork)?;
        let merged = self.merged();
        net.hurry(self.id(), &merged).await;
        if net.gate.policy().rules.role != crate::LocalRole::Full {
            self.sync_soon();
        }
        let covered = net.until_covered(self.id(), peer, merged);
        match tokio::time::timeout(timeout, covered).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(HoldersError::Closed),
            Err(_) => Err(HoldersError::PeerBehind {
                peer,
                waited: timeout,
            }),
        }
    }

    /// As [`Self::wait_for_holders`], but returns fewer nodes at the timeout. Without a dot, it waits for every block merged so far.
    ///
    /// # Errors
    /// Any [`HoldersError`] but a timeout.
    #[doc(hidden, alias = "internal")]
    pub async fn holders_within(
        &self,
        dot: Option<Dot>,
        wanted: WantedHolders,
        timeout: Duration,
    ) -> Result<Vec<PeerId>, HoldersError> {
        let mut holders = Vec::new();
        let held = self.until_held(dot, wanted, &mut holders);
        tokio::time::timeout(timeout, held)
            .await
            .unwrap_or(Ok(()))?;
        Ok(holders)
    }

    /// Sends the blocks that an edge replica is buffering, and asks the peers to send their delayed acknowledgements now.
    #[doc(hidden, alias = "internal")]
    pub async fn hurry(&self) {
        if let Some(net) = self.node().net() {
            net.hurry(self.id(), &self.merged()).await;
            self.sync_soon();
        }
    }
}

impl Node {
    /// See [`crate::NodeConfig::leave_peers`].
    #[doc(hidden, alias = "internal")]
    pub fn may_leave_peers(&self) -> bool {
        self.inner().leave_peers
    }

    /// The [known peers](Database::known_peers) of all databases, open or closed.
    #[doc(hidden, alias = "internal")]
    pub async fn all_known_peers(&self) -> BTreeSet<PeerId> {
        let Some(net) = self.inner().net() else {
            return BTreeSet::new();
        };
        let known = net
            .peer_progress()
            .await
            .unwrap_or_default()
            .holders
            .into_values();
        known.flat_map(BTreeMap::into_keys).collect()
    }
}
