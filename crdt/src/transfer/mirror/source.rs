//! Feeds a complete mirror to a join.

use std::collections::{BTreeSet, VecDeque};

use super::entry::{Entry, Span, sibling_position};
use super::header::Goal;
use super::slots::{Mirror, MirrorError, Read, Record};
use crate::data::limits::MAX_JOIN_BYTES;
use crate::data::{Key, Row, Sibling};
use crate::interface::{Meta, View};
use crate::transfer::snapshot::codec::Items;
use crate::transfer::snapshot::{RowTotals, SnapshotHead};

/// The memory that a changed row takes in a commit, besides its key and values.
const ROW_BYTES: u64 = 256;

/// A sibling whose value, if large, is not loaded yet.
#[derive(Debug)]
struct UnfilledSibling {
    key: Key,
    sibling: Sibling,
    generation: u64,
}

/// Reads a mirror in the order of a snapshot.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) goal: Goal,
    /// The unread writers, heads and request records.
    front: Option<Span>,
    /// The unread rows.
    rows: Option<Span>,
    siblings: VecDeque<UnfilledSibling>,
}

impl Source {
    pub(crate) fn new(goal: Goal, with_rows: bool) -> Self {
        Self {
            goal,
            front: Some(Span::BEFORE_ROWS),
            rows: with_rows.then_some(Span::ROWS),
            siblings: VecDeque::new(),
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.front.is_none() && self.rows.is_none() && self.siblings.is_empty()
    }

    /// Up to `limit` items of one section.
    pub(crate) fn next<V: View>(&mut self, mirror: &Mirror<'_, V>, limit: usize) -> Read<Items, V> {
        if let Some(span) = self.front.take() {
            return self.next_of_front(mirror, span, limit);
        }
        if self.siblings.is_empty()
            && let Some(span) = self.rows.take()
        {
            for found in mirror.rows_in(&span) {
                let (key, row) = found?;
                if self.siblings.len() >= limit {
                    let start = Span::of_key(&key).start;
                    self.rows = Some(Span { start, ..span });
                    break;
                }
                let entry = |sibling: &Sibling| UnfilledSibling {
                    key: key.clone(),
                    sibling: sibling.clone(),
                    generation: row.generation(&sibling.dot),
                };
                self.siblings.extend(row.siblings().iter().map(entry));
            }
        }
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_JOIN_BYTES
            && let Some(UnfilledSibling {
                key,
                mut sibling,
                generation,
            }) = self.siblings.pop_front()
        {
            mirror.fill(&key, &mut sibling)?;
            bytes += sibling.value.as_ref().map_or(0, bytes::Bytes::len);
            let generations = [(sibling.dot, generation)];
            rows.push((key, Row::new(vec![sibling]).with_generations(generations)));
        }
        Ok(Items::Rows(rows))
    }

    /// The next writers, heads or request records. Reads only staged entries, since the local copy
    /// already has its own request records.
    fn next_of_front<V: View>(
        &mut self,
        mirror: &Mirror<'_, V>,
        span: Span,
        limit: usize,
    ) -> Read<Items, V> {
        let mut writers = Vec::new();
        let mut heads = Vec::new();
        let mut requests = Vec::new();
        let mut section = None;
        for (count, found) in mirror.records(&span).enumerate() {
            let (position, record) = found?;
            let first = position.first().copied();
            if count >= limit || *section.get_or_insert(first) != first {
                let start = position;
                let end = span.end;
                self.front = Some(Span { start, end });
                break;
            }
            match record {
                Record::Present(Entry::Writer(id, entry), _) => writers.push((id, entry)),
                Record::Present(Entry::Head(dot, head), _) => heads.push((dot, head)),
                Record::Present(Entry::Request(id, record), _) => requests.push((id, record)),
                Record::Present(Entry::Sibling(..), _) | Record::Hidden => {}
            }
        }
        requests.sort_by_key(|(id, _)| *id);
        requests.dedup_by_key(|(id, _)| *id);
        Ok(match () {
            () if !writers.is_empty() => Items::Replicas(writers),
            () if !heads.is_empty() => Items::Heads(heads),
            () => Items::Requests(requests),
        })
    }
}

fn key_at(position: &[u8]) -> Option<Key> {
    Key::from_stored(position.get(1..)?.split(|it| *it == 0).next()?).ok()
}

impl<V: View> Mirror<'_, V> {
    /// Whether a join removes at least as many bytes of keys and values as it adds.
    pub fn frees_space(&self) -> Read<bool, V> {
        let size =
            |position: &[u8], sibling: &Sibling| position.len() as u64 + u64::from(sibling.len);
        let theirs = self.blocks()?;
        let mut growth = 0;
        for found in self.records(&Span::ROWS) {
            if let (position, Record::Present(Entry::Sibling(key, sibling, _), _)) = found?
                && self.needs_value(&key, &sibling)
            {
                growth += size(&position, &sibling);
            }
        }
        let mut records = self.records(&Span::ROWS);
        while growth > 0
            && let Some(found) = records.next()
        {
            if let (position, Record::Hidden) = found? {
                let key = key_at(&position).ok_or(MirrorError::Corrupt)?;
                let row = self.view.row(&key)?;
                // The join keeps a value that the sender has never seen.
                let mut seen = row.siblings().iter().filter(|it| theirs.covers(&it.dot));
                let removed = seen.find(|it| sibling_position(&key, &it.dot) == position);
                growth = growth.saturating_sub(removed.map_or(0, |it| size(&position, it)));
            }
        }
        Ok(growth == 0)
    }

    /// The keys with staged records, unless changing their rows would take more than `max_bytes`.
    pub(crate) fn staged_keys(&self, max_bytes: u64) -> Read<Option<BTreeSet<Key>>, V> {
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        for found in self.records(&Span::ROWS) {
            let (position, record) = found?;
            bytes += ROW_BYTES + position.len() as u64;
            if let Record::Present(Entry::Sibling(key, sibling, _), _) = record
                && self.needs_value(&key, &sibling)
            {
                bytes += u64::from(sibling.len);
            }
            if bytes > max_bytes {
                return Ok(None);
            }
            keys.insert(key_at(&position).ok_or(MirrorError::Corrupt)?);
        }
        Ok(Some(keys))
    }

    /// Whether one commit can apply the mirror to the live rows. That relies on the stored digest
    /// and key count. If those, adjusted for the differences, do not match the sender's, the join
    /// builds new rows instead and recounts them.
    pub(crate) fn fits_in_place(
        &self,
        head: &SnapshotHead,
        meta: &Meta,
        max_bytes: u64,
    ) -> Read<bool, V> {
        if matches!(self.goal, Goal::RebaseInPlace(_)) {
            return Ok(true);
        }
        // Only a replacement by new rows takes the values that it brings back out of the trash.
        if matches!(self.goal, Goal::Repair(_) | Goal::Rollback) || meta.keys == 0 {
            return Ok(false);
        }
        let Some(changed) = self.staged_keys(max_bytes)? else {
            return Ok(false);
        };
        let mut totals = RowTotals {
            digest: meta.digest,
            keys: meta.keys,
        };
        for key in changed {
            let own = self.view.row(&key)?;
            let mirrored = self.row(&key)?;
            totals.replace(&key, &own, &mirrored);
        }
        Ok(totals.digest == head.digest && totals.keys == head.keys)
    }
}
