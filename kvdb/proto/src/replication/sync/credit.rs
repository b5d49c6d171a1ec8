//! Credit-based flow control for a session's blocks. Counters are bytes since the session began.

use std::collections::VecDeque;

use crdt::Dot;

use crate::limits::replication::SYNC_CREDIT_BYTES;
use crate::replication::Moment;

/// A block that the peer has not fully acknowledged.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentBlock {
    pub(super) dot: Dot,
    pub(super) unacked_bytes: u64,
}

/// Blocks sent and not yet acknowledged.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    blocks: VecDeque<SentBlock>,
    sent: u64,
    acked: u64,
    credit: u64,
}

impl SendWindow {
    pub(super) fn new(credit: u64) -> Self {
        Self {
            credit,
            ..Self::default()
        }
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.sent - self.acked
    }

    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.blocks.iter().map(|it| it.dot)
    }

    /// The first unacknowledged block.
    pub(super) fn oldest(&self) -> Option<SentBlock> {
        self.blocks.front().copied()
    }

    /// The unused credit, once it is at least half; refilling earlier would cause many small log reads.
    pub(super) fn refill(&self) -> Option<u64> {
        (self.in_flight() <= self.credit / 2).then(|| self.credit - self.in_flight())
    }

    /// Adds a block if the credit allows it.
    pub(super) fn try_send(&mut self, dot: Dot, len: u64) -> bool {
        let allowed = fits(self.in_flight(), len, self.credit);
        if allowed {
            self.blocks.push_back(SentBlock {
                dot,
                unacked_bytes: len,
            });
            self.sent += len;
        }
        allowed
    }

    /// Adds blocks of `len` bytes in all as if they were one, if the credit allows it.
    pub(super) fn try_send_together(
        &mut self,
        mut dots: impl Iterator<Item = Dot>,
        len: u64,
    ) -> bool {
        let allowed = dots.next().is_some_and(|first| self.try_send(first, len));
        if allowed {
            self.blocks.extend(dots.map(|dot| SentBlock {
                dot,
                unacked_bytes: 0,
            }));
        }
        allowed
    }

    /// Applies a cumulative acknowledgement; `false` if it decreases or exceeds the bytes sent.
    pub(super) fn acknowledge(&mut self, total: u64) -> bool {
        if !(self.acked..=self.sent).contains(&total) {
            return false;
        }
        let mut bytes = total - self.acked;
        self.acked = total;
        while let Some(oldest) = self.blocks.front_mut() {
            if bytes < oldest.unacked_bytes {
                oldest.unacked_bytes -= bytes;
                break;
            }
            bytes -= oldest.unacked_bytes;
            self.blocks.pop_front();
        }
        true
    }
}

/// Blocks received, and the credit returned for them.
#[derive(Debug, Default)]
pub(super) struct ReceiveWindow {
    pub(super) received: u64,
    /// Bytes that the engine has processed.
    pub(super) consumed: u64,
    /// The value of `consumed` last sent to the peer.
    pub(super) acked: u64,
    /// Blocks that admission control dropped, to be counted with the next delivery.
    pub(super) deferred_blocks: usize,
    /// Backpressure: no credit is returned before this time.
    pub(super) withheld_until: Option<Moment>,
    pub(super) received_at: Option<Moment>,
    /// When the store first refused blocks, if it has merged none since.
    pub(super) refused_at: Option<Moment>,
}

impl ReceiveWindow {
    /// Counts the blocks of a frame; `false` if the peer exceeded its credit.
    pub(super) fn receive(&mut self, len: u64) -> bool {
        let allowed = fits(self.received - self.acked, len, SYNC_CREDIT_BYTES);
        self.received += len;
        allowed
    }

    /// While blocks are queued, credit is returned in quarters to avoid one frame per small block.
    pub(super) fn is_ack_due(&self) -> bool {
        self.withheld_until.is_none() && (self.consumed == self.received || self.owes_quarter())
    }

    pub(super) fn owes_quarter(&self) -> bool {
        self.consumed - self.acked >= SYNC_CREDIT_BYTES / 4
    }

    /// The total for an outgoing acknowledgement.
    pub(super) fn acknowledge(&mut self) -> u64 {
        if self.withheld_until.is_none() {
            self.acked = self.consumed;
        }
        self.acked
    }
}

/// A frame larger than the credit may be in flight on its own.
fn fits(in_flight: u64, len: u64, credit: u64) -> bool {
    in_flight == 0 || in_flight + len <= credit
}
