//! Backfill frames that are malformed or unsolicited.

use bytes::Bytes;
use crdt::ReplicaId;
use kvdb_proto::replication::internal::catch_up::{AnyFrame, BackfillFrame, CatchUpFrame};

use super::arena::Arena;
use super::catch_up::{Violation, assert_banned, frame_start};

#[tokio::test(flavor = "multi_thread")]
async fn malformed_or_unsolicited_backfill_frames_get_their_sender_banned() {
    let arena = Arena::new();
    let database = arena.target.database;
    let start = |kind, fields| frame_start(kind, database, fields);
    let typed = |error, frame| {
        let frame = CatchUpFrame::Backfill(frame);
        Violation::of(error, [AnyFrame::CatchUp(database, frame)])
    };
    let writer = ReplicaId([1; 16]);
    let violations = [
        Violation::raw("the number of fields", &start(42, 1)),
        Violation::raw("the limit is 512", start(43, 1).array(usize::MAX)),
        typed("for an entry", BackfillFrame::Want(vec![(writer, 0)])),
        typed("an unsolicited response", BackfillFrame::More),
        typed(
            "an unsolicited response",
            BackfillFrame::Blocks(vec![Bytes::from_static(b"block")]),
        ),
    ];
    assert_banned(&arena, &violations);
}
