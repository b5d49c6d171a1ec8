//! A replica's state as an ordered set: writers, heads, request records and siblings.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;

use crate::data::codec::cbor::{Reader, Writer};
use crate::data::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::data::{
    Author, Check, Dot, Expiry, Head, Key, KeyRange, ReplicaId, RequestId, Row, Sibling, Stamp,
    VersionVector,
};
use crate::interface::{Order, Projection, ReplicaState, RequestRecord, View, VvEntry};
use crate::transfer::snapshot::{SnapshotError, codec};
use crate::util::sha256::Sha256;

/// An entry's place in the order. Its first byte is its section.
pub type Position = Bytes;

pub const MAX_POSITION_BYTES: usize = 1 + MAX_KEY_BYTES + 1 + 24;

const WRITERS: u8 = 1;
const HEADS: u8 = 2;
const REQUESTS: u8 = 3;
const ROWS: u8 = 4;
/// No entry sorts at or after this byte.
pub(super) const END: u8 = 5;

/// The positions from `start` to before `end`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub start: Position,
    pub end: Position,
}

impl Span {
    pub const ALL: Self = Self::of(&[], &[END]);
    pub(super) const BEFORE_ROWS: Self = Self::of(&[], &[ROWS]);
    pub(super) const ROWS: Self = Self::of(&[ROWS], &[END]);

    const fn of(start: &'static [u8], end: &'static [u8]) -> Self {
        Self {
            start: Bytes::from_static(start),
            end: Bytes::from_static(end),
        }
    }

    /// The siblings of one key.
    pub(super) fn of_key(key: &Key) -> Self {
        let bound = |last: u8| [&[ROWS], key.as_bytes(), &[last]].concat().into();
        Self {
            start: bound(0),
            end: bound(1),
        }
    }

    pub fn contains(&self, position: &[u8]) -> bool {
        *self.start <= *position && *position < *self.end
    }

    fn meets(&self, section: u8) -> bool {
        *self.start < [section + 1][..] && [section][..] < *self.end
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    Writer(ReplicaId, VvEntry),
    Head(Dot, Head),
    /// Ordered by stamp, so the records that one side has already discarded, or has yet to get, form a few ranges.
    Request(RequestId, RequestRecord),
    /// A sibling with its touch generation. The value may be omitted.
    Sibling(Key, Sibling, u64),
}

/// A key has no NUL, so siblings sort by key first.
pub(super) fn sibling_position(key: &Key, dot: &Dot) -> Position {
    let seq = dot.seq.to_be_bytes();
    [&[ROWS], key.as_bytes(), &[0], &dot.replica.0, &seq]
        .concat()
        .into()
}

fn request_position(stamp: Stamp, request: &RequestId) -> Position {
    [&[REQUESTS][..], &stamp.0.to_be_bytes(), &request.0]
        .concat()
        .into()
}

impl Entry {
    pub fn position(&self) -> Position {
        match self {
            Self::Writer(id, _) => [&[WRITERS][..], &id.0].concat().into(),
            Self::Head(dot, _) => [&[HEADS][..], &dot.replica.0, &dot.seq.to_be_bytes()]
                .concat()
                .into(),
            Self::Request(id, record) => request_position(record.stamp, id),
            Self::Sibling(key, sibling, _) => sibling_position(key, &sibling.dot),
        }
    }

    /// A hash that is equal for equal entries. A sibling's checksum already covers its value, so
    /// the value is not read.
    pub(super) fn hash(&self) -> u128 {
        if let Self::Sibling(_, Sibling { check, .. }, generation) = self {
            let touches = u128::from(*generation).wrapping_mul(check.0 | 1);
            return check.0.wrapping_add(touches);
        }
        let mut out = Writer::with_capacity(128);
        self.write(&mut out);
        let hash = Sha256::digest(out.as_slice());
        u128::from_be_bytes(hash.first_chunk().copied().unwrap_or_default())
    }

    /// The approximate size of the output of [`Self::write`].
    pub fn size_hint(&self) -> usize {
        match self {
            Self::Writer(..) | Self::Head(..) => 72,
            Self::Request(_, record) => 52 + 3 * record.ops.len(),
            Self::Sibling(key, sibling, _) => {
                60 + key.as_bytes().len() + sibling.value.as_ref().map_or(0, Bytes::len)
            }
        }
    }

    pub fn write(&self, out: &mut Writer) {
        match self {
            Self::Writer(id, VvEntry { seq, author }) => {
                out.uint(WRITERS.into()).bytes(&id.0).uint(*seq);
                out.bytes(&author.public_key).uint(author.nonce);
            }
            Self::Head(dot, head) => codec::write_head(out.uint(HEADS.into()), dot, head),
            Self::Request(id, record) => {
                codec::write_request(out.uint(REQUESTS.into()), id, record);
            }
            Self::Sibling(key, sibling, generation) => {
                out.uint(ROWS.into()).text(key.as_str());
                out.bytes(&sibling.dot.replica.0).uint(sibling.dot.seq);
                out.uint(sibling.stamp.0).uint(*generation);
                out.uint(sibling.expiry.map_or(0, Expiry::unix_ms));
                out.bytes(&sibling.check.0.to_be_bytes());
                out.uint(sibling.len.into());
                match &sibling.value {
                    Some(value) => out.bytes(value),
                    None => out.null(),
                };
            }
        }
    }

    /// Decodes an entry. The caller must verify a writer's id and a sibling's checksum.
    pub fn read(input: &mut Reader) -> Result<Self, SnapshotError> {
        let invalid = |what| SnapshotError::Value { what };
        Ok(match u8::try_from(input.uint("a section")?) {
            Ok(WRITERS) => {
                let Dot { replica, seq } = codec::dot(input)?;
                let author = Author {
                    public_key: input.bytes_of("a public key")?,
                    nonce: input.uint("a nonce")?,
                };
                Self::Writer(replica, VvEntry { seq, author })
            }
            Ok(HEADS) => codec::head(input).map(|(dot, head)| Self::Head(dot, head))?,
            Ok(REQUESTS) => codec::request(input).map(|(id, it)| Self::Request(id, it))?,
            Ok(ROWS) => {
                let key = codec::key(input)?;
                let dot = codec::dot(input)?;
                let stamp = input.uint("a stamp")?;
                let generation = input.uint("a generation")?;
                let sibling = Sibling {
                    dot,
                    stamp: Stamp(stamp),
                    expiry: codec::expiry(input)?,
                    check: Check(u128::from_be_bytes(input.bytes_of("a check")?)),
                    len: u32::try_from(input.uint("a length")?).unwrap_or(u32::MAX),
                    value: input.bytes_or_null("a value", MAX_VALUE_BYTES)?,
                };
                let len = sibling.len as usize;
                if len > MAX_VALUE_BYTES || sibling.value.as_ref().is_some_and(|it| it.len() != len)
                {
                    return Err(invalid("the length of a value"));
                }
                Self::Sibling(key, sibling, generation)
            }
            _ => return Err(invalid("a section")),
        })
    }
}

/// A short hash that identifies a value in a listing request. A collision is harmless: the sender
/// omits the value, and the receiver then requests it by key and dot.
pub(super) fn short_id(position: &[u8]) -> u32 {
    let hash = Sha256::digest(position);
    u32::from_be_bytes(hash.first_chunk().copied().unwrap_or_default())
}

pub(super) fn siblings(key: &Key, row: &Row) -> Vec<(Position, Entry)> {
    let entry = |sibling: &Sibling| {
        Entry::Sibling(key.clone(), sibling.clone(), row.generation(&sibling.dot))
    };
    let all = row.siblings().iter().map(entry);
    let mut all: Vec<_> = all.map(|entry| (entry.position(), entry)).collect();
    all.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    all
}

/// The writers and heads of a state.
pub(super) fn of_state<'a>(
    state: &'a ReplicaState,
    span: &'a Span,
) -> impl Iterator<Item = (Position, Entry)> + 'a {
    let first = ReplicaId(start_in(span, WRITERS));
    let writers = span.meets(WRITERS).then(|| state.vv.range(first..));
    let writers = writers.into_iter().flatten();
    let first = ReplicaId(start_in(span, HEADS));
    let heads = span.meets(HEADS).then(|| state.heads.iter());
    let heads = (heads.into_iter().flatten()).skip_while(move |(dot, _)| dot.replica < first);
    (writers.map(|(id, entry)| Entry::Writer(*id, *entry)))
        .chain(heads.map(|(dot, head)| Entry::Head(*dot, *head)))
        .map(|entry| (entry.position(), entry))
        .skip_while(|(position, _)| *position < span.start)
        .take_while(|(position, _)| *position < span.end)
}

/// The request records and siblings in a store.
pub(super) fn of_store<'a, V: View>(
    view: &'a V,
    merged: &'a VersionVector,
    span: &Span,
    projection: Projection,
) -> impl Iterator<Item = Result<(Position, Entry), V::Error>> + use<'a, V> {
    let requests = span.meets(REQUESTS).then(|| requests(view, merged, span));
    let span = span.clone();
    let rows = span.meets(ROWS).then(|| {
        let mut range = KeyRange::stored();
        let key = |position: &Position| {
            let rest = position.strip_prefix(&[ROWS])?;
            rest.split(|it| *it == 0).next().map(<[u8]>::to_vec)
        };
        if let Some(start) = key(&span.start) {
            range.start_from(Bound::Included(&start));
        }
        if let Some(end) = key(&span.end) {
            range.end_before(&[&end[..], &[0]].concat());
        }
        view.scan(range, Order::Ascending, projection)
    });
    let rows = rows.into_iter().flatten().flat_map(move |found| {
        let (all, error) = match found {
            Ok((key, row)) => (siblings(&key, &row), None),
            Err(error) => (Vec::new(), Some(Err(error))),
        };
        all.into_iter().map(Ok).chain(error)
    });
    let is_within = move |found: &Result<(Position, Entry), _>| {
        found
            .as_ref()
            .map_or(true, |(position, _)| span.contains(position))
    };
    requests.into_iter().flatten().chain(rows.filter(is_within))
}

/// The request records in a span. Skips records whose blocks are not merged, which an abandoned
/// join can leave behind.
fn requests<'a, V: View>(
    view: &'a V,
    merged: &'a VersionVector,
    span: &Span,
) -> impl Iterator<Item = Result<(Position, Entry), V::Error>> + use<'a, V> {
    let first = Stamp(u64::from_be_bytes(start_in(span, REQUESTS)));
    let mut ages = view.requests_since(first).peekable();
    let span = span.clone();
    let mut group = VecDeque::new();
    let mut next = move || loop {
        if group.is_empty() {
            // The store returns requests with equal stamps in no defined order, so sort each such
            // group.
            let Some((stamp, id)) = ages.next().transpose()? else {
                return Ok(None);
            };
            group.push_back((stamp, id));
            while let Some(age) =
                ages.next_if(|age| age.as_ref().is_ok_and(|(next, _)| *next == stamp))
            {
                group.push_back(age?);
            }
            group.make_contiguous().sort_unstable();
        }
        let Some((stamp, id)) = group.pop_front() else {
            return Ok(None);
        };
        let position = request_position(stamp, &id);
        if position >= span.end {
            return Ok(None);
        }
        if position >= span.start
            && let Some(record) = view.request(&id)?
            && record.stamp == stamp
            && merged.covers(&record.dot)
        {
            return Ok(Some((position, Entry::Request(id, record))));
        }
    };
    std::iter::from_fn(move || next().transpose()).fuse()
}

/// The first `N` bytes of the span's start within a section, padded with zeros. All zeros if the
/// span starts in another section.
fn start_in<const N: usize>(span: &Span, section: u8) -> [u8; N] {
    let rest = span.start.strip_prefix(&[section]).unwrap_or_default();
    std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0))
}
