//! Catch-up frames that are malformed or out of place, and the helpers of the tests of both roles.

mod floods;
mod requester;
mod rows;
mod server;

use bytes::Bytes;
use crdt::codec::cbor::Writer;
use crdt::internal::mirror::{Entry, Listed, Request, Response, Span, Summary, Verdict};
use crdt::limits::{MAX_BLOCK_BYTES, MAX_UINT};
use crdt::{
    Block, DatabaseId, Digest, Dot, ReplicaId, Sibling, SnapshotHead, SnapshotId, Stamp, WallTime,
};
use harness::embedded::key;
use kvdb::net::wire::{Frame, Hello, SnapshotFrame};
use kvdb_proto::replication::internal::catch_up::{AnyFrame, CatchUpFrame, SpreadFrame};

use super::arena::Arena;
use super::peer::{BlockWriter, HELLO, SyncPeer, framed};

/// A block that nobody has written.
const DOT: Dot = Dot {
    replica: ReplicaId([9; 16]),
    seq: 1,
};

/// The head of an empty view that the victim has never opened.
const HEAD: SnapshotHead = SnapshotHead {
    id: SnapshotId { boot: 1, view: 1 },
    clock: Stamp(0),
    digest: Digest(0),
    keys: 0,
    replicas: 0,
    heads: 0,
};

/// Frames for which the victim must ban their sender.
pub(super) struct Violation {
    /// A part of the victim's error.
    error: &'static str,
    frames: Vec<Bytes>,
}

impl Violation {
    pub(super) fn raw(error: &'static str, body: &Writer) -> Self {
        let frames = vec![Bytes::copy_from_slice(body.as_slice())];
        Self { error, frames }
    }

    pub(super) fn of(error: &'static str, frames: impl IntoIterator<Item = AnyFrame>) -> Self {
        let frames = frames.into_iter().map(|it| it.encode()).collect();
        Self { error, frames }
    }
}

/// Sends each violation in a session of its own, and checks that the victim bans exactly these peers.
pub(super) fn assert_banned(arena: &Arena, violations: &[Violation]) {
    arena.withstand("violations", 64, async {
        for Violation { error, frames } in violations {
            let mut peer = SyncPeer::open(&arena.target).await;
            // One write, so that even a slow sender exceeds a rate limit.
            let frames: Vec<_> = frames.iter().map(|it| framed(it)).collect();
            peer.raw(&frames.concat()).await;
            arena.expect_ban(&peer, error).await;
        }
    });
    let bans = arena.victim.counter("sync_misbehaviour");
    assert_eq!(bans, violations.len() as u64);
}

/// The start of a frame that announces this many fields after the database id.
pub(super) fn frame_start(kind: u64, database: DatabaseId, fields: usize) -> Writer {
    let mut out = Writer::default();
    out.array(2 + fields).uint(kind).bytes(&database.0);
    out
}

/// Waits until the victim has handled all earlier frames, and checks that the session has survived them.
pub(super) async fn round_trip(peer: &mut SyncPeer) {
    let ask = CatchUpFrame::Ask(MAX_UINT, HEAD.id, 1, compare([Span::ALL], 0));
    peer.send_catch_up(ask).await;
    let refusal =
        peer.take(|frame| matches!(frame, CatchUpFrame::Refused(MAX_UINT, _)).then_some(()));
    assert!(
        refusal.await.is_some(),
        "{:?}",
        peer.received(|it| it.error.clone())
    );
}

/// Sends a block in two pieces, after the empty piece that announces it.
pub(super) fn pieces(block: &Block) -> [CatchUpFrame; 3] {
    let bytes = block.bytes();
    let len = bytes.len();
    [0..0, 0..len / 2, len / 2..len]
        .map(|range| CatchUpFrame::Piece(block.dot(), len, range.start, bytes.slice(range)))
}

fn span(start: &[u8], end: &[u8]) -> Span {
    Span {
        start: Bytes::copy_from_slice(start),
        end: Bytes::copy_from_slice(end),
    }
}

fn compare(spans: impl IntoIterator<Item = Span>, count: u64) -> Request {
    let summary = |span| Summary {
        span,
        count,
        sum: 0,
    };
    Request::Compare(spans.into_iter().map(summary).collect())
}

fn piece(len: usize, offset: usize, bytes: usize) -> CatchUpFrame {
    CatchUpFrame::Piece(DOT, len, offset, vec![7; bytes].into())
}

/// A well-formed frame of each kind that a peer may send unasked without being banned.
fn harmless_frames() -> Vec<CatchUpFrame> {
    vec![
        CatchUpFrame::Decline,
        CatchUpFrame::Opened(1, HEAD),
        CatchUpFrame::Ask(1, HEAD.id, 1, compare([Span::ALL], 0)),
        CatchUpFrame::Data(1, Response::Verdicts(vec![Verdict::Equal]), true),
        CatchUpFrame::Data(MAX_UINT, Response::Pieces(vec!["piece".into()]), false),
        CatchUpFrame::Held(Some(usize::MAX >> 2)),
        CatchUpFrame::Held(None),
        CatchUpFrame::Release(WallTime(MAX_UINT)),
        CatchUpFrame::Spread(SpreadFrame::Pull),
        piece(MAX_BLOCK_BYTES, MAX_BLOCK_BYTES, 0),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frames_get_their_sender_banned() {
    let arena = Arena::new();
    let database = arena.target.database;
    let typed = |error, frame| Violation::of(error, [AnyFrame::CatchUp(database, frame)]);
    let ask = |error, request| typed(error, CatchUpFrame::Ask(1, HEAD.id, 1, request));
    let data = |error, response| typed(error, CatchUpFrame::Data(1, response, true));
    let start = |kind, fields| frame_start(kind, database, fields);
    let raw_ask = || {
        let mut out = start(28, 5);
        out.uint(1).uint(1).uint(1).uint(1);
        out
    };
    // Prefix compression shrinks each of these positions to a few bytes.
    let long = |last: u8| [vec![4; 1_000], vec![last]].concat();
    let long_spans = vec![span(&long(1), &long(2)); 1_024];
    let mut sibling = Sibling::of(&key("/k"), DOT, Stamp(1), "value".into(), None);
    sibling.len += 1;
    let false_length = Listed {
        entries: vec![Entry::Sibling(key("/k"), sibling, 0)],
        ..Listed::default()
    };
    let replicas = MAX_UINT;
    let violations = [
        Violation::raw("the number of fields", start(26, 2).uint(1)),
        Violation::raw("trailing data", start(25, 0).uint(1)),
        Violation::raw("ends inside an item", start(24, 2).bytes(&DOT.replica.0)),
        Violation::raw("2^63 or more", start(32, 1).uint(u64::MAX)),
        Violation::raw("for a reason", start(30, 2).uint(1).uint(3)),
        typed("the length of a catch-up frame", piece(1 << 20, 0, 600_000)),
        typed("for a piece", piece(MAX_BLOCK_BYTES + 1, 0, 0)),
        typed("for a piece", piece(10, 11, 0)),
        typed("has length 11, the limit is 10", piece(10, 0, 11)),
        typed(
            "for a head",
            CatchUpFrame::Opened(1, SnapshotHead { replicas, ..HEAD }),
        ),
        ask("for a count", compare(vec![Span::ALL; 3], MAX_UINT)),
        ask("the number of items", compare(vec![Span::ALL; 1_025], 0)),
        ask("for a span", compare([span(&[4], &[3])], 0)),
        ask("for a span", compare([span(&[4], &[6])], 0)),
        ask("for a span", compare(long_spans, 0)),
        ask("a position at byte", compare([span(&[4; 2_000], &[5])], 0)),
        Violation::raw("for a type", raw_ask().uint(3)),
        Violation::raw("for a prefix", raw_ask().uint(0).uint(MAX_UINT).bytes(&[])),
        Violation::raw(
            "for an offset",
            raw_ask()
                .uint(2)
                .text("/k")
                .bytes(&DOT.replica.0)
                .uint(1)
                .uint(1 << 32)
                .uint(1),
        ),
        // A listing that announces 2^63 - 1 entries, and has none.
        Violation::raw(
            "for an entry",
            start(29, 3)
                .uint(1)
                .uint(1)
                .uint(1)
                .null()
                .uint(0)
                .uint(MAX_UINT),
        ),
        data("for an entry", Response::Listed(vec![false_length])),
        data(
            "the number of items",
            Response::Pieces(vec![Bytes::new(); 40_000]),
        ),
        data(
            "the number of items",
            Response::Verdicts(vec![Verdict::Equal; 1_025]),
        ),
    ];
    assert_banned(&arena, &violations);
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_for_an_unknown_database_get_their_sender_banned() {
    let arena = Arena::new();
    let mut frames = harmless_frames();
    frames.extend([CatchUpFrame::Offer(DOT), CatchUpFrame::Open(1)]);
    let violation = |frame| {
        Violation::of(
            "not open here",
            [AnyFrame::CatchUp(DatabaseId([7; 32]), frame)],
        )
    };
    let violations: Vec<_> = frames.into_iter().map(violation).collect();
    assert_banned(&arena, &violations);

    let mut early = SyncPeer::silent(&arena.target).await;
    early.send_catch_up(CatchUpFrame::Open(1)).await;
    arena.expect_ban(&early, "a frame before Hello").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_consecutive_pieces_of_a_valid_block_are_merged() {
    let arena = Arena::new();
    let database = arena.target.database;
    let violation = |error, frames: &[CatchUpFrame]| {
        let frames = frames.iter().cloned();
        Violation::of(error, frames.map(|it| AnyFrame::CatchUp(database, it)))
    };
    let block = BlockWriter::new([1; 32], database).next("/pieces", b"whole");
    let foreign = BlockWriter::new([1; 32], DatabaseId([7; 32])).next("/pieces", b"foreign");
    let [announcement, first, second] = pieces(&block);
    let unsolicited = "an unsolicited response";
    let violations = [
        violation(unsolicited, std::slice::from_ref(&first)),
        violation(unsolicited, &[announcement.clone(), second]),
        violation(unsolicited, &[announcement, first.clone(), first.clone()]),
        violation(unsolicited, &[piece(10, 0, 0), first]),
        violation(
            unsolicited,
            &[piece(10, 0, 0), piece(10, 0, 6), piece(10, 6, 6)],
        ),
        violation("at byte 0", &[piece(10, 0, 0), piece(10, 0, 10)]),
        violation("a block of another database", &pieces(&foreign)),
    ];
    assert_banned(&arena, &violations);
    assert_eq!(arena.victim.read("/pieces").unwrap().status, 404);

    arena.withstand("valid pieces", 64, async {
        let mut peer = SyncPeer::open(&arena.target).await;
        for frame in pieces(&block) {
            peer.send_catch_up(frame).await;
        }
        peer.wait_until(|received| received.durable.covers(&block.dot()))
            .await;
    });
    assert_eq!(arena.honest.read("/pieces").unwrap().text(), "whole");
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_of_release_0_5_gets_a_snapshot_and_its_newer_frames_are_ignored() {
    let arena = Arena::new();
    arena.withstand("release 0.5.0", 64, async {
        let mut peer = SyncPeer::silent(&arena.target).await;
        peer.begin_session(Hello {
            features: 1,
            ..HELLO
        })
        .await;
        // A current peer would get a response to each of the first two, and a ban for the last.
        for frame in [
            CatchUpFrame::Open(1),
            CatchUpFrame::Offer(DOT),
            piece(10, 5, 5),
        ] {
            peer.send_catch_up(frame).await;
        }
        let want = Frame::Snapshot(arena.target.database, SnapshotFrame::Want(None));
        peer.send(&want).await;
        let is_chunk = |frame: &SnapshotFrame| matches!(frame, SnapshotFrame::Chunk { .. });
        peer.wait_until(|received| received.snapshot.iter().any(is_chunk))
            .await;
        assert_eq!(peer.received(|it| it.catch_up.clone()), []);
    });
}
