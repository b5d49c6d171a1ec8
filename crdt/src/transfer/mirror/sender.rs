//! The sender's side: responds to requests from one view, and keeps no state between them.

use bytes::Bytes;

use super::LEAF_ENTRIES;
use super::entry::{self, Entry, Position, Span, short_id};
use crate::data::{Dot, Key, Sibling, VersionVector};
use crate::interface::{Projection, ReplicaState, View};
use crate::transfer::snapshot::SnapshotReadError;

/// The budget of a response is split into at least this many frames, so that little is lost with
/// one frame.
const MIN_FRAMES: usize = 4;
const MAX_FRAMES: usize = 16;
/// The overhead of a listed span or of a piece of a value.
const ITEM_BYTES: usize = 8;

/// The number of a span's entries, and the sum of their hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub span: Span,
    pub count: u64,
    pub sum: u128,
}

/// Asks for the entries of a span.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    pub span: Span,
    /// The hashes of the receiver's entries in the span, if there are at most [`LEAF_ENTRIES`]. The
    /// sender omits matching entries.
    pub mirrored: Vec<u128>,
    /// The short ids of the values to omit; `None` to omit all.
    pub omitted: Option<Vec<u32>>,
}

/// Asks for a value from an offset on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    pub key: Key,
    pub dot: Dot,
    pub offset: u32,
    pub len: u32,
}

/// The sender works through the items in order, until it has used the request's budget.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Compare(Vec<Summary>),
    List(Vec<Listing>),
    Values(Vec<Wanted>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Equal,
    Differs,
    /// The span differs, and the sender has so few entries in it that listing them is cheaper than
    /// splitting the span.
    Sparse,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listed {
    /// If the listing is cut short, the position at which the rest of the span begins.
    pub rest: Option<Position>,
    /// One bit for each of [`Listing::mirrored`], set if the sender has that entry before `rest`.
    pub equal: u8,
    /// The sender's entries that match none of the receiver's hashes.
    pub entries: Vec<Entry>,
}

/// One frame of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    Verdicts(Vec<Verdict>),
    Listed(Vec<Listed>),
    /// Pieces of the requested values, in order. Each piece continues the first value that is still
    /// incomplete.
    Pieces(Vec<Bytes>),
}

impl Response {
    pub fn size_hint(&self) -> usize {
        let listed = |listed: &Listed| {
            let entries: usize = listed.entries.iter().map(Entry::size_hint).sum();
            ITEM_BYTES + listed.rest.as_ref().map_or(0, Bytes::len) + entries
        };
        match self {
            Self::Verdicts(all) => all.len(),
            Self::Listed(all) => all.iter().map(listed).sum(),
            Self::Pieces(all) => all.iter().map(|it| ITEM_BYTES + it.len()).sum(),
        }
    }
}

/// Fills frames up to a budget.
struct Frames<T> {
    full: Vec<Vec<T>>,
    current: Vec<T>,
    bytes: usize,
    max_bytes: usize,
    max_count: usize,
}

impl<T> Frames<T> {
    fn new(budget: usize, max_frame_bytes: usize) -> Self {
        let max_bytes = (budget / MIN_FRAMES).min(max_frame_bytes).max(1);
        Self {
            full: Vec::new(),
            current: Vec::new(),
            bytes: 0,
            max_bytes,
            max_count: (budget / max_bytes).clamp(1, MAX_FRAMES),
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= self.max_bytes
    }

    /// Adds an item whose content is already counted. Returns whether the budget allows more.
    fn push(&mut self, item: T) -> bool {
        self.current.push(item);
        self.bytes += ITEM_BYTES;
        if self.is_full() {
            self.full.push(std::mem::take(&mut self.current));
            self.bytes = 0;
        }
        self.full.len() < self.max_count
    }

    fn finish(mut self, response: fn(Vec<T>) -> Response) -> Vec<Response> {
        if !self.current.is_empty() || self.full.is_empty() {
            self.full.push(self.current);
        }
        self.full.into_iter().map(response).collect()
    }
}

struct Sender<'a, V> {
    view: &'a V,
    state: &'a ReplicaState,
    merged: VersionVector,
}

type Sent<T, V> = Result<T, SnapshotReadError<<V as View>::Error>>;

/// The frames of the response, of about `budget` bytes in all. The state must match the view.
pub fn respond<V: View>(
    view: &V,
    state: &ReplicaState,
    request: &Request,
    budget: usize,
    max_frame_bytes: usize,
) -> Sent<Vec<Response>, V> {
    let sender = Sender {
        view,
        state,
        merged: state.merged(),
    };
    match request {
        Request::Compare(all) => {
            let verdicts = all.iter().map(|it| sender.compare(it));
            Ok(vec![Response::Verdicts(
                verdicts.collect::<Result<_, _>>()?,
            )])
        }
        Request::List(all) => sender.list(all, Frames::new(budget, max_frame_bytes)),
        Request::Values(all) => sender.values(all, Frames::new(budget, max_frame_bytes)),
    }
}

impl<V: View> Sender<'_, V> {
    fn entries<'s>(
        &'s self,
        span: &'s Span,
        projection: Projection,
    ) -> impl Iterator<Item = Result<(Position, Entry), V::Error>> {
        let stored = entry::of_store(self.view, &self.merged, span, projection);
        entry::of_state(self.state, span).map(Ok).chain(stored)
    }

    /// Compares a span with the receiver's summary. Stops once the span has more entries than the
    /// receiver's, which bounds the work.
    fn compare(&self, theirs: &Summary) -> Result<Verdict, V::Error> {
        let mut count = 0;
        let mut sum = 0_u128;
        for found in self.entries(&theirs.span, Projection::Keys) {
            count += 1;
            sum = sum.wrapping_add(found?.1.hash());
            if count > theirs.count.max(LEAF_ENTRIES) {
                return Ok(Verdict::Differs);
            }
        }
        Ok(if (count, sum) == (theirs.count, theirs.sum) {
            Verdict::Equal
        } else if count <= LEAF_ENTRIES {
            Verdict::Sparse
        } else {
            Verdict::Differs
        })
    }

    /// Lists the entries of each span. A value larger than a frame is omitted, and the receiver
    /// fetches it in pieces.
    fn list(&self, all: &[Listing], mut frames: Frames<Listed>) -> Sent<Vec<Response>, V> {
        for Listing {
            span,
            mirrored,
            omitted,
        } in all
        {
            let mut listed = Listed::default();
            for found in self.entries(span, Projection::Rows) {
                let (position, mut entry) = found?;
                if frames.is_full() {
                    listed.rest = Some(position.clone());
                    if !frames.push(std::mem::take(&mut listed)) {
                        return Ok(frames.finish(Response::Listed));
                    }
                }
                let hash = mirrored.first().map(|_| entry.hash());
                if let Some((bit, _)) = (0..u8::BITS)
                    .zip(mirrored)
                    .find(|(_, theirs)| Some(**theirs) == hash)
                {
                    listed.equal |= 1 << bit;
                    continue;
                }
                if let Entry::Sibling(key, sibling, _) = &mut entry {
                    let is_wanted =
                        |ids: &Vec<u32>| ids.is_empty() || !ids.contains(&short_id(&position));
                    let is_sent = sibling.len as usize <= frames.max_bytes
                        && omitted.as_ref().is_some_and(is_wanted);
                    sibling.value = is_sent.then(|| self.value(key, sibling)).transpose()?;
                }
                frames.bytes += entry.size_hint();
                listed.entries.push(entry);
            }
            if !frames.push(listed) {
                break;
            }
        }
        Ok(frames.finish(Response::Listed))
    }

    fn value(&self, key: &Key, sibling: &Sibling) -> Sent<Bytes, V> {
        match &sibling.value {
            Some(value) => Ok(value.clone()),
            None => (self.view.value(key, &sibling.dot)?).ok_or_else(|| missing(key, sibling.dot)),
        }
    }

    fn values(&self, all: &[Wanted], mut frames: Frames<Bytes>) -> Sent<Vec<Response>, V> {
        for wanted in all {
            let row = self.view.row(&wanted.key)?;
            let sibling = row.siblings().iter().find(|it| it.dot == wanted.dot);
            let sibling = sibling.filter(|it| wanted.offset < it.len);
            let sibling = sibling.ok_or_else(|| missing(&wanted.key, wanted.dot))?;
            let value = self.value(&wanted.key, sibling)?;
            let mut rest = value.slice(value.len().min(wanted.offset as usize)..);
            while !rest.is_empty() {
                let piece = rest.split_to(rest.len().min(frames.max_bytes - frames.bytes));
                frames.bytes += piece.len();
                // A slice would keep the whole value in memory, although the budget counts only the piece.
                if !frames.push(Bytes::copy_from_slice(&piece)) {
                    return Ok(frames.finish(Response::Pieces));
                }
            }
        }
        Ok(frames.finish(Response::Pieces))
    }
}

fn missing<E: std::error::Error>(key: &Key, dot: Dot) -> SnapshotReadError<E> {
    let key = key.clone();
    SnapshotReadError::MissingValue { key, dot }
}
