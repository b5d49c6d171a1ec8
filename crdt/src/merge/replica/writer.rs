//! The writer id under which a replica numbers its blocks, and the reasons to draw a new one. No
//! dot may ever identify two blocks.

use std::collections::BTreeMap;

use super::Env;
use crate::data::block::Block;
use crate::data::clock::WallTime;
use crate::data::database::DatabaseId;
use crate::data::dot::{Author, ReplicaId, VersionVector};
use crate::data::limits::{MAX_UINT, MIN_NAMED_NONCE_GAP_MS};
use crate::interface::store::VvEntry;
use crate::util::mutation::{Mutation, active};

#[derive(Debug, Clone, Copy)]
pub(super) struct Writer {
    pub(super) author: Author,
    pub(super) replica: ReplicaId,
}

#[derive(Debug, Default)]
pub(super) struct CurrentWriter {
    /// Drawn at the first write, and never read back from disk.
    pub(super) current: Option<Writer>,
    /// When `leave_named` last ended a writer, for its rate limit.
    named_at: Option<WallTime>,
}

impl CurrentWriter {
    pub(super) fn id(&self) -> Option<ReplicaId> {
        self.current.map(|writer| writer.replica)
    }

    pub(super) fn get_or_draw(
        &mut self,
        database: DatabaseId,
        known: &BTreeMap<ReplicaId, VvEntry>,
        env: &mut Env<'_>,
    ) -> Writer {
        *self.current.get_or_insert_with(|| {
            let mut author = Author {
                public_key: env.signer.public_key(),
                nonce: (env.random)() & MAX_UINT,
            };
            if active(Mutation::NonceFixed) {
                author.nonce = 1;
            }
            if active(Mutation::NonceReadBack) {
                let mut authors = known.values().map(|it| it.author);
                author = authors
                    .find(|it| it.public_key == author.public_key)
                    .unwrap_or(author);
            }
            let replica = author.replica(&database);
            Writer { author, replica }
        })
    }

    pub(super) fn end(&mut self) {
        self.current = None;
    }

    /// Ends the writer if it has this id.
    pub(super) fn leave(&mut self, replica: ReplicaId) {
        self.current.take_if(|writer| writer.replica == replica);
    }

    /// Ends the writer if a received block has its id, or depends on an unknown block with that id.
    /// Either means that this node's disk or memory was cloned, and that the clone is writing.
    pub(super) fn leave_if_copied(&mut self, block: &Block, merged: &VersionVector, now: WallTime) {
        let Some(replica) = self.id() else { return };
        let mut bases = block.builds_on();
        if block.dot().replica == replica {
            self.end();
        } else if bases.any(|dot| dot.replica == replica && !merged.covers(&dot)) {
            self.leave_named(replica, now);
        }
    }

    /// As [`Self::leave`], when a block merely refers to the writer, which any peer can forge. Each
    /// new writer enlarges all version vectors, so this is rate-limited. If a clone really exists,
    /// its signed blocks will arrive and end the writer anyway.
    pub(super) fn leave_named(&mut self, replica: ReplicaId, now: WallTime) {
        let is_recent =
            |at: WallTime| (at.0..at.0.saturating_add(MIN_NAMED_NONCE_GAP_MS)).contains(&now.0);
        if self.id() == Some(replica) && !self.named_at.is_some_and(is_recent) {
            self.named_at = Some(now);
            self.end();
        }
    }
}
