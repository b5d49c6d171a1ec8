//! Catch-up frames, kinds 24 to 33, and 44. A node sends them only if both `Hello` frames have the feature flag with value 8.
//!
//! Each is `[kind, database id, …]`, followed by its items as a CBOR sequence.
//!
//! | Kind | Fields | Items |
//! | --- | --- | --- |
//! | 24 offer | the writer and seq of a block that the sender withholds | |
//! | 25 decline | none | |
//! | 26 open | number | |
//! | 27 opened | number, snapshot head | |
//! | 28 ask | number, boot id, view, budget, type | 0: span, count, sum. 1: span, hashes, short ids or null. 2: key, writer, seq, offset, length |
//! | 29 data | number, last-frame flag, type | 0: verdict. 1: rest of the span or null, a bit for each equal hash, count, entries. 2: piece |
//! | 30 refused | number, 0 busy, 1 unable or 2 expired | |
//! | 31 piece | the writer, seq and length of a block, offset, bytes | |
//! | 32 held | the bytes of that block that the receiver has, plus 1; 0 if it has no room | |
//! | 33 release | a time in milliseconds | |
//! | 44 chosen | the writer and seq of a block that the receiver takes from the latest proposal; also needs the flag with value 512 | |
//!
//! A span is two positions. Each is the length of the prefix that it shares with the one before, and the remaining bytes.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::mirror::{
    Entry, LEAF_ENTRIES, Listed, Listing, MAX_COMPARED_ENTRIES, MAX_POSITION_BYTES, Request,
    Response, Span, Summary, Verdict, Wanted,
};
use crdt::limits::{MAX_BLOCK_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crdt::{DatabaseId, Dot, Key, ReplicaId, SnapshotHead, SnapshotId, WallTime};

use super::spread::{self, SpreadFrame};
use super::{Frame, WireError, packed};
use crate::codec::{self, Decoded, Field, Messages as _, OneOf, Standard, invalid, number};
use crate::limits::replication::{MAX_ASKED_BYTES, MAX_ASKED_ITEMS, MAX_SNAPSHOT_HEAD_BYTES};

const KINDS: std::ops::RangeInclusive<u64> = 24..=33;
const CHOSEN_KIND: u64 = 44;
/// Maximum items in a decoded response, which bounds its memory. A sender counts each item as at least 8 bytes of a 128 KiB frame.
const MAX_RESPONSE_ITEMS: usize = 1 << 15;

/// Maximum size of a catch-up frame. It covers a request's keys or positions, or a response frame with its last entry, plus overhead.
const MAX_BYTES: usize = 4 * MAX_ASKED_BYTES;

const REFUSAL: OneOf<Refusal> = OneOf(
    "a reason",
    &[Refusal::Busy, Refusal::Unable, Refusal::Expired],
);
const VERDICT: OneOf<Verdict> = OneOf(
    "a verdict",
    &[Verdict::Equal, Verdict::Differs, Verdict::Sparse],
);

/// Why a request was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The sender has too many views; ask again later.
    Busy,
    /// The sender cannot read.
    Unable,
    /// The view has ended; start a new pass.
    Expired,
}

/// A catch-up frame. A response repeats the number of its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CatchUpFrame {
    /// The sender withholds its blocks, starting with this one, and offers rows instead.
    Offer(Dot),
    /// The receiver declines the offer and wants the blocks.
    Decline,
    /// Asks for a view.
    Open(u64),
    /// Describes the view.
    Opened(u64, SnapshotHead),
    /// Requests data from a view: the request number, the view, the approximate response size in bytes, and the request.
    Ask(u64, SnapshotId, usize, Request),
    /// A frame of a response, and whether it is the last.
    Data(u64, Response, bool),
    /// The request with this number was refused.
    Refused(u64, Refusal),
    /// A part of a block: its dot and length, and the offset of these bytes.
    Piece(Dot, usize, usize, Bytes),
    /// The offset of the next piece; `None` asks for the whole block in an ordinary frame.
    Held(Option<usize>),
    /// An edge replica has no renewal to send for a value that expired by this time.
    Release(WallTime),
    /// Stands for a frame with this block, which is the next one of the latest proposal that the session has carried.
    Chosen(Dot),
    /// A frame by which a node in a large group chooses which blocks its peer sends it.
    Spread(SpreadFrame),
}

/// Any frame of a sync stream. [`Frame`] is a released type that cannot grow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnyFrame {
    /// A frame that every release reads.
    Sync(Frame),
    /// As `Sync`, but the blocks are delta-compressed on the wire.
    Packed(Frame),
    /// A catch-up frame for a database.
    CatchUp(DatabaseId, CatchUpFrame),
}

impl From<Frame> for AnyFrame {
    fn from(frame: Frame) -> Self {
        Self::Sync(frame)
    }
}

impl AnyFrame {
    /// As [`Frame::decode`].
    ///
    /// # Errors
    /// The body is not a valid frame of this protocol version.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut input, width, kind) = codec::open(body.clone())?;
        if (kind, width) == (packed::KIND, 1) {
            return packed::read(&mut input).map(Self::Packed);
        }
        let ranges = [KINDS, spread::KINDS];
        if kind != CHOSEN_KIND && !ranges.iter().any(|it| it.contains(&kind)) {
            return Frame::decode(body).map(Self::Sync);
        }
        if body.len() > MAX_BYTES {
            return Err(invalid("the length of a catch-up frame"));
        }
        let database = Standard.read(&mut input)?;
        let frame = CatchUpFrame::read(kind, &mut input)?;
        input.finish()?;
        if width != frame.shape().1 + 1 {
            return Err(invalid("the number of fields"));
        }
        Ok(Self::CatchUp(database, frame))
    }

    /// Appends the body.
    pub fn write(&self, out: &mut Writer) {
        match self {
            Self::Packed(Frame::Blocks { database, blocks }) => {
                packed::write(database, blocks, out);
            }
            Self::Sync(frame) | Self::Packed(frame) => frame.append(out),
            Self::CatchUp(database, frame) => {
                let (kind, width) = frame.shape();
                frame.write(out.array(2 + width).uint(kind).bytes(&database.0));
            }
        }
    }

    /// As [`Frame::encode`].
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::with_capacity(self.size_hint());
        self.write(&mut out);
        out.into_bytes()
    }

    /// As [`Frame::size_hint`].
    #[must_use]
    pub fn size_hint(&self) -> usize {
        match self {
            Self::Sync(frame) | Self::Packed(frame) => frame.size_hint(),
            Self::CatchUp(_, CatchUpFrame::Data(_, response, _)) => 160 + response.size_hint(),
            Self::CatchUp(_, CatchUpFrame::Ask(.., request)) => 160 + 64 * items(request),
            Self::CatchUp(_, CatchUpFrame::Piece(.., piece)) => 160 + piece.len(),
            Self::CatchUp(_, CatchUpFrame::Spread(frame)) => 160 + frame.size_hint(),
            Self::CatchUp(..) => 160,
        }
    }
}

pub(crate) fn items(request: &Request) -> usize {
    match request {
        Request::Compare(all) => all.len(),
        Request::List(all) => all.len(),
        Request::Values(all) => all.len(),
    }
}

impl CatchUpFrame {
    /// The kind, and the number of fields after the database id.
    fn shape(&self) -> (u64, usize) {
        match self {
            Self::Offer(_) => (24, 2),
            Self::Decline => (25, 0),
            Self::Open(_) => (26, 1),
            Self::Opened(..) => (27, 2),
            Self::Ask(..) => (28, 5),
            Self::Data(..) => (29, 3),
            Self::Refused(..) => (30, 2),
            Self::Piece(..) => (31, 5),
            Self::Held(_) => (32, 1),
            Self::Release(_) => (33, 1),
            Self::Chosen(_) => (CHOSEN_KIND, 2),
            Self::Spread(frame) => frame.shape(),
        }
    }

    fn write(&self, out: &mut Writer) {
        match self {
            Self::Offer(dot) | Self::Chosen(dot) => _ = out.bytes(&dot.replica.0).uint(dot.seq),
            Self::Decline => {}
            Self::Spread(frame) => frame.write(out),
            Self::Release(time) => _ = out.uint(time.0),
            Self::Open(number) => _ = out.uint(*number),
            Self::Opened(number, head) => _ = out.uint(*number).bytes(&head.encode()),
            Self::Ask(number, view, budget, request) => {
                out.uint(*number).uint(view.boot).uint(view.view);
                write_request(request, out.uint(*budget as u64));
            }
            Self::Data(number, response, is_last) => {
                write_response(response, out.uint(*number).uint((*is_last).into()));
            }
            Self::Refused(number, reason) => REFUSAL.write(reason, out.uint(*number)),
            Self::Piece(dot, len, offset, piece) => {
                out.bytes(&dot.replica.0).uint(dot.seq);
                out.uint(*len as u64).uint(*offset as u64).bytes(piece);
            }
            Self::Held(offset) => _ = out.uint(offset.map_or(0, |it| it as u64 + 1)),
        }
    }

    fn read(kind: u64, input: &mut Reader) -> Decoded<Self> {
        match kind {
            24 => return Ok(Self::Offer(dot(input)?)),
            25 => return Ok(Self::Decline),
            31 => {
                let dot = dot(input)?;
                let len = number(input, "a length")?;
                let offset = number(input, "an offset")?;
                let piece = input.bytes("a piece", len)?;
                return (len <= MAX_BLOCK_BYTES && offset <= len)
                    .then_some(Self::Piece(dot, len, offset, piece))
                    .ok_or(invalid("a piece"));
            }
            32 => {
                return Ok(Self::Held(
                    number::<usize>(input, "an offset")?.checked_sub(1),
                ));
            }
            33 => return Ok(Self::Release(WallTime(input.uint("a time")?))),
            CHOSEN_KIND => return Ok(Self::Chosen(dot(input)?)),
            _ if spread::KINDS.contains(&kind) => {
                return SpreadFrame::read(kind, input).map(Self::Spread);
            }
            _ => {}
        }
        let asked = input.uint("a number")?;
        Ok(match kind {
            26 => Self::Open(asked),
            27 => {
                let head = SnapshotHead::decode(input.bytes("a head", MAX_SNAPSHOT_HEAD_BYTES)?);
                Self::Opened(asked, head.map_err(|_| invalid("a head"))?)
            }
            28 => {
                let view = Standard.read(input)?;
                let budget = number(input, "a budget")?;
                Self::Ask(asked, view, budget, read_request(input)?)
            }
            29 => {
                let is_last = "a last flag".read(input)?;
                Self::Data(asked, read_response(input)?, is_last)
            }
            _ => Self::Refused(asked, REFUSAL.read(input)?),
        })
    }
}

fn dot(input: &mut Reader) -> Decoded<Dot> {
    let replica = ReplicaId(input.bytes_of("a replica")?);
    let seq = input.uint("a seq")?;
    Ok(Dot { replica, seq })
}

/// The state of prefix compression within a frame: the previous position, and the total bytes of the positions decoded so far.
#[derive(Default)]
struct Positions(Bytes, usize);

impl Positions {
    fn write(&mut self, span: &Span, out: &mut Writer) {
        for position in [&span.start, &span.end] {
            let pairs = self.0.iter().zip(position);
            let shared = pairs.take_while(|(a, b)| a == b).count();
            out.uint(shared as u64).bytes(&position.slice(shared..));
            self.0 = position.clone();
        }
    }

    fn read(&mut self, input: &mut Reader) -> Decoded<Span> {
        let mut next = || -> Decoded<Bytes> {
            let shared = self.0.get(..number::<usize>(input, "a prefix")?);
            let shared = shared.ok_or(invalid("a prefix"))?;
            let rest = input.bytes("a position", MAX_POSITION_BYTES - shared.len())?;
            self.0 = [shared, &rest].concat().into();
            Ok(self.0.clone())
        };
        let start = next()?;
        let end = next()?;
        self.1 += start.len() + end.len();
        (start < end && end <= Span::ALL.end && self.1 <= 2 * MAX_ASKED_BYTES)
            .then_some(Span { start, end })
            .ok_or(invalid("a span"))
    }
}

fn write_request(request: &Request, out: &mut Writer) {
    let mut positions = Positions::default();
    match request {
        Request::Compare(all) => {
            out.uint(0);
            for Summary { span, count, sum } in all {
                positions.write(span, out);
                out.uint(*count).bytes(&sum.to_be_bytes());
            }
        }
        Request::List(all) => {
            out.uint(1);
            for Listing {
                span,
                mirrored,
                omitted,
            } in all
            {
                positions.write(span, out);
                out.bytes(
                    &mirrored
                        .iter()
                        .flat_map(|it| it.to_be_bytes())
                        .collect::<Vec<_>>(),
                );
                let bytes = omitted.iter().flatten().flat_map(|it| it.to_be_bytes());
                match omitted {
                    Some(_) => out.bytes(&bytes.collect::<Vec<_>>()),
                    None => out.null(),
                };
            }
        }
        Request::Values(all) => {
            out.uint(2);
            for wanted in all {
                out.text(wanted.key.as_str()).bytes(&wanted.dot.replica.0);
                out.uint(wanted.dot.seq)
                    .uint(wanted.offset.into())
                    .uint(wanted.len.into());
            }
        }
    }
}

/// Reads at least one item, up to the end of the frame.
fn sequence<T>(
    input: &mut Reader,
    limit: usize,
    mut item: impl FnMut(&mut Reader) -> Decoded<T>,
) -> Decoded<Vec<T>> {
    let mut all = vec![item(input)?];
    while input.left() > 0 {
        if all.len() == limit {
            return Err(invalid("the number of items"));
        }
        all.push(item(input)?);
    }
    Ok(all)
}

fn read_request(input: &mut Reader) -> Decoded<Request> {
    let mut positions = Positions::default();
    let mut compared = 0_u64;
    Ok(match input.uint("a type")? {
        0 => Request::Compare(sequence(input, MAX_ASKED_ITEMS, |input| {
            let span = positions.read(input)?;
            let count = input.uint("a count")?;
            let sum = u128::from_be_bytes(input.bytes_of("a sum")?);
            compared = compared.saturating_add(count);
            (compared <= MAX_COMPARED_ENTRIES)
                .then_some(Summary { span, count, sum })
                .ok_or(invalid("a count"))
        })?),
        1 => Request::List(sequence(input, MAX_ASKED_ITEMS, |input| {
            let span = positions.read(input)?;
            let limit = usize::try_from(4 * LEAF_ENTRIES).unwrap_or_default();
            let hashes = input.bytes("hashes", 4 * limit)?;
            let mirrored = hashes
                .as_chunks()
                .0
                .iter()
                .map(|it| u128::from_be_bytes(*it))
                .collect();
            let omitted = input.bytes_or_null("short ids", limit)?.map(|bytes| {
                let ids = bytes.as_chunks().0.iter();
                ids.map(|it| u32::from_be_bytes(*it)).collect()
            });
            Ok(Listing {
                span,
                mirrored,
                omitted,
            })
        })?),
        2 => Request::Values(sequence(input, MAX_ASKED_ITEMS, |input| {
            let key = Key::from_stored(&input.text("a key", MAX_KEY_BYTES)?);
            Ok(Wanted {
                key: key.map_err(|_| invalid("a key"))?,
                dot: dot(input)?,
                offset: number(input, "an offset")?,
                len: number(input, "a length")?,
            })
        })?),
        _ => return Err(invalid("a type")),
    })
}

fn write_response(response: &Response, out: &mut Writer) {
    match response {
        Response::Verdicts(all) => {
            out.uint(0);
            for verdict in all {
                VERDICT.write(verdict, out);
            }
        }
        Response::Listed(all) => {
            out.uint(1);
            for Listed {
                rest,
                equal,
                entries,
            } in all
            {
                match rest {
                    Some(rest) => out.bytes(rest),
                    None => out.null(),
                };
                out.uint((*equal).into()).uint(entries.len() as u64);
                for entry in entries {
                    entry.write(out);
                }
            }
        }
        Response::Pieces(all) => {
            out.uint(2);
            for piece in all {
                out.bytes(piece);
            }
        }
    }
}

fn read_response(input: &mut Reader) -> Decoded<Response> {
    Ok(match input.uint("a type")? {
        0 => Response::Verdicts(sequence(input, MAX_ASKED_ITEMS, |it| VERDICT.read(it))?),
        1 => Response::Listed(sequence(input, MAX_RESPONSE_ITEMS, |input| {
            let rest = input.bytes_or_null("a position", MAX_POSITION_BYTES)?;
            let equal = number(input, "the equal entries")?;
            let entries = (0..input.uint("a count")?).map(|_| Entry::read(input));
            let entries = entries.collect::<Result<_, _>>();
            let entries = entries.map_err(|_| invalid("an entry"))?;
            Ok(Listed {
                rest,
                equal,
                entries,
            })
        })?),
        2 => Response::Pieces(sequence(input, MAX_RESPONSE_ITEMS, |input| {
            Ok(input.bytes("a piece", MAX_VALUE_BYTES)?)
        })?),
        _ => return Err(invalid("a type")),
    })
}
