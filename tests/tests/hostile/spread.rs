//! Spread frames that are malformed, and peers that report blocks which they never deliver.

use crdt::ReplicaId;
use crdt::limits::MAX_UINT;
use harness::embedded::eventually;
use kvdb::net::limits::MAX_FRAME_ENTRIES;
use kvdb::net::wire::{Frame, HaveEntry};
use kvdb_proto::replication::internal::catch_up::{AnyFrame, CatchUpFrame, SpreadFrame};

use super::arena::Arena;
use super::catch_up::{Violation, assert_banned, frame_start, round_trip};
use super::peer::{SyncPeer, framed};

/// The last possible blocks of `count` writers that do not exist, ascending from this one.
fn invented_blocks(first: usize, count: usize) -> Vec<(ReplicaId, u64)> {
    let block = |writer| (ReplicaId((writer as u128).to_be_bytes()), MAX_UINT);
    (first..first + count).map(block).collect()
}

/// Opens enough sessions to make the victim selective, and waits until it has asked each for a feed.
async fn crowd(arena: &Arena) -> Vec<SyncPeer> {
    let mut peers = Vec::new();
    for _ in 0..5 {
        peers.push(SyncPeer::open(&arena.target).await);
    }
    for peer in &peers {
        let feed = peer.take(|frame| {
            matches!(frame, CatchUpFrame::Spread(SpreadFrame::Feed(_))).then_some(())
        });
        feed.await.expect("a request for a feed");
    }
    peers
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_spread_frames_get_their_sender_banned() {
    let arena = Arena::new();
    let database = arena.target.database;
    let start = |kind, fields| frame_start(kind, database, fields);
    let report = |error, blocks| {
        let frame = CatchUpFrame::Spread(SpreadFrame::Report(blocks));
        Violation::of(error, [AnyFrame::CatchUp(database, frame)])
    };
    let writer = ReplicaId([1; 16]);
    let violations = [
        Violation::raw("the number of fields", &start(34, 1)),
        Violation::raw("trailing data", start(37, 0).uint(1)),
        Violation::raw("unknown kind 39", &start(39, 0)),
        Violation::raw("the limit is 2048", start(36, 1).array(usize::MAX)),
        Violation::raw(
            "ends inside an item",
            start(36, 1).array(2_048).bytes(&[7; 4]),
        ),
        Violation::raw("expected an author", start(36, 1).array(1).bytes(&[7; 3])),
        Violation::raw(
            "the number of entries",
            start(38, 1).array(1).bytes(&writer.0),
        ),
        report(
            "the limit is 4096",
            invented_blocks(0, MAX_FRAME_ENTRIES + 1),
        ),
        report("for an entry", vec![(writer, 1), (writer, 2)]),
        report("for an entry", vec![(writer, 0)]),
        report("2^63 or more", vec![(writer, u64::MAX)]),
    ];
    assert_banned(&arena, &violations);
}

#[tokio::test(flavor = "multi_thread")]
async fn selective_node_syncs_although_most_peers_never_deliver() {
    let arena = Arena::new();
    let database = arena.target.database;
    let durable = invented_blocks(0, 100);
    let entry = |&(replica, seq)| HaveEntry {
        replica,
        seq,
        floor: 0,
    };
    let entries = durable.iter().map(entry).collect();
    let claims = [
        Frame::HaveList {
            database,
            entries,
            last: true,
        },
        Frame::Ack {
            database,
            consumed: 0,
            durable,
        },
    ];
    let mut peers = crowd(&arena).await;
    arena.withstand("false reports", 64, async {
        for peer in &mut peers {
            for claim in &claims {
                peer.send(claim).await;
            }
        }
        // The victim gives up on one peer, and pulls from the next.
        let pull = CatchUpFrame::Spread(SpreadFrame::Pull);
        let was_pulled = |peer: &&SyncPeer| peer.received(|it| it.catch_up.contains(&pull));
        let two_pulls = async || peers.iter().filter(was_pulled).count() >= 2;
        eventually("pulls from two peers", two_pulls).await;
        arena.read_reports();
    });
    // The victim has converged with these sessions still open.
    round_trip(&mut peers[0]).await;
}

mod floods {
    use super::{
        AnyFrame, Arena, CatchUpFrame, Frame, MAX_FRAME_ENTRIES, SpreadFrame, crowd, frame_start,
        framed, invented_blocks, round_trip,
    };

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "a flood"]
    async fn feeds_pulls_and_reports_use_bounded_memory() {
        let arena = Arena::new();
        let database = arena.target.database;
        let mut all_but = frame_start(36, database, 1);
        all_but.array(MAX_FRAME_ENTRIES);
        for author in (0..u32::MAX).take(MAX_FRAME_ENTRIES) {
            all_but.bytes(&author.to_be_bytes());
        }
        let requests = [
            frame_start(34, database, 0),
            frame_start(35, database, 0),
            all_but,
            frame_start(37, database, 0),
        ];
        let requests = requests.map(|request| framed(request.as_slice())).concat();
        let mut peers = crowd(&arena).await;
        // If the victim kept the 300,000 writers that each peer names, it would need over 100 MiB.
        arena.withstand("spread frames", 48, async {
            for part in 0..150 {
                let durable = invented_blocks(part * MAX_FRAME_ENTRIES, MAX_FRAME_ENTRIES);
                let report = CatchUpFrame::Spread(SpreadFrame::Report(durable.clone()));
                let report = AnyFrame::CatchUp(database, report).encode();
                let ack = Frame::Ack {
                    database,
                    consumed: 0,
                    durable,
                }
                .encode();
                let frames = [requests.clone(), framed(&report), framed(&ack)].concat();
                for peer in &mut peers {
                    assert!(peer.raw(&frames).await);
                }
            }
            for peer in &mut peers {
                round_trip(peer).await;
            }
        });
    }
}
