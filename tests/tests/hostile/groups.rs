//! Group messages from a stranger, and from an admitted reader or writer.

mod floods;
mod owner;
mod peer;
mod roster;

use crdt::codec::cbor::Writer;
use crdt::limits::MAX_UINT;
use harness::embedded::eventually;
use harness::wait_for;
use kvdb_proto::replication::internal::catch_up::CatchUpFrame;
use kvdb_sharing::{MAX_MESSAGE_BYTES, Redeemer, Request, Response, Right, TicketRefusal};

use super::arena::Arena;
use super::catch_up::{pieces, round_trip};
use super::peer::{Adversary, BlockWriter, HELLO, SYNC, SyncPeer, keypair, smaller_than};
use peer::{GroupPeer, SharedArena, rights, run};
use roster::{Change, Identity, RawRoster};

/// Rosters in which a peer without the right to write promotes itself, or harms the victim.
fn forgeries(shared: &SharedArena, peer: &GroupPeer) -> Vec<RawRoster> {
    let me = peer.identity.id();
    let victim = shared.arena.target.peer;
    let mut rosters = Vec::new();
    for by in [me, victim] {
        rosters.push(peer.roster().change(Change::last(me, Right::Write, by)));
        rosters.push(
            peer.roster()
                .change(Change::last(victim, Right::Removed, by)),
        );
    }
    rosters.push(peer.roster().presence(victim, u32::MAX, "forged"));
    rosters.push(peer.roster().declaration(victim, MAX_UINT, 1));
    rosters.push(peer.roster().revocation(victim, MAX_UINT));
    rosters
}

/// The victim's roster, as a subscriber gets it.
async fn roster_of_victim(subscriber: &GroupPeer) -> String {
    without_addresses(&subscriber.compare().await.unwrap())
}

/// Describes a roster. Honest nodes announce new addresses whenever they gain a relay, so a presence gives only its state and name.
fn without_addresses(response: &Response) -> String {
    let Response::Roster(roster) = response else {
        panic!("not a roster: {response:?}");
    };
    let whole = format!("{roster:?}");
    let (changes, rest) = whole.split_once("presences: ").unwrap();
    let (_, extension) = rest.split_once("extension: ").unwrap();
    let mut presences = Vec::new();
    for peer in roster.rights().keys() {
        let presence = roster.presence(peer).unwrap();
        presences.push((presence.state, &presence.name));
    }
    format!("{changes}{presences:?}, {extension}")
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_requests_get_no_response() {
    let shared = SharedArena::new();
    let start = |kind, fields: usize| {
        let mut out = Writer::default();
        out.array(2 + fields).uint(kind).bytes(&shared.group);
        out
    };
    let bytes = |out: &Writer| out.as_slice().to_vec();
    let valid = Request::Compare(shared.group, [0; 16]).encode();
    let oversized = vec![0; usize::try_from(MAX_MESSAGE_BYTES).unwrap() + 1];
    shared.arena.withstand("malformed requests", 64, async {
        let stranger = shared.stranger().await;
        let me = stranger.identity.id();
        let requests = [
            Vec::new(),
            vec![0xff; 100],
            vec![0x81; 100_000],
            valid[..valid.len() - 1].to_vec(),
            [&valid[..], &[0]].concat(),
            [&valid[..], &oversized].concat(),
            bytes(&start(5, 0)),
            // False numbers of changes, presences, bases and omitted parts.
            bytes(start(1, 2).array(usize::MAX)),
            bytes(start(1, 2).array(6 * 2_048).array(0)),
            bytes(start(1, 2).array(1).uint(0).array(0)),
            bytes(start(1, 2).array(0).array(usize::MAX)),
            bytes(start(1, 2).array(0).array(0).array(usize::MAX)),
            bytes(start(4, 7).bytes(&[0; 16]).array(usize::MAX)),
            stranger
                .roster()
                .presence(me, 0, &"n".repeat(1_000))
                .request(),
            stranger.roster().declaration(me, 1, 4_097).request(),
            stranger.roster().declaration(me, u64::MAX, 0).request(),
        ];
        for (index, request) in requests.iter().enumerate() {
            // The victim serves only a few requests of a guest at once, and drops the others unread.
            let guest = shared.stranger().await;
            assert_eq!(guest.ask(request).await, None, "request {index}");
            let response = eventually("a response", async || guest.ask(&valid).await);
            assert_eq!(response.await, Response::Unknown);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn stranger_learns_nothing_and_changes_nothing() {
    let shared = SharedArena::without_owner();
    let arena = &shared.arena;
    let witness = shared.subscriber(&shared.read_ticket).await;
    let before = roster_of_victim(&witness).await;
    arena.withstand("a stranger", 64, async {
        let stranger = shared.stranger().await;
        assert!(stranger.adversary.open(SYNC).await.is_none());
        // The victim drops a guest's requests beyond a few at once.
        let ask = async |request: &[u8]| {
            eventually("a response", async || stranger.ask(request).await).await
        };
        for roster in forgeries(&shared, &stranger) {
            assert_eq!(ask(&roster.request()).await, Response::Unknown);
        }
        for group in [shared.group, [7; 16]] {
            assert_eq!(
                ask(&Request::Compare(group, [0; 16]).encode()).await,
                Response::Unknown
            );
        }
        // Another node's proof, and a voucher that names only the honest node.
        let overheard = Redeemer::all(&shared.read_ticket, &Identity::numbered(0).id());
        let refusal = Response::Refused(TicketRefusal::Unknown);
        assert_eq!(ask(&overheard[0].request.encode()).await, refusal);
        assert_eq!(ask(&overheard[1].request.encode()).await, Response::Unknown);
    });
    assert_eq!(roster_of_victim(&witness).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_changes_nothing_by_requests_or_responses() {
    let shared = SharedArena::without_owner();
    let reader = shared.subscriber(&shared.read_ticket).await;
    let before = roster_of_victim(&reader).await;
    shared.arena.withstand("a reader", 64, async {
        let forgeries = forgeries(&shared, &reader);
        for roster in &forgeries {
            assert_eq!(without_addresses(&reader.merge(roster).await), before);
        }
        let mut responses: Vec<_> = forgeries.iter().map(RawRoster::response).collect();
        let mut difference = Writer::default();
        // An abridged roster that omits a part which does not exist.
        difference
            .array(9)
            .uint(8)
            .bytes(&[0; 16])
            .array(1)
            .bytes(&[7; 4]);
        responses.extend([
            [forgeries[0].after(&mut difference), vec![1]].concat(),
            Response::Agreed([0, usize::MAX >> 1].into())
                .encode()
                .to_vec(),
            Response::Refused(TicketRefusal::Revoked).encode().to_vec(),
            vec![0xff; 100],
            vec![0x81; 3 << 20],
        ]);
        reader.respond_with(responses).await;
    });
    assert_eq!(roster_of_victim(&reader).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_cannot_write_by_packed_blocks_pieces_or_rows() {
    let shared = SharedArena::new();
    let arena = &shared.arena;
    let database = arena.target.database;
    let subscribers = [
        ("reader", &shared.read_ticket, 404),
        ("writer", &shared.write_ticket, 200),
    ];
    for (name, ticket, status) in subscribers {
        let keys = ["packed", "pieces"].map(|it| format!("/{name}/{it}"));
        arena.withstand(name, 64, async {
            let subscriber = shared.subscriber(ticket).await;
            let mut author = BlockWriter::new(subscriber.identity.0, database);
            let [packed, split] = keys.each_ref().map(|it| author.next(it, b"1"));
            let mut peer = SyncPeer::over(subscriber.adversary, &arena.target).await;
            peer.begin_session(HELLO).await;
            peer.packs = true;
            assert!(peer.blocks(database, std::slice::from_ref(&packed)).await);
            for frame in pieces(&split) {
                peer.send_catch_up(frame).await;
            }
            let sent = (packed.bytes().len() + split.bytes().len()) as u64;
            peer.wait_until(|it| it.consumed == sent).await;
            round_trip(&mut peer).await;

            // The victim postpones its response to a reader until it has caught up with the writers.
            let offer = CatchUpFrame::Offer(author.next("/offered", b"1").dot());
            let response = eventually("a response to the offer", async || {
                peer.send_catch_up(offer.clone()).await;
                peer.received(|received| received.catch_up.front().cloned())
            });
            let is_declined = response.await == CatchUpFrame::Decline;
            assert_eq!(is_declined, name == "reader");
        });
        for key in keys {
            assert_eq!(arena.honest.read(&key).unwrap().status, status, "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_with_the_largest_counters_can_be_removed_after_a_restart() {
    let mut shared = SharedArena::without_owner();
    let honest_writers = rights(&shared.arena.victim);
    let writer = shared.subscriber(&shared.write_ticket).await;
    let me = writer.identity.id();
    let accomplice = Identity::numbered(1).id();
    shared.arena.withstand("largest counters", 64, async {
        let roster = writer
            .roster()
            .change(Change::last(me, Right::Write, me))
            .change(Change::last(accomplice, Right::Read, me))
            .presence(me, u32::MAX, "largest")
            .declaration(me, MAX_UINT, 4_096)
            .revocation(me, MAX_UINT);
        let response = format!("{:?}", writer.merge(&roster).await);
        for accepted in [
            "largest".to_owned(),
            format!("version: {MAX_UINT}"),
            format!("IssuedBefore({MAX_UINT})"),
        ] {
            assert!(response.contains(&accepted), "{accepted} is missing");
        }
        shared.arena.read_reports();
    });
    shared.restart_victim();
    let arena = &shared.arena;
    for peer in [me, accomplice] {
        run(
            &arena.victim,
            &["subscribers", "demo", "--remove", &peer.to_string()],
        );
    }
    arena.withstand("after the removal", 64, async {
        wait_for("the removals", || rights(&arena.honest) == honest_writers);
    });
}
