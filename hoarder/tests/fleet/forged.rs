//! What others may claim to be or to have.

use std::time::Duration;

use bytes::Bytes;
use crdt::testing::FakeSigner;
use crdt::{Ed25519Signer, ReplicaId, Signer as _, VersionVector};
use hoarder::limits::MAX_WAITING_QUESTIONS;
use hoarder::membership::{Heard, public_key};
use hoarder::registry::{Claim, ClaimState, claim_key, registry_id};
use hoarder::wire::{Beat, Code, Cover, Frame, Purpose, Report};
use hoarder::{Durability, Epoch, Input, Output, StoreId};

use crate::situations::{confirm, with_database};
use crate::world::{QUESTION, SECOND, World};

/// Beats that say that a member goes.
const FLOOD: u64 = 10_000;

fn heard(world: &World, node: usize, worth: Heard) -> u64 {
    let now = Duration::from_millis(world.now - world.nodes[node].born);
    world.nodes[node]
        .controller
        .as_ref()
        .unwrap()
        .figures(now)
        .heard
        .get(&worth)
        .copied()
        .unwrap_or(0)
}

#[test]
fn situation_11_forged_beats_claims_and_frames_and_a_flood_of_them_change_nothing_and_are_counted()
{
    let (mut world, database) = with_database(1, 3, 2);
    let [serving, other] = world.ready(&database)[..] else {
        panic!()
    };
    let epoch = |world: &World| {
        world.nodes[serving]
            .controller
            .as_ref()
            .unwrap()
            .membership()
            .epoch()
    };
    let (before, store) = (epoch(&world), world.nodes[serving].disk.store);
    let stranger = Ed25519Signer::from_seed([99; 32]).public_key();
    let stranger_id = kvdb::net::gossip::peer_of(&stranger).unwrap();
    let victim = public_key(&world.nodes[other].peer).unwrap();
    // "I go", in the name of the other holder, by somebody who has not its key; and the stranger's own.
    for counter in 1..=FLOOD {
        let beat = Beat {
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
        let own = beat.signed(&FakeSigner(stranger));
        world.input(
            serving,
            Input::Beat(
                Beat {
                    member: victim,
                    ..own.clone()
                }
                .encode(),
            ),
        );
        world.input(serving, Input::Beat(own.encode()));
        world.input(serving, Input::Beat(Bytes::from_static(b"no beat")));
    }
    for worth in [Heard::Forged, Heard::Stranger, Heard::Malformed] {
        assert_eq!(heard(&world, serving, worth), FLOOD, "{worth:?}");
    }
    // A claim of somebody who is no member, and its word that it has everything: the real holder hangs.
    let claim = Claim {
        state: ClaimState::Ready,
        store: StoreId([9; 16]),
        was_ready: true,
        ever_ready: true,
    };
    world.input(
        serving,
        Input::Registry(vec![(
            claim_key(&database, &stranger_id).unwrap(),
            Some(claim.encode()),
        )]),
    );
    world.pause(other, 20 * SECOND);
    world.write(serving, 10, 10, database, Durability::Require(2));
    world.run(SECOND / 2);
    let all: VersionVector = world.replica(serving, &database).unwrap().vv.clone();
    world.input(serving, Input::Durable(database, stranger_id, all.clone()));
    let cover = Cover {
        attempt: 1,
        database,
        purpose: Purpose::HandOver,
        vv: all,
    };
    for frame in [
        Frame::Fallen { database, store },
        Frame::Cover(cover),
        Frame::State { id: 1, database },
    ] {
        world.input(serving, Input::Frame(stranger_id, frame));
    }
    world.run(3 * SECOND);
    assert!(
        world
            .replies
            .get(&10)
            .is_none_or(|(code, _)| *code != Code::Done),
        "a stranger's word is no copy"
    );
    assert_eq!(
        world.nodes[serving].disk.store, store,
        "it has started anew because a stranger said so"
    );
    world.until("the other one goes on", 60, |world| {
        world.ready(&database).len() == 2
    });
    world.until("all is as before", 60, |world| epoch(world) == before);
    world.write(serving, 11, 11, database, Durability::Require(2));
    world.until("answered", 15, |world| world.replies.contains_key(&11));
    assert_eq!(world.replies[&11].0, Code::Done, "{}", world.picture());
}

#[test]
fn an_answer_that_is_older_than_an_acknowledgement_is_no_loss() {
    let (mut world, _) = with_database(3, 3, 2);
    let registry = registry_id();
    // A member that has started anew asks what the others have of the registry, and again as long as it is not told.
    world.crash(0);
    world.start(0);
    let (peer, store) = (world.nodes[1].peer, world.nodes[1].disk.store);
    let mut now = Duration::ZERO;
    let controller = world.nodes[0].controller.as_mut().unwrap();
    let mut asked = |input: Input, step: u64| {
        now += Duration::from_secs(step);
        let outputs = controller.handle(input, now);
        assert!(
            !outputs
                .iter()
                .any(|output| matches!(output, Output::Send(_, Frame::Fallen { .. })))
        );
        let question = |output: &Output| match output {
            Output::Send(to, Frame::State { id, database })
                if (*to, *database) == (peer, registry) =>
            {
                Some(*id)
            }
            _ => None,
        };
        outputs.iter().find_map(question)
    };
    let mut all = VersionVector::default();
    let mut has = |seq| {
        all.raise(ReplicaId([7; 16]), seq);
        all.clone()
    };
    let answer = |id: Option<u64>, vv: VersionVector| {
        let report = Report {
            store,
            was_ready: true,
            ready: false,
            holders: 0,
            creator: None,
            vv,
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
    let questions = [asked(Input::Tick(0), 2), asked(Input::Tick(0), 2)];
    let [one, two, three] = [1, 2, 3].map(&mut has);
    // It writes on: each answer was given before the acknowledgement that has overtaken it.
    asked(Input::Durable(registry, peer, two.clone()), 0);
    let again = asked(answer(questions[0], one.clone()), 0);
    asked(Input::Durable(registry, peer, three.clone()), 0);
    let last = asked(answer(questions[1], two.clone()), 0);
    asked(answer(again, two), 0);
    asked(answer(last, three), 0);
}

#[test]
fn whoever_lets_go_never_says_that_it_has_less_than_it_had() {
    let (mut world, database) = with_database(4, 4, 2);
    confirm(&mut world, 0, 10, database, 2);
    let one = world.ready(&database)[0];
    let (had, asker) = (
        world.replica(one, &database).unwrap().vv.clone(),
        world.nodes[(one + 1) % 4].peer,
    );
    world.input(one, Input::Drain(true));
    while world.nodes[one]
        .controller
        .as_ref()
        .unwrap()
        .has_data(&database)
        || world.reports.last() != Some(&None)
    {
        assert!(world.now < 600 * SECOND, "it does not let go");
        world.run(1);
        world.input(
            one,
            Input::Frame(
                asker,
                Frame::State {
                    id: QUESTION,
                    database,
                },
            ),
        );
    }
    let less = |report: &&Report| !report.vv.dominates(&had);
    assert_eq!(world.reports.iter().flatten().find(less), None);
}

#[test]
fn so_many_questions_of_one_member_wait_until_they_can_be_answered() {
    let (mut world, database) = with_database(5, 3, 2);
    let [one, other] = world.ready(&database)[..] else {
        panic!()
    };
    let (me, peer) = (world.nodes[one].peer, world.nodes[other].peer);
    let now = Duration::from_millis(world.now - world.nodes[one].born);
    // A block that is not here yet.
    let mut vv = world.replica(one, &database).unwrap().vv.clone();
    vv.raise(ReplicaId([7; 16]), 1);
    let controller = world.nodes[one].controller.as_mut().unwrap();
    let mut answers = |input: Input| {
        let outputs = controller.handle(input, now);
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
        assert_eq!(answers(Input::Frame(peer, Frame::Cover(cover))), 0);
    }
    assert_eq!(
        answers(Input::Durable(database, me, vv)),
        MAX_WAITING_QUESTIONS
    );
}
