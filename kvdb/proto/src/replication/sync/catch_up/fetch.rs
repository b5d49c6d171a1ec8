//! One attempt to catch up from one sender: its link, its outstanding request, and the size of its responses.

use crdt::SnapshotHead;
use crdt::internal::mirror::{Goal, Response};

use super::pass::{Pass, Unexpected};
use crate::PeerId;
use crate::engine::mirror::Received;
use crate::limits::replication::{
    MAX_RESPONSE_BYTES, MIN_RESPONSE_BYTES, RESPONSE_TIME, SNAPSHOT_PATIENCE, SNAPSHOT_STALL,
};
use crate::replication::Moment;
use crate::wire::catch_up::CatchUpFrame;

/// How far a response's last entries may exceed its budget. A single request record can take 50 KiB.
const EXCESS_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    /// The attempt waits for a slot, because `MAX_FETCHES_PER_PEER` limits the databases fetched from one sender.
    Queued,
    Up,
    /// The session ended at this time. The sender keeps its view, so the pass can go on in the next one.
    Down(Moment),
}

#[derive(Debug)]
struct Outstanding {
    number: u64,
    sent_at: Moment,
    /// When the sender last showed progress.
    heard_at: Moment,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Fetch {
    /// Tags the results of this attempt's reads and writes.
    pub(super) id: u64,
    pub(super) peer: PeerId,
    pub(super) goal: Goal,
    pub(super) link: Link,
    /// Known once the sender has opened a view.
    pub(super) head: Option<SnapshotHead>,
    /// Set once the engine has processed the attempt's `MirrorStep::Start`.
    pub(super) pass: Option<Pass>,
    /// Bytes that have arrived, and that the engine has not written yet.
    pub(super) unstaged: usize,
    /// The peer's `Arrivals::bulk` at the last stall check. If it has grown since, the link is slow rather than stalled.
    pub(super) bulk: u64,
    outstanding: Option<Outstanding>,
    /// The requested response size, adapted so that a response takes about [`RESPONSE_TIME`] and delays other frames no longer than that.
    budget: usize,
}

impl Fetch {
    pub(super) fn new(id: u64, peer: PeerId, goal: Goal) -> Self {
        Self {
            id,
            peer,
            goal,
            link: Link::Queued,
            head: None,
            pass: None,
            unstaged: 0,
            bulk: 0,
            outstanding: None,
            budget: MIN_RESPONSE_BYTES,
        }
    }

    /// When to give up on the sender.
    pub(super) fn deadline(&self) -> Option<Moment> {
        match self.link {
            Link::Down(since) => Some(since + SNAPSHOT_PATIENCE),
            _ => Some(self.outstanding.as_ref()?.heard_at + SNAPSHOT_STALL),
        }
    }

    pub(super) fn heard(&mut self, now: Moment) {
        if let Some(outstanding) = &mut self.outstanding {
            outstanding.heard_at = now;
        }
    }

    pub(super) fn disconnect(&mut self, now: Moment) {
        self.link = Link::Down(now);
        if self.outstanding.take().is_some() {
            self.budget = (self.budget / 4).max(MIN_RESPONSE_BYTES);
        }
    }

    pub(super) fn awaits(&self, peer: &PeerId, number: u64) -> bool {
        self.peer == *peer && (self.outstanding.as_ref()).is_some_and(|it| it.number == number)
    }

    /// The head of the sender's view, once the pass is complete and the mirror equals that view.
    pub(super) fn completed(&self) -> Option<SnapshotHead> {
        let is_done = self.unstaged == 0 && self.pass.as_ref().is_some_and(Pass::is_done);
        self.head.filter(|_| is_done)
    }

    pub(super) fn next_request(&mut self, number: u64, now: Moment) -> Option<CatchUpFrame> {
        if self.link != Link::Up || self.outstanding.is_some() || self.unstaged > self.budget * 2 {
            return None;
        }
        let frame = match self.head {
            None => CatchUpFrame::Open(number),
            Some(head) => {
                let request = self.pass.as_mut()?.next_request(self.budget)?;
                CatchUpFrame::Ask(number, head.id, self.budget, request)
            }
        };
        self.outstanding = Some(Outstanding {
            number,
            sent_at: now,
            heard_at: now,
            bytes: 0,
        });
        Some(frame)
    }

    pub(super) fn opened(&mut self, head: SnapshotHead) -> Result<(), Unexpected> {
        self.outstanding = None;
        self.head.replace(head).map_or(Ok(()), |_| Err(Unexpected))
    }

    pub(super) fn receive(
        &mut self,
        response: Response,
        is_last: bool,
        now: Moment,
    ) -> Result<Vec<Received>, Unexpected> {
        let (outstanding, pass) =
            (self.outstanding.as_mut().zip(self.pass.as_mut())).ok_or(Unexpected)?;
        outstanding.bytes += response.size_hint();
        outstanding.heard_at = now;
        let bytes = outstanding.bytes;
        let took = now.saturating_sub(outstanding.sent_at);
        if bytes > 2 * self.budget + EXCESS_BYTES {
            return Err(Unexpected);
        }
        let received = pass.receive(response)?;
        self.unstaged += received.iter().map(Received::bytes).sum::<usize>();
        if is_last {
            self.outstanding = None;
            self.budget = match took {
                _ if took > 2 * RESPONSE_TIME => self.budget / 2,
                _ if took < RESPONSE_TIME / 8 => self.budget.max(4 * bytes),
                _ if took < RESPONSE_TIME => self.budget.max(2 * bytes),
                _ => self.budget,
            }
            .clamp(MIN_RESPONSE_BYTES, MAX_RESPONSE_BYTES);
        }
        Ok(received)
    }
}

/// The bytes received, and their recent rate.
#[derive(Debug, Default)]
pub(super) struct Meter {
    pub(super) bytes: u64,
    /// Two recent readings. The rate is measured since the older one.
    marks: Option<[MeterMark; 2]>,
}

/// A reading of a [`Meter`].
#[derive(Debug, Clone, Copy)]
struct MeterMark {
    at: Moment,
    bytes: u64,
}

impl Meter {
    const WINDOW: Moment = Moment::from_secs(5);

    pub(super) fn add(&mut self, bytes: usize, now: Moment) {
        let mark = MeterMark {
            at: now,
            bytes: self.bytes,
        };
        let [older, newer] = self.marks.get_or_insert([mark; 2]);
        if now >= newer.at + Self::WINDOW {
            *older = std::mem::replace(newer, mark);
        }
        self.bytes += bytes as u64;
    }

    pub(super) fn bytes_per_second(&self, now: Moment) -> u64 {
        self.marks.map_or(0, |[older, _]| {
            let millis =
                u64::try_from(now.saturating_sub(older.at).as_millis()).unwrap_or(u64::MAX);
            (self.bytes - older.bytes).saturating_mul(1_000) / millis.max(1_000)
        })
    }
}
