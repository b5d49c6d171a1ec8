//! The victim fetches rows from a hostile sender.

use bytes::Bytes;
use crdt::internal::mirror::{Entry, Listed, Response, Verdict};
use crdt::limits::MAX_UINT;
use crdt::{Digest, Sibling, SnapshotHead, Stamp};
use harness::embedded::key;
use kvdb::net::wire::{EndReason, SnapshotFrame};
use kvdb_proto::replication::internal::catch_up::CatchUpFrame;

use super::rows::{KEY, Rows, Sender, VALUE, endless_listing};
use super::server::Requester;
use super::{Arena, DOT, HEAD, SyncPeer, harmless_frames, round_trip};

const MISMATCH: &str = "a response does not match its request";

/// A change of a valid pass, for which the victim must ban the sender.
struct Lie {
    /// A part of the victim's error.
    error: &'static str,
    rows: fn(&mut Rows),
    response: fn(&mut Response),
}

impl Lie {
    fn in_rows(error: &'static str, rows: fn(&mut Rows)) -> Self {
        Self {
            error,
            rows,
            response: |_| {},
        }
    }

    /// The listing omits the value, so that the victim makes all three kinds of requests.
    fn in_response(error: &'static str, response: fn(&mut Response)) -> Self {
        let rows = |rows: &mut Rows| rows.sibling().value = None;
        Self {
            error,
            rows,
            response,
        }
    }
}

fn replace_piece(response: &mut Response, piece: Vec<u8>) {
    if let Response::Pieces(all) = response {
        all[0] = piece.into();
    }
}

fn lies() -> Vec<Lie> {
    vec![
        // The sender claims to have exactly the victim's rows, but none of their writers.
        Lie::in_response("the number of replicas does not match", |response| {
            if let Response::Verdicts(all) = response {
                all.fill(Verdict::Equal);
            }
        }),
        Lie::in_response(MISMATCH, |response| {
            *response = Response::Verdicts(vec![Verdict::Sparse; 1_024]);
        }),
        Lie::in_response(MISMATCH, |response| {
            *response = Response::Pieces(vec![VALUE.into()]);
        }),
        Lie::in_response(MISMATCH, |response| {
            if let Response::Listed(all) = response {
                all.push(Listed::default());
            }
        }),
        // A listing that continues at its own start would never end.
        Lie::in_response(MISMATCH, |response| {
            if let Response::Listed(all) = response {
                all[0].rest = Some(Bytes::new());
            }
        }),
        Lie::in_response(MISMATCH, |response| replace_piece(response, Vec::new())),
        Lie::in_response(MISMATCH, |response| {
            replace_piece(response, vec![7; VALUE.len() + 1]);
        }),
        Lie::in_response("checksum mismatch", |response| {
            replace_piece(response, vec![7; VALUE.len()]);
        }),
        Lie::in_rows("checksum mismatch", |rows| {
            rows.sibling().value = Some(vec![7; VALUE.len()].into());
        }),
        Lie::in_rows("entries are out of order", |rows| {
            rows.entries.extend_from_within(..);
        }),
        Lie::in_rows("invalid value for a writer", |rows| {
            if let Entry::Writer(id, _) = &mut rows.entries[0] {
                *id = DOT.replica;
            }
        }),
        Lie::in_rows("is not covered", |rows| {
            rows.entries.drain(..2);
            rows.head.replicas = 0;
            rows.head.heads = 0;
        }),
        Lie::in_rows("the number of keys does not match", |rows| {
            rows.head.keys = MAX_UINT;
        }),
        Lie::in_rows("the number of heads does not match", |rows| {
            rows.head.heads = 1 << 22;
        }),
        Lie::in_rows("the digest does not match", |rows| {
            rows.head.digest = Digest(7);
        }),
    ]
}

/// Serves a pass without changing a response, and checks that the victim joins the rows.
async fn assert_joined(arena: &Arena, rows: &Rows) {
    let mut sender = Sender::begin(arena, rows.head).await;
    sender.serve(rows, |_| {}).await;
    let joined = SnapshotFrame::End {
        id: rows.head.id,
        reason: EndReason::Joined,
    };
    assert_eq!(sender.peer.received(|it| it.snapshot.clone()), [joined]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_rows_get_their_sender_banned_and_change_nothing() {
    let arena = Arena::new();
    let lies = lies();
    arena.withstand("invalid rows", 64, async {
        for lie in &lies {
            let mut rows = Rows::new(arena.target.database);
            (lie.rows)(&mut rows);
            let mut sender = Sender::begin(&arena, rows.head).await;
            sender.serve(&rows, lie.response).await;
            arena.expect_ban(&sender.peer, lie.error).await;
            assert_eq!(arena.victim.read(KEY).unwrap().status, 404, "{}", lie.error);
        }
        // The records that the lies have left staged do not spoil a valid pass.
        assert_joined(&arena, &Rows::new(arena.target.database)).await;
    });
    assert_eq!(arena.victim.counter("sync_misbehaviour"), lies.len() as u64);
    assert_eq!(arena.honest.read(KEY).unwrap().text(), VALUE);
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_response_and_second_view_get_their_sender_banned() {
    let arena = Arena::new();
    arena.withstand("oversized response", 64, async {
        let head = SnapshotHead {
            keys: MAX_UINT,
            ..HEAD
        };
        let mut sender = Sender::begin(&arena, head).await;
        let number = sender.skip_to_listing().await;
        assert_eq!(arena.victim.status()["transfers"][0]["keys"], MAX_UINT);
        arena.read_reports();
        let value = Bytes::from(vec![7; 400_000]);
        for part in 0..3 {
            let response = endless_listing(part, 1, Some(&value));
            sender
                .peer
                .send_catch_up(CatchUpFrame::Data(number, response, false))
                .await;
        }
        arena.expect_ban(&sender.peer, MISMATCH).await;

        let mut sender = Sender::begin(&arena, HEAD).await;
        let asked = sender.next_request().await.unwrap();
        sender
            .peer
            .send_catch_up(CatchUpFrame::Opened(asked.number, HEAD))
            .await;
        arena.expect_ban(&sender.peer, MISMATCH).await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn another_peer_cannot_respond_for_the_sender() {
    let arena = Arena::new();
    arena.withstand("unsolicited responses", 64, async {
        let rows = Rows::new(arena.target.database);
        let mut sender = Sender::begin(&arena, rows.head).await;
        let number = sender.skip_to_listing().await;
        let mut other = SyncPeer::open(&arena.target).await;
        let mut frames = harmless_frames();
        // Each of these would end the pass if the victim took it for the sender's.
        frames.push(CatchUpFrame::Opened(number, HEAD));
        frames.push(CatchUpFrame::Data(
            number,
            Response::Pieces(vec![VALUE.into()]),
            true,
        ));
        for frame in frames {
            other.send_catch_up(frame).await;
        }
        round_trip(&mut other).await;

        let entries = rows.entries.clone();
        let listing = Response::Listed(vec![Listed {
            entries,
            ..Listed::default()
        }]);
        sender
            .peer
            .send_catch_up(CatchUpFrame::Data(number, listing, true))
            .await;
        sender.serve(&rows, |_| {}).await;
    });
    assert_eq!(arena.honest.read(KEY).unwrap().text(), VALUE);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_keeps_writing_after_rows_with_the_largest_counters() {
    let arena = Arena::new();
    let mut rows = Rows::new(arena.target.database);
    let stamp = Stamp(MAX_UINT);
    let dot = rows.sibling().dot;
    let sibling = Sibling::of(&key(KEY), dot, stamp, VALUE.into(), None);
    rows.head.digest = Digest(sibling.check.0);
    rows.head.clock = stamp;
    rows.entries[2] = Entry::Sibling(key(KEY), sibling, MAX_UINT);
    if let Entry::Writer(_, writer) = &mut rows.entries[0] {
        writer.seq = MAX_UINT;
    }
    arena.withstand("largest counters", 64, async {
        assert_joined(&arena, &rows).await;
        arena.read_reports();
        let touch = arena.victim.client(&["touch", KEY, "--ttl", "1h"]);
        assert!(touch.status.success(), "{touch:?}");
        // The victim's rows are still valid for its peers.
        assert!(!Requester::open(&arena).await.entries().await.is_empty());
    });
    assert_eq!(arena.honest.read(KEY).unwrap().text(), VALUE);
}
