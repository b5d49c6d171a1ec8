//! Where a database's recent blocks came from, and when.

use std::collections::{BTreeMap, VecDeque};

use crdt::{Block, Dot, ReplicaId, VersionVector};

use crate::PeerId;
use crate::engine::types::Progress;
use crate::identity::peer_of;
use crate::limits::replication::{MAX_STRANGE_ENTRIES, REPORT_INTERVAL};
use crate::replication::Moment;

const CHECKPOINT_GAP: Moment = Moment::from_secs(10);
/// How long a checkpoint, an earlier local version vector, is kept. By then, every peer should have reported the blocks that followed it.
const CHECKPOINT_LIFETIME: Moment = REPORT_INTERVAL.saturating_add(CHECKPOINT_GAP);

/// The latest block of a writer that a peer has sent.
#[derive(Debug)]
struct Received {
    author: PeerId,
    seq: u64,
}

#[derive(Debug)]
struct Checkpoint {
    taken_at: Moment,
    blocks: VersionVector,
}

#[derive(Debug, Default)]
pub(super) struct Origins {
    /// The writer of this node's blocks, which every peer acknowledges at once.
    pub(super) own_writer: Option<ReplicaId>,
    received: BTreeMap<ReplicaId, Received>,
    checkpoints: VecDeque<Checkpoint>,
}

impl Origins {
    /// Returns the block's author, unless the block has arrived before.
    pub(super) fn receive(&mut self, block: &Block) -> Option<PeerId> {
        let Dot { replica, seq } = block.dot();
        let author = match self.received.get(&replica) {
            Some(last) => (last.seq < seq).then_some(last.author)?,
            None => peer_of(&block.author().public_key)?,
        };
        if self.received.len() >= MAX_STRANGE_ENTRIES {
            self.received.clear();
        }
        self.received.insert(replica, Received { author, seq });
        Some(author)
    }

    /// The author of a writer from which a block has arrived.
    pub(super) fn author(&self, writer: &ReplicaId) -> Option<&PeerId> {
        self.received.get(writer).map(|it| &it.author)
    }

    /// `None` for a block that was written or imported here.
    pub(super) fn remote_author(&self, dot: &Dot) -> Option<&PeerId> {
        let last = self.received.get(&dot.replica)?;
        (dot.seq <= last.seq && self.own_writer != Some(dot.replica)).then_some(&last.author)
    }

    /// Records a commit. `before` is the version vector before the commit, which is periodically saved as a checkpoint.
    pub(super) fn advance(&mut self, before: &VersionVector, progress: &Progress, now: Moment) {
        self.own_writer = progress
            .sealed
            .last()
            .map(|it| it.dot().replica)
            .or(self.own_writer);
        if self
            .checkpoints
            .back()
            .is_none_or(|it| it.taken_at + CHECKPOINT_GAP <= now)
        {
            self.checkpoints
                .retain(|it| now < it.taken_at + CHECKPOINT_LIFETIME);
            self.checkpoints.push_back(Checkpoint {
                taken_at: now,
                blocks: before.clone(),
            });
        }
    }

    /// Adds to `theirs` the blocks of `ours` that are too recent for the peer to have reported.
    pub(super) fn add_unreported(
        &self,
        theirs: &mut VersionVector,
        ours: &VersionVector,
        now: Moment,
    ) {
        let mut all = self.checkpoints.iter();
        let Some(due) = all.find(|it| now < it.taken_at + CHECKPOINT_LIFETIME) else {
            return;
        };
        for (writer, seq) in ours.iter() {
            if self.own_writer != Some(writer) && theirs.get(&writer) >= due.blocks.get(&writer) {
                theirs.raise(writer, seq);
            }
        }
    }
}
