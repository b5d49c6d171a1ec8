//! Resumes a large block for a receiver that may not take rows from its sender.
//!
//! **The rule.** After a link was cut twice during a block, the sender asks how much of it the receiver has, and sends the rest one
//! piece at a time. The receiver keeps the pieces in memory across sessions. Flow control counts the block with its last piece.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::Dot;

use super::super::Misbehaviour;
use super::{Action, CatchUpFrame, SessionId, SyncMachine};
use crate::replication::PeerReplica;

const PIECE_BYTES: usize = 16 << 10;
/// Maximum partly received blocks, which bounds the receiver's memory.
const MAX_PARTIAL_BLOCKS: usize = 8;

/// The sender's progress in resuming a session's large block.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Resume {
    #[default]
    Unasked,
    Awaiting,
    /// The receiver has this many bytes.
    From(usize),
    /// The block is sent, or goes in an ordinary frame.
    Done,
}

/// The first bytes of a block.
#[derive(Debug)]
struct PartialBlock {
    dot: Dot,
    bytes: Vec<u8>,
}

/// At most one partial block for each sender and database.
#[derive(Debug, Default)]
pub(super) struct PartialBlocks(BTreeMap<PeerReplica, PartialBlock>);

/// Copies a part of a block. A slice would keep the whole block in the peer's send queue, which counts only the piece.
fn copy_of(block: &Bytes, range: std::ops::Range<usize>) -> Bytes {
    Bytes::copy_from_slice(&block.slice(range))
}

impl SyncMachine {
    /// Returns whether the session's next block goes in pieces, and sends one if it is due.
    pub(in super::super) fn send_piece(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.get_mut(&id).filter(|it| it.fetches_rows) else {
            return false;
        };
        let cut = self.catch_up.cuts.block(session);
        let sender = &mut session.sender;
        let cut = cut.filter(|_| sender.resume != Resume::Done);
        let Some((dot, block)) = cut.and_then(|dot| Some((dot, sender.next_if(dot)?))) else {
            return false;
        };
        let range = match sender.resume {
            _ if sender.window.in_flight() > 0 => return true,
            Resume::Unasked => 0..0,
            Resume::From(offset) if offset < block.len() => {
                offset..block.len().min(offset + PIECE_BYTES)
            }
            Resume::From(_) => return false,
            Resume::Awaiting | Resume::Done => return true,
        };
        sender.resume = Resume::Awaiting;
        if range.end == block.len() {
            sender.resume = Resume::Done;
            sender.sent_in_pieces();
        }
        let piece = CatchUpFrame::Piece(dot, block.len(), range.start, copy_of(&block, range));
        (self.catch_up.actions).push(Action::Send(session.peer, session.database, piece));
        true
    }

    pub(super) fn piece_held(&mut self, id: SessionId, offset: Option<usize>) {
        if let Some(session) = self.sessions.get_mut(&id)
            && session.sender.resume == Resume::Awaiting
        {
            session.sender.resume = offset.map_or(Resume::Done, Resume::From);
            self.make_ready(id);
        }
    }

    /// Stores a piece, and delivers the block once it is complete. An empty piece asks for the offset at which to resume.
    pub(super) fn piece_received(
        &mut self,
        from: PeerReplica,
        dot: Dot,
        len: usize,
        offset: usize,
        piece: &Bytes,
    ) {
        let PeerReplica { peer, database } = from;
        self.frame_progressed(&peer);
        if piece.is_empty() {
            let held = CatchUpFrame::Held(self.keep_partial(from, dot));
            return (self.catch_up.actions).push(Action::Send(peer, database, held));
        }
        let all = &mut self.catch_up.partial_blocks.0;
        let Some(PartialBlock { bytes: held, .. }) = all.get_mut(&from).filter(|partial| {
            partial.dot == dot && partial.bytes.len() == offset && offset + piece.len() <= len
        }) else {
            return self.misbehaved(peer, Misbehaviour::Unasked);
        };
        held.extend_from_slice(piece);
        if held.len() < len {
            let held = CatchUpFrame::Held(Some(held.len()));
            return (self.catch_up.actions).push(Action::Send(peer, database, held));
        }
        let bytes = std::mem::take(held).into();
        all.remove(&from);
        let verify = self.catch_up.options.unwrap_or_default().verify;
        match verify(bytes) {
            Ok(block) => self.blocks(peer, database, vec![block]),
            Err(error) => self.misbehaved(peer, Misbehaviour::Garbage(error.to_string())),
        }
    }

    /// Reserves a slot for a block's pieces, evicting the partial block of an ended session if needed. Returns the number of bytes already
    /// received, or `None` if no slot is free.
    fn keep_partial(&mut self, from: PeerReplica, dot: Dot) -> Option<usize> {
        let all = &self.catch_up.partial_blocks.0;
        if all.len() >= MAX_PARTIAL_BLOCKS && !all.contains_key(&from) {
            let ended = *(all.keys())
                .find(|sender| self.session_id(&sender.peer, &sender.database).is_none())?;
            self.catch_up.partial_blocks.0.remove(&ended);
        }
        let partial = self.catch_up.partial_blocks.0.entry(from);
        let partial = partial.or_insert(PartialBlock {
            dot,
            bytes: Vec::new(),
        });
        if partial.dot != dot {
            *partial = PartialBlock {
                dot,
                bytes: Vec::new(),
            };
        }
        Some(partial.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piece_does_not_keep_its_block_in_memory() {
        let block = Bytes::from(vec![1, 2, 3, 4]);
        let piece = copy_of(&block, 1..3);
        assert!(block.is_unique());
        assert_eq!(piece, [2, 3][..]);
    }
}
