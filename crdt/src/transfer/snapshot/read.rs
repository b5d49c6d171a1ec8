//! Reading a snapshot, chunk by chunk, from one view.

use bytes::Bytes;
use thiserror::Error;

use super::codec::Builder;
use super::{Cursor, SnapshotHead, SnapshotId};
use crate::data::dot::Dot;
use crate::data::key::{Key, KeyRange};
use crate::data::row::{Row, Sibling};
use crate::interface::store::{Order, Projection, ReplicaState, View};

/// An upper bound on the size of an encoded sibling, without its key and value.
const SIBLING_OVERHEAD: usize = 80;

/// A chunk and the cursor after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// The chunk.
    pub bytes: Bytes,
    /// Where the next chunk begins; `None` after the last.
    pub next: Option<Cursor>,
}

/// Why a snapshot cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SnapshotReadError<E: std::error::Error> {
    /// The store cannot read.
    #[error(transparent)]
    Store(#[from] E),
    /// A sibling's value is missing from the store.
    #[error("the value of {dot} at {key} is missing")]
    MissingValue {
        /// The key.
        key: Key,
        /// The sibling.
        dot: Dot,
    },
}

/// The header of a snapshot of this state.
#[must_use]
pub fn snapshot_head(id: SnapshotId, state: &ReplicaState) -> SnapshotHead {
    SnapshotHead {
        id,
        clock: state.meta.clock,
        digest: state.meta.digest,
        keys: state.meta.keys,
        replicas: state.vv.len() as u64,
        heads: state.heads.len() as u64,
    }
}

/// Reads the chunk at a cursor: about `max_bytes`, or more for a single larger item. The state must match the view.
///
/// # Errors
/// When the store cannot read, or lacks a value.
pub fn read_piece<V: View>(
    view: &V,
    state: &ReplicaState,
    at: &Cursor,
    max_bytes: usize,
) -> Result<Piece, SnapshotReadError<V::Error>> {
    let mut at = at.clone();
    loop {
        let mut chunk = Builder::new(&at);
        let next = match at {
            Cursor::Replicas(after) => Some(replicas(state, after, max_bytes, &mut chunk)),
            Cursor::Heads(after) => Some(heads(state, after, max_bytes, &mut chunk)),
            Cursor::Requests(after) => Some(requests(view, state, after, max_bytes, &mut chunk)?),
            Cursor::Rows(after) => rows(view, after.as_ref(), None, max_bytes, &mut chunk)?,
            Cursor::Row(key, dot) => rows(view, Some(&key), Some(dot), max_bytes, &mut chunk)?,
        };
        match next {
            // An empty section gets no chunk, except the last, so a snapshot has at least one
            // chunk.
            Some(next) if chunk.bytes() == 0 => at = next,
            next => {
                return Ok(Piece {
                    bytes: chunk.finish(),
                    next,
                });
            }
        }
    }
}

fn replicas(
    state: &ReplicaState,
    after: Option<crate::data::dot::ReplicaId>,
    max: usize,
    chunk: &mut Builder,
) -> Cursor {
    let mut last = after;
    for (replica, entry) in state
        .vv
        .iter()
        .filter(|(replica, _)| after.is_none_or(|after| **replica > after))
    {
        if chunk.is_full(max, 64) {
            return Cursor::Replicas(last);
        }
        chunk.replica(entry);
        last = Some(*replica);
    }
    Cursor::Heads(None)
}

fn heads(state: &ReplicaState, after: Option<Dot>, max: usize, chunk: &mut Builder) -> Cursor {
    let mut last = after;
    for (dot, head) in state
        .heads
        .iter()
        .filter(|(dot, _)| after.is_none_or(|after| **dot > after))
    {
        if chunk.is_full(max, 72) {
            return Cursor::Heads(last);
        }
        chunk.head(dot, head);
        last = Some(*dot);
    }
    Cursor::Requests(None)
}

fn requests<V: View>(
    view: &V,
    state: &ReplicaState,
    after: Option<crate::data::block::RequestId>,
    max: usize,
    chunk: &mut Builder,
) -> Result<Cursor, V::Error> {
    let mut last = after;
    for found in view.requests(after) {
        let (request, record) = found?;
        if chunk.is_full(max, 64 + 5 * record.ops.len()) {
            return Ok(Cursor::Requests(last));
        }
        // Skip records whose blocks are not merged, which an abandoned join can leave behind.
        if state
            .vv
            .get(&record.dot.replica)
            .is_some_and(|entry| entry.seq >= record.dot.seq)
        {
            chunk.request(&request, &record);
        }
        last = Some(request);
    }
    Ok(Cursor::Rows(None))
}

/// Adds the rows after the key `after`. With `dot`, first adds that key's remaining siblings.
fn rows<V: View>(
    view: &V,
    after: Option<&Key>,
    dot: Option<Dot>,
    max: usize,
    chunk: &mut Builder,
) -> Result<Option<Cursor>, SnapshotReadError<V::Error>> {
    let mut last = after.cloned();
    if let (Some(key), Some(dot)) = (after, dot) {
        let found = view.row(key)?;
        let sent = found
            .dots()
            .position(|it| it == dot)
            .map_or(usize::MAX, |at| at + 1);
        if let Some(cut) = row(view, key, &found, sent, max, chunk)? {
            return Ok(Some(Cursor::Row(key.clone(), cut)));
        }
    }
    let mut range = KeyRange::stored();
    if let Some(after) = after {
        range.start_from(std::ops::Bound::Excluded(after.as_bytes()));
    }
    for found in view.scan(range, Order::Ascending, Projection::Rows) {
        let (key, found) = found?;
        let siblings = found.siblings();
        let fits = siblings
            .first()
            .is_none_or(|first| !chunk.is_full(max, item_bytes(&key, first)));
        if !fits {
            return Ok(Some(Cursor::Rows(last)));
        }
        if let Some(cut) = row(view, &key, &found, 0, max, chunk)? {
            return Ok(Some(Cursor::Row(key, cut)));
        }
        last = Some(key);
    }
    Ok(None)
}

fn item_bytes(key: &Key, sibling: &Sibling) -> usize {
    key.as_bytes().len() + usize::try_from(sibling.len).unwrap_or(usize::MAX) + SIBLING_OVERHEAD
}

/// Adds a row's siblings to the chunk, skipping the first `sent`. If the chunk fills up, returns
/// the dot of the last one added.
fn row<V: View>(
    view: &V,
    key: &Key,
    row: &Row,
    sent: usize,
    max: usize,
    chunk: &mut Builder,
) -> Result<Option<Dot>, SnapshotReadError<V::Error>> {
    let mut last = None;
    for sibling in row.siblings().iter().skip(sent) {
        let generation = row.generation(&sibling.dot);
        if let Some(cut) = last
            && chunk.is_full(max, item_bytes(key, sibling))
        {
            return Ok(Some(cut));
        }
        match &sibling.value {
            Some(value) => chunk.sibling(key, sibling, generation, value),
            None => {
                let dot = sibling.dot;
                let value = view.value(key, &dot)?;
                let value = value.ok_or_else(|| SnapshotReadError::MissingValue {
                    key: key.clone(),
                    dot,
                })?;
                chunk.sibling(key, sibling, generation, &value);
            }
        }
        last = Some(sibling.dot);
    }
    Ok(None)
}
