//! Forged, reordered and excessive fleet messages.

use std::time::Duration;

use crdt::{ReplicaId, VersionVector};
use hoarder_proto::limits::MAX_WAITING_QUESTIONS;
use hoarder_proto::membership::Heard;
use hoarder_proto::registry::{Claim, ClaimState, claim_key, registry_id};
use hoarder_proto::wire::{Code, Cover, Frame, Heartbeat, Purpose, Report};
use hoarder_proto::{Epoch, Input, Output, StoreId};

use super::harness::{Harness, SECOND, Write, key};
use crate::node::Node;

const FLOOD: u64 = 10_000;
const WRITER: ReplicaId = ReplicaId([7; 16]);

#[test]
fn forged_heartbeats_claims_and_frames_have_no_effect() {
    let (mut fleet, database) = Harness::with_database(1, 3, 2);
    let [server, other] = fleet.holders(database);
    let epoch = |fleet: &Harness| fleet.controller(server).membership().epoch();
    let before = epoch(&fleet);
    let store = fleet.store(server);
    let stranger = Node::new(0, 99);
    for counter in 1..=FLOOD {
        let leaving = Heartbeat {
            member: [0; 32],
            boot: 5,
            counter: counter + 1_000_000,
            capacity: 1,
            draining: false,
            stuck: false,
            leaving: true,
            view: Epoch([0; 16]),
            clock_ms: 0,
            signature: [0; 64],
        };
        let own = leaving.signed(&stranger.signer);
        let forged = Heartbeat {
            member: fleet.world.nodes[other].signer.0,
            ..own.clone()
        };
        for bytes in [forged.encode(), own.encode(), "garbage".into()] {
            fleet.input(server, Input::Beat(bytes));
        }
    }
    let stats = fleet.controller(server).figures(fleet.uptime(server));
    for result in [Heard::Forged, Heard::Stranger, Heard::Malformed] {
        assert_eq!(stats.heard[&result], FLOOD, "{result:?}");
    }

    // The non-member claims the database and acknowledges a write while the real holder hangs.
    let claim = Claim {
        state: ClaimState::Ready,
        store: StoreId([9; 16]),
        was_ready: true,
        ever_ready: true,
    };
    let key = claim_key(&database, &stranger.peer).unwrap();
    fleet.input(server, Input::Registry(vec![(key, Some(claim.encode()))]));
    fleet.pause(other, 20 * SECOND);
    let write = fleet.write(server, database, Write::require(2));
    fleet.run(SECOND / 2);
    let vv = fleet.vv(server, database);
    fleet.input(server, Input::Durable(database, stranger.peer, vv.clone()));
    let cover = Cover {
        attempt: 1,
        database,
        purpose: Purpose::HandOver,
        vv,
    };
    for frame in [
        Frame::Fallen { database, store },
        Frame::Cover(cover),
        Frame::State { id: 1, database },
    ] {
        fleet.input(server, Input::Frame(stranger.peer, frame));
    }
    fleet.run(3 * SECOND);
    assert_ne!(fleet.code(write), Some(Code::Done));
    assert_eq!(fleet.store(server), store);
    fleet.until_ready(database, 2, 60);
    fleet.until(60, |fleet| epoch(fleet) == before);
    fleet.confirm(server, database, 2);
}

#[test]
fn report_overtaken_by_an_acknowledgement_is_not_a_rollback() {
    let (mut fleet, _) = Harness::with_database(3, 3, 2);
    let registry = registry_id();
    // A restarted member requests each peer's registry state until it gets a report.
    fleet.restart(0);
    let peer = fleet.peer(1);
    let store = fleet.store(1);
    let mut now = fleet.uptime(0);
    let controller = fleet.controller_mut(0);
    // Returns the id of the request that the input causes.
    let mut handle = |input, seconds| {
        now += Duration::from_secs(seconds);
        let mut request = None;
        for output in controller.handle(input, now) {
            match output {
                Output::Send(_, Frame::Fallen { .. }) => panic!("reported a rollback"),
                Output::Send(to, Frame::State { id, database })
                    if (to, database) == (peer, registry) =>
                {
                    request = request.or(Some(id));
                }
                _ => {}
            }
        }
        request
    };
    let vv = |seq| VersionVector::from_iter([(WRITER, seq)]);
    let report = |id: Option<u64>, seq| {
        let report = Report {
            store,
            was_ready: true,
            ready: false,
            holders: 0,
            creator: None,
            vv: vv(seq),
        };
        Input::Frame(
            peer,
            Frame::StateIs {
                id: id.unwrap(),
                database: registry,
                report: Some(report),
            },
        )
    };
    let first = handle(Input::Tick(0), 2);
    let second = handle(Input::Tick(0), 2);
    handle(Input::Durable(registry, peer, vv(2)), 0);
    let third = handle(report(first, 1), 0);
    handle(Input::Durable(registry, peer, vv(3)), 0);
    let fourth = handle(report(second, 2), 0);
    handle(report(third, 2), 0);
    handle(report(fourth, 3), 0);
}

#[test]
fn pending_cover_requests_are_limited_per_member() {
    let (mut fleet, database) = Harness::with_database(5, 3, 2);
    let holders @ [node, _] = fleet.holders(database);
    let [me, peer] = holders.map(|node| fleet.peer(node));
    let now = fleet.uptime(node);
    let mut vv = fleet.vv(node, database);
    vv.raise(WRITER, 1);
    let mut responses = |input| {
        let outputs = fleet.controller_mut(node).handle(input, now);
        outputs
            .iter()
            .filter(|output| matches!(output, Output::Send(to, Frame::Covered(_)) if *to == peer))
            .count()
    };
    for attempt in 0..=MAX_WAITING_QUESTIONS as u64 {
        let cover = Cover {
            attempt,
            database,
            purpose: Purpose::Confirm,
            vv: vv.clone(),
        };
        assert_eq!(responses(Input::Frame(peer, Frame::Cover(cover))), 0);
    }
    assert_eq!(
        responses(Input::Durable(database, me, vv)),
        MAX_WAITING_QUESTIONS
    );
}

#[test]
fn response_for_an_earlier_process_does_not_complete_a_new_call() {
    let (mut fleet, db) = Harness::with_database(35, 3, 2);
    let caller = fleet.non_holder(db);
    let holders = fleet.ready(db);
    for _ in 0..10 {
        // Neither write can be confirmed until both are pending. Each is the first call of its process.
        fleet.faults().lagging.extend(&holders);
        let [_, write] = [(); 2].map(|()| {
            fleet.restart(caller);
            fleet.until(5, |fleet| fleet.controller(caller).serving(&db).len() == 2);
            let write = fleet.write(caller, db, Write::require(2));
            fleet.run(50);
            write
        });
        fleet.faults().lagging.clear();
        let dot = fleet.await_done(write, 15).dot;
        let stored = fleet.world.versions(holders[0], &db, &key(write)).unwrap();
        assert_eq!(dot, Some(stored[0].dot));
    }
}
