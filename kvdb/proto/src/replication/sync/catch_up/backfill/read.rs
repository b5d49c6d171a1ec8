//! Selects and reads the blocks of a backfill.

use std::ops::Range;

use bytes::Bytes;
use crdt::internal::Flaw;
use crdt::{Dot, KeyRange, LogEntry, Order, Projection, VersionVector, View};

use crate::limits::replication::{BACKFILL_FRAME_BYTES, BACKFILL_SLACK_BYTES, MAX_BACKFILL_BLOCKS};

/// A sender's position in a backfill.
#[derive(Debug, Clone)]
pub struct HistoryCursor {
    /// The receiver's floors when it asked. It has all later blocks.
    floors: VersionVector,
    progress: Progress,
}

#[derive(Debug, Clone)]
enum Progress {
    /// Nothing is selected yet. These are the blocks of each absent subscriber.
    Unplanned(Vec<VersionVector>),
    /// The revisions that remain to be sent, from the end.
    Remaining(Range<u64>),
}

/// The first log entry that a subscriber lacks.
struct Start {
    revision: u64,
    /// The bytes of the earlier blocks that the receiver lacks.
    earlier_bytes: u64,
}

impl HistoryCursor {
    pub(in super::super) fn new(floors: VersionVector, subscribers: Vec<VersionVector>) -> Self {
        let progress = Progress::Unplanned(subscribers);
        Self { floors, progress }
    }

    /// Executes an [`Action::ReadHistory`](super::super::Action::ReadHistory): the blocks of the next frame, newest first.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read<V: View>(&mut self, view: &V) -> Result<Vec<Bytes>, V::Error> {
        let discarded = view.state()?.floors;
        let mut remaining = match &self.progress {
            Progress::Unplanned(subscribers) => self.plan(view, &discarded, subscribers)?,
            Progress::Remaining(revisions) => revisions.clone(),
        };
        let mut blocks = Vec::new();
        while blocks.is_empty() && !remaining.is_empty() {
            let first = remaining.end.saturating_sub(MAX_BACKFILL_BLOCKS as u64);
            let window = first.max(remaining.start)..remaining.end;
            remaining.end = self.read_window(view, &discarded, window, &mut blocks)?;
        }
        self.progress = Progress::Remaining(remaining);
        Ok(blocks)
    }

    fn is_wanted(&self, dot: &Dot, discarded: &VersionVector) -> bool {
        self.floors.covers(dot) && !discarded.covers(dot)
    }

    /// The longest end of the log that serves a subscriber and is small enough.
    fn plan<V: View>(
        &self,
        view: &V,
        discarded: &VersionVector,
        subscribers: &[VersionVector],
    ) -> Result<Range<u64>, V::Error> {
        let mut unserved: Vec<_> = subscribers.iter().collect();
        unserved.retain(|has| has.dominates(discarded) && !has.dominates(&self.floors));
        if unserved.is_empty() {
            return Ok(0..0);
        }
        let mut starts = Vec::new();
        let mut bytes = 0;
        let mut end = 0;
        for entry in view.log(0) {
            let entry = entry?;
            if !self.is_wanted(&entry.dot, discarded) {
                continue;
            }
            if unserved.iter().any(|it| !it.covers(&entry.dot)) {
                unserved.retain(|it| it.covers(&entry.dot));
                starts.push(Start {
                    revision: entry.revision,
                    earlier_bytes: bytes,
                });
            }
            bytes += u64::from(entry.bytes);
            end = entry.revision + 1;
        }
        let longest = starts.first().map_or(0, |it| bytes - it.earlier_bytes);
        let allowed = allowance(view, longest)?;
        let fits = |start: &&Start| {
            bytes - start.earlier_bytes <= allowed || Flaw::HubGetsLongHistory.is_active()
        };
        Ok(starts.iter().find(fits).map_or(end, |it| it.revision)..end)
    }

    /// Fills a frame from the end of these revisions. Returns the lowest revision that is done.
    fn read_window<V: View>(
        &self,
        view: &V,
        discarded: &VersionVector,
        window: Range<u64>,
        blocks: &mut Vec<Bytes>,
    ) -> Result<u64, V::Error> {
        let is_later = |entry: &LogEntry| entry.revision >= window.end;
        let entries = view.log(window.start);
        let entries = entries.take_while(|it| !it.as_ref().is_ok_and(is_later));
        let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
        entries.retain(|it| self.is_wanted(&it.dot, discarded));
        let mut bytes = 0;
        for entry in entries.iter().rev() {
            bytes += entry.bytes as usize;
            if bytes > BACKFILL_FRAME_BYTES && !blocks.is_empty() {
                return Ok(entry.revision + 1);
            }
            blocks.extend(view.block(&entry.dot)?.map(|it| it.bytes));
        }
        Ok(window.start)
    }
}

/// The bytes of the current keys and values plus the slack. Stops counting once that reaches `needed`.
fn allowance<V: View>(view: &V, needed: u64) -> Result<u64, V::Error> {
    let mut allowed = BACKFILL_SLACK_BYTES;
    let mut rows = view.scan(KeyRange::stored(), Order::Ascending, Projection::Keys);
    while allowed < needed
        && let Some((key, row)) = rows.next().transpose()?
    {
        for sibling in row.siblings() {
            allowed += key.as_bytes().len() as u64 + u64::from(sibling.len);
        }
    }
    Ok(allowed)
}
