//! Floods of catch-up frames.

use bytes::Bytes;
use crdt::internal::mirror::{Request, Response, Wanted};
use crdt::limits::{MAX_BLOCK_BYTES, MAX_VALUE_BYTES};
use harness::embedded::eventually;
use kvdb::net::wire::{Frame, HaveEntry};
use kvdb_proto::replication::internal::catch_up::{AnyFrame, CatchUpFrame};

use super::rows::{Sender, endless_listing};
use super::server::{Requester, put_large_value};
use super::{Arena, DOT, HEAD, SyncPeer, framed, harmless_frames, piece, round_trip};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn unsolicited_frames_use_bounded_memory() {
    let arena = Arena::new();
    let encode = |frame| framed(&AnyFrame::CatchUp(arena.target.database, frame).encode());
    let frames: Vec<_> = harmless_frames().into_iter().flat_map(encode).collect();
    arena.withstand("unsolicited frames", 64, async {
        let mut peer = SyncPeer::open(&arena.target).await;
        for _ in 0..10 {
            assert!(peer.raw(&frames.repeat(1_000)).await);
            round_trip(&mut peer).await;
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn requester_that_does_not_read_is_disconnected() {
    let arena = Arena::new();
    let request = Request::Values(vec![put_large_value(&arena).await; 2]);
    arena.withstand("unread responses", 128, async {
        let Requester { mut peer, head } = Requester::open(&arena).await;
        peer.set_reading(false);
        eventually("a full send queue", async || {
            for number in 0..10 {
                let ask = CatchUpFrame::Ask(number, head.id, 2 << 20, request.clone());
                peer.send_catch_up(ask).await;
            }
            arena.victim.log().contains("a peer that is not reading")
        })
        .await;
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn requests_for_the_last_byte_of_a_value_use_bounded_memory() {
    let arena = Arena::new();
    let large = put_large_value(&arena).await;
    let last_byte = Wanted {
        offset: large.len - 1,
        ..large
    };
    arena.withstand("last bytes", 96, async {
        let mut requester = Requester::open(&arena).await;
        for _ in 0..3 {
            let request = Request::Values(vec![last_byte.clone(); 512]);
            let pieces = Response::Pieces(vec![Bytes::from_static(&[7]); 512]);
            assert_eq!(requester.ask(1 << 20, request).await, Ok(vec![pieces]));
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn unread_pieces_of_a_block_use_bounded_memory() {
    let arena = Arena::new();
    let database = arena.target.database;
    let mut peer = SyncPeer::open(&arena.target).await;
    peer.wait_until(|it| it.durable.len() == 2).await;
    let entry = |(replica, seq)| HaveEntry {
        replica,
        seq,
        floor: 0,
    };
    // With this list, the first block that the peer lacks is the large one.
    let list = Frame::HaveList {
        database,
        entries: peer.received(|received| received.durable.iter().map(entry).collect()),
        last: true,
    };
    let put = arena.victim.put("/large", vec![7; MAX_VALUE_BYTES], "");
    assert_eq!(put.unwrap().status, 200);
    // After two sessions that ended during a block, the victim sends it in pieces.
    for sent in 1..=2 {
        peer.send(&list).await;
        peer.wait_until(|it| it.blocks == sent).await;
        peer.send(&Frame::Close(database)).await;
        peer.send(&Frame::Open(database)).await;
    }
    peer.send_catch_up(CatchUpFrame::Decline).await;
    arena.withstand("unread pieces", 96, async {
        let is_piece = |frame: &&CatchUpFrame| matches!(frame, CatchUpFrame::Piece(..));
        eventually("200 pieces", async || {
            peer.set_reading(false);
            for _ in 0..300 {
                // Each list makes the victim read the block again. The request gives it time for that.
                peer.send(&list).await;
                peer.send_catch_up(CatchUpFrame::Held(Some(0))).await;
                arena.victim.status();
            }
            peer.set_reading(true);
            let end = CatchUpFrame::Held(Some(0));
            peer.send_catch_up(piece(1, 0, 0)).await;
            peer.wait_until(|it| it.catch_up.contains(&end)).await;
            peer.received(|received| received.catch_up.iter().filter(is_piece).count() >= 200)
        })
        .await;
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn unfinished_blocks_are_kept_for_only_eight_peers() {
    const PIECE_BYTES: usize = 256 << 10;
    let arena = Arena::new();
    arena.withstand("unfinished blocks", 96, async {
        let mut peers = Vec::new();
        for index in 0..12 {
            let mut peer = SyncPeer::open(&arena.target).await;
            peer.send_catch_up(piece(MAX_BLOCK_BYTES, 0, 0)).await;
            let held = peer.take(|frame| match frame {
                CatchUpFrame::Held(offset) => Some(offset),
                _ => None,
            });
            let offset = held.await.unwrap();
            assert_eq!(offset, (index < 8).then_some(0));
            if offset.is_some() {
                for offset in (0..MAX_BLOCK_BYTES - PIECE_BYTES).step_by(PIECE_BYTES) {
                    peer.send_catch_up(piece(MAX_BLOCK_BYTES, offset, PIECE_BYTES))
                        .await;
                }
                round_trip(&mut peer).await;
            }
            peers.push(peer);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn endless_listing_of_omitted_values_is_not_followed() {
    let arena = Arena::new();
    arena.withstand("omitted values", 96, async {
        let mut peer = SyncPeer::open(&arena.target).await;
        peer.send_catch_up(CatchUpFrame::Offer(DOT)).await;
        let mut sender = Sender { peer };
        sender.open_view(HEAD).await;
        let mut number = sender.skip_to_listing().await;
        // The victim accepts twice the largest budget before its engine has caught up, which is 28 of these parts.
        for part in 0..40 {
            let response = endless_listing(part, 2_000, None);
            sender
                .peer
                .send_catch_up(CatchUpFrame::Data(number, response, true))
                .await;
            let asked = sender.next_request().await.unwrap();
            if matches!(asked.request, Request::Values(_)) {
                return;
            }
            number = asked.number;
        }
        panic!("the victim's queue of missing values keeps growing");
    });
}
