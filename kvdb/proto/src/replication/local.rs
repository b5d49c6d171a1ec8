//! Replication's view of the local replicas, maintained from engine events.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Digest, Dot, VersionVector};

use crate::engine::types::Progress;
use crate::wire::Summary;

/// A consistent view of one open local database.
#[derive(Debug, Clone, Default)]
pub struct Local {
    vv: VersionVector,
    durable: VersionVector,
    floors: VersionVector,
    /// The blocks with which the copy began; empty if those are among the floors.
    first_blocks: VersionVector,
    /// The version vector when the database was opened or its last session ended. Without a session, no peer can have received more.
    pub(crate) exposed: VersionVector,
    revision: u64,
    digest: Digest,
    heads_hash: [u8; 32],
}

impl Local {
    /// The state at opening.
    #[must_use]
    pub fn opened(progress: &Progress) -> Self {
        let mut local = Self::default();
        local.advance(progress);
        if progress.first_block.is_some() || !local.floors.is_empty() {
            let first = progress.first_block.into_iter();
            local.first_blocks = first.map(|dot| (dot.replica, dot.seq)).collect();
        }
        if local.durable == local.vv {
            // Equal vectors can share their memory.
            local.durable = local.vv.clone();
        }
        local.exposed = local.vv.clone();
        local
    }

    /// Applies an engine event's progress.
    pub fn advance(&mut self, progress: &Progress) {
        let was_empty = self.vv.is_empty();
        for (replica, seq) in &progress.vv {
            self.vv.raise(*replica, *seq);
        }
        for (replica, seq) in &progress.durable {
            self.durable.raise(*replica, *seq);
        }
        for (replica, seq) in &progress.floors {
            self.floors.raise(*replica, *seq);
        }
        if was_empty {
            // An event does not say which of its writers came first.
            let logged = self
                .vv
                .iter()
                .filter(|(writer, _)| self.floors.get(writer) == 0);
            self.first_blocks = logged.map(|(writer, _)| (writer, 1)).collect();
        }
        // A durability-only event has no revision or digest.
        if progress.revision >= self.revision {
            self.revision = progress.revision;
            self.digest = progress.digest;
            self.heads_hash = progress.heads_hash;
        }
    }

    /// The merged set.
    #[must_use]
    pub fn vv(&self) -> &VersionVector {
        &self.vv
    }

    /// Whether the block is merged.
    #[must_use]
    pub fn covers(&self, dot: &Dot) -> bool {
        self.vv.covers(dot)
    }

    /// The last log revision.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The durable part of the merged set.
    #[must_use]
    pub fn durable(&self) -> &VersionVector {
        &self.durable
    }

    /// For each writer id, the seq up to which this node has discarded its blocks.
    #[must_use]
    pub fn floors(&self) -> &VersionVector {
        &self.floors
    }

    /// Whether another copy has the start of this history: this copy's first block or, if that is gone, any block below its floors.
    pub(crate) fn shares_start(&self, theirs: &VersionVector) -> bool {
        if self.first_blocks.is_empty() && !self.floors.is_empty() {
            self.floors
                .iter()
                .any(|(writer, _)| theirs.get(&writer) > 0)
        } else {
            theirs.dominates(&self.first_blocks)
        }
    }

    /// A point-in-time summary of the replica.
    #[must_use]
    pub fn summary(&self) -> Summary {
        Summary {
            vv_hash: self.vv.hash(),
            count: self.vv.len() as u64,
            heads_hash: self.heads_hash,
            digest: self.digest,
        }
    }
}

/// All open databases of this node.
pub type Locals = BTreeMap<DatabaseId, Local>;
