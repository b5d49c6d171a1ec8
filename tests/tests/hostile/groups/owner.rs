//! What another writer signs and sends changes no roster of an owned group, and purges nothing.

use crdt::limits::MAX_UINT;
use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use harness::embedded::{eventually, in_time};
use kvdb_proto::purge::{PROTOCOL, Request as PurgeRequest};
use kvdb_sharing::{MAX_CHANGES, Response, Right};
use libp2p::StreamProtocol;

use super::peer::{GroupPeer, SharedArena, rights, run};
use super::roster::{Change, Identity};
use super::{HELLO, SyncPeer};

/// Sends removals, admissions, and a revocation. Returns whether the victim accepts any of them.
async fn changes_roster(shared: &SharedArena, writer: &GroupPeer, admissions: usize) -> bool {
    let me = writer.identity.id();
    let honest = shared.arena.honest.peer_id().parse().unwrap();
    let mut roster = writer.roster().revocation(me, MAX_UINT);
    roster = roster.change(Change::last(honest, Right::Removed, me));
    for number in 0..u32::try_from(admissions).unwrap() {
        let accomplice = Identity::numbered(number).id();
        roster = roster.change(Change::admission(accomplice, Right::Write, me));
    }
    let owner = shared.arena.target.peer;
    roster = roster.change(Change::last(owner, Right::Read, me));
    let Response::Roster(theirs) = writer.merge(&roster).await else {
        panic!("no roster");
    };
    theirs.signers().contains(&me)
}

/// Returns whether the victim responds to a purge, which it does only if it accepts that.
async fn purges(shared: &SharedArena, peer: &SyncPeer) -> bool {
    let name = "demo".parse().unwrap();
    let request = PurgeRequest::new(shared.arena.target.database, name, &crdt::Heads::default());
    let stream = peer.adversary.open(StreamProtocol::new(PROTOCOL)).await;
    let mut stream = stream.expect("a purge stream");
    stream.write_all(&request.encode()).await.unwrap();
    stream.close().await.unwrap();
    let mut response = Vec::new();
    drop(in_time(stream.read_to_end(&mut response)).await);
    !response.is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_changes_the_roster_only_in_a_group_without_an_owner() {
    for has_owner in [false, true] {
        let shared = SharedArena::founded(has_owner);
        let writer = shared.subscriber(&shared.write_ticket).await;
        let before = rights(&shared.arena.victim);
        // Only the owned group gets enough to fill its roster, because accepting them takes long.
        let admissions = if has_owner { MAX_CHANGES - 2 } else { 1 };
        let is_changed = changes_roster(&shared, &writer, admissions).await;
        assert_eq!(is_changed, !has_owner);
        assert_eq!(rights(&shared.arena.victim) != before, !has_owner);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_purges_only_in_a_group_without_an_owner() {
    for has_owner in [false, true] {
        let shared = SharedArena::founded(has_owner);
        let victim = &shared.arena.victim;
        let writer = shared.subscriber(&shared.write_ticket).await;
        let mut peer = SyncPeer::over(writer.adversary, &shared.arena.target).await;
        peer.begin_session(HELLO).await;
        if has_owner {
            assert!(!purges(&shared, &peer).await);
            let status = victim.json("/v1/databases/demo/purge").unwrap();
            assert_eq!(status["nodes"], serde_json::json!([]));
            run(
                victim,
                &[
                    "subscribers",
                    "demo",
                    "--remove",
                    &writer.identity.id().to_string(),
                ],
            );
        } else {
            eventually("a response", async || purges(&shared, &peer).await).await;
        }
    }
}
