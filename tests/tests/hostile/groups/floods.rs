//! Floods of group messages.

use futures::future::join_all;
use futures::{AsyncReadExt as _, AsyncWriteExt as _, FutureExt as _};
use harness::embedded::eventually;
use harness::wait_equal;
use kvdb_sharing::{MAX_CHANGES, Response, Right};

use super::peer::{GROUP, SharedArena, rights, start};
use super::roster::{Change, Identity, RawRoster};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn unfinished_requests_of_strangers_do_not_block_subscribers() {
    let mut shared = SharedArena::new();
    shared.arena.honest.stop();
    let put = shared.arena.victim.put("/while/away", b"1", "");
    assert_eq!(put.unwrap().status, 200);
    let mut strangers = Vec::new();
    let mut streams = Vec::new();
    for _ in 0..10 {
        let stranger = shared.stranger().await;
        for _ in 0..20 {
            let mut stream = stranger.adversary.open(GROUP).await.unwrap();
            stranger.adversary.write(&mut stream, &[0x84]).await;
            streams.push(stream);
        }
        strangers.push(stranger);
    }
    // The honest node syncs only after an exchange of rosters.
    start(&mut shared.arena.honest);
    wait_equal(&[&shared.arena.victim, &shared.arena.honest], |keys| {
        keys == 3
    });
    // The first request still occupies its slot, so the exchange has not waited for a timeout.
    assert!(streams[0].read(&mut [0]).now_or_never().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_of_one_subscriber_do_not_block_the_others() {
    let mut shared = SharedArena::new();
    shared.arena.honest.stop();
    let put = shared.arena.victim.put("/while/away", b"1", "");
    assert_eq!(put.unwrap().status, 200);
    let writer = shared.subscriber(&shared.write_ticket).await;
    let mut streams = Vec::new();
    for _ in 0..kvdb_sharing::MAX_SERVED {
        let mut stream = writer.adversary.open(GROUP).await.unwrap();
        writer.adversary.write(&mut stream, &[0x84]).await;
        streams.push(stream);
    }
    start(&mut shared.arena.honest);
    wait_equal(&[&shared.arena.victim, &shared.arena.honest], |keys| {
        keys == 3
    });
    assert!(streams[0].read(&mut [0]).now_or_never().is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn largest_requests_of_strangers_use_bounded_memory() {
    let shared = SharedArena::new();
    let almost_largest = vec![0x81; 2_000_000];
    // The victim receives 240 MB, and never the end of a request.
    shared.arena.withstand("largest requests", 160, async {
        let flood = async || {
            let stranger = shared.stranger().await;
            let mut streams = Vec::new();
            for _ in 0..20 {
                let mut stream = stranger.adversary.open(GROUP).await.unwrap();
                if stranger.adversary.write(&mut stream, &almost_largest).await {
                    streams.push(stream);
                }
            }
            (stranger, streams)
        };
        let mut floods = join_all((0..6).map(|_| flood())).await;
        let mut buffered = 0;
        for stream in floods.iter_mut().flat_map(|(_, streams)| streams) {
            drop(stream.close().await);
            buffered += 1;
        }
        assert!(
            (8..=64).contains(&buffered),
            "{buffered} requests were read"
        );
        // Their slots are free again.
        let (stranger, _) = &floods[0];
        let response = eventually("a response", async || stranger.compare().await);
        assert_eq!(response.await, Response::Unknown);
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn roster_keeps_only_the_last_state_of_a_reader() {
    let shared = SharedArena::new();
    let reader = shared.subscriber(&shared.read_ticket).await;
    let me = reader.identity.id();
    let update = async |version: u32| {
        let roster = reader
            .roster()
            .presence(me, version, &format!("reader-{version}"));
        reader
            .merge(&roster.declaration(me, version.into(), 4_096))
            .await
    };
    shared.arena.withstand("a reader's states", 96, async {
        let first = update(100).await.encode().len();
        // The victim serves 16 requests of one subscriber at a time, and frees a slot only just after its response.
        for start in (101..129).step_by(7) {
            join_all((start..start + 7).map(update)).await;
        }
        let last = update(200).await;
        assert!(format!("{last:?}").contains("reader-200"));
        let last = last.encode().len();
        assert!(
            last < first + 1_000,
            "the roster grew from {first} to {last} bytes"
        );
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a flood"]
async fn changes_by_a_writer_end_at_the_size_limit_of_the_roster() {
    let mut shared = SharedArena::without_owner();
    let writer = shared.subscriber(&shared.write_ticket).await;
    let me = writer.identity.id();
    // Most of these nodes are removed at once, which keeps the test quick.
    let change = |number| {
        let right = if number % 20 == 0 {
            Right::Read
        } else {
            Right::Removed
        };
        Change::admission(Identity::numbered(number).id(), right, me)
    };
    let arena = &shared.arena;
    arena.withstand("changes", 96, async {
        for part in [0..1_500, 1_500..3_000] {
            let roster = part.map(change).fold(writer.roster(), RawRoster::change);
            writer.merge(&roster).await;
        }
        let roster = format!("{:?}", writer.compare().await);
        assert_eq!(roster.matches("Change {").count(), MAX_CHANGES);
        let expected = rights(&arena.victim);
        eventually("equal rosters", async || rights(&arena.honest) == expected).await;
    });
    shared.restart_victim();
    shared.arena.withstand("after the restart", 96, async {});
}
