//! Computes digests of key ranges and compares them with a peer's.
//!
//! Digests use the checksums stored with the siblings, so no values are read. `verify` checks values against those
//! checksums.

use std::ops::Bound;

use crdt::{Digest, Key, KeyRange, Order, Prefix, Projection, View};

use crate::limits::replication::{MAX_DIFFERING_KEYS, MAX_RANGE_KEYS, MAX_RANGE_PARTS};
use crate::wire::{Part, Span};

/// A computation over a key range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeTask {
    /// Split the range into summarized parts; one per key if there are few keys.
    Divide(Span),
    /// Find the peer's parts that differ from the local rows.
    Check(Span, Vec<Part>),
}

/// A task's result, with the version vector hash at the time of the read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeRead {
    /// The version vector's hash, read from the same view as `found`.
    pub vv_hash: [u8; 32],
    /// The result of the task.
    pub found: RangeFound,
}

/// The result of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeFound {
    /// The result of [`RangeTask::Divide`]: the parts, and the last key that they cover if they stop before the range's end.
    Parts(Vec<Part>, Option<Key>),
    /// The result of [`RangeTask::Check`].
    Differing(Vec<Differing>),
}

/// A subrange that differs between the replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Differing {
    /// The key range.
    pub span: Span,
    /// The number of keys that the peer has in the range.
    pub theirs: u64,
    /// The number of local keys in the range.
    pub mine: u64,
    /// The first local keys in the range, at most [`MAX_DIFFERING_KEYS`].
    pub keys: Vec<Key>,
    /// The sum of the sibling checksums at the range's last key, if that key exists locally.
    pub last: Option<Digest>,
    /// The sum of the peer's sibling checksums in the range.
    pub digest: Digest,
}

/// Executes a task. Reads up to [`MAX_RANGE_KEYS`] rows to divide a range, and all of a range's rows to check it.
///
/// # Errors
/// The store cannot be read.
pub fn read_range<V: View>(view: &V, task: &RangeTask) -> Result<RangeRead, V::Error> {
    let vv_hash = view.state()?.merged().hash();
    let found = match task {
        RangeTask::Divide(span) => divide(view, span)?,
        RangeTask::Check(span, parts) => check(view, span, parts)?,
    };
    Ok(RangeRead { vv_hash, found })
}

fn scan<'a, V: View>(
    view: &'a V,
    span: &Span,
) -> impl Iterator<Item = Result<(Key, Digest), V::Error>> + 'a {
    let mut range = KeyRange::of(&Prefix::root());
    if let Some(after) = &span.after {
        range.start_from(Bound::Excluded(after.as_bytes()));
    }
    if let Some(through) = &span.through {
        let mut end = through.as_bytes().to_vec();
        end.push(0);
        range.end_before(&end);
    }
    view.scan(range, Order::Ascending, Projection::Keys)
        .map(|found| {
            let (key, row) = found?;
            let mut digest = Digest::default();
            row.siblings()
                .iter()
                .for_each(|sibling| digest.add(sibling.check));
            Ok((key, digest))
        })
}

fn divide<V: View>(view: &V, span: &Span) -> Result<RangeFound, V::Error> {
    let mut parts: Vec<Part> = Vec::with_capacity(MAX_RANGE_PARTS);
    // `size` is the number of keys per part. Whenever there would be too many parts, it doubles and the parts are joined in pairs.
    let mut size = 1;
    for (read, found) in (0..).zip(scan(view, span)) {
        let (key, digest) = found?;
        if read == MAX_RANGE_KEYS {
            let through = parts.last().map(|part| part.through.clone());
            return Ok(RangeFound::Parts(parts, through));
        }
        match parts.last_mut().filter(|last| last.keys < size) {
            Some(last) => extend(last, key, 1, digest),
            None => {
                if parts.len() == MAX_RANGE_PARTS {
                    size *= 2;
                    parts = pairs(parts);
                }
                parts.push(Part {
                    through: key,
                    keys: 1,
                    digest,
                });
            }
        }
    }
    Ok(RangeFound::Parts(parts, None))
}

fn pairs(parts: Vec<Part>) -> Vec<Part> {
    let mut joined: Vec<Part> = Vec::with_capacity(MAX_RANGE_PARTS);
    for (at, part) in parts.into_iter().enumerate() {
        match joined.last_mut().filter(|_| at % 2 == 1) {
            Some(last) => extend(last, part.through, part.keys, part.digest),
            None => joined.push(part),
        }
    }
    joined
}

fn extend(part: &mut Part, through: Key, keys: u64, digest: Digest) {
    part.through = through;
    part.keys += keys;
    part.digest.0 = part.digest.0.wrapping_add(digest.0);
}

fn check<V: View>(view: &V, span: &Span, parts: &[Part]) -> Result<RangeFound, V::Error> {
    let mut differing = Vec::new();
    let mut rows = scan(view, span).peekable();
    let mut after = span.after.clone();
    // The peer has no keys after its last part.
    let ends = parts
        .iter()
        .map(|part| (Some(&part.through), part.keys, part.digest))
        .chain([(None, 0, Digest::default())]);
    for (through, theirs, digest) in ends {
        let mut mine = 0;
        let mut sum = Digest::default();
        let mut keys = Vec::new();
        let mut last = None;
        while let Some(found) = rows.next_if(|found| {
            found.as_ref().map_or(true, |(key, _)| {
                through.is_none_or(|through| key <= through)
            })
        }) {
            let (key, digest) = found?;
            mine += 1;
            last = (Some(&key) == through).then_some(digest);
            sum.0 = sum.0.wrapping_add(digest.0);
            if keys.len() < MAX_DIFFERING_KEYS {
                keys.push(key);
            }
        }
        let through = through.or(span.through.as_ref()).cloned();
        if (mine, sum) != (theirs, digest) {
            let span = Span {
                after: after.clone(),
                through: through.clone(),
            };
            differing.push(Differing {
                span,
                theirs,
                mine,
                keys,
                last,
                digest,
            });
        }
        after = through;
    }
    Ok(RangeFound::Differing(differing))
}
