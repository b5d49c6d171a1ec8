//! A member that was declared gone for good, and comes back.

use std::time::Duration;

use hoarder::claims::Readiness;
use hoarder::controller::{RecordDone, RegistryError};
use hoarder::limits::MAX_MEMBERS;
use hoarder::registry::registry_id;
use hoarder::wire::Code;
use hoarder::{Durability, Input, PeerId};

use crate::situations::{confirm, placed, with_database};
use crate::world::{SECOND, World};

#[test]
fn a_member_that_was_forgotten_while_it_was_away_claims_confirms_and_serves_nothing_any_more() {
    let (mut world, database) = with_database(27, 3, 2);
    let away = world.ready(&database)[0];
    let (peer, others) = (world.nodes[away].peer, [(away + 1) % 3, (away + 2) % 3]);
    for other in others {
        world.cut.extend([(away, other), (other, away)]);
    }
    world.run(10 * SECOND);
    world.input(
        others[0],
        Input::Forget {
            token: 10,
            peer,
            patience: Duration::from_secs(10),
        },
    );
    world.until("the others go on without it", 60, |world| {
        others
            .iter()
            .all(|node| world.ready(&database).contains(node))
    });
    world.cut.clear();
    let is_member = |world: &World| world.nodes[away].controller.as_ref().unwrap().is_member();
    world.until("it hears of that", 30, |world| {
        !is_member(world) && placed(world, &database)
    });

    let written = |world: &World| world.nodes[away].disk.replicas[&registry_id()].log.len();
    let before = written(&world);
    world.write(away, 11, 11, database, Durability::Local);
    assert_eq!(
        world.replies[&11].0,
        Code::NotReady,
        "at once: nobody would take it"
    );
    world.create(away, 12, "b", 2);
    assert_eq!(world.records[&12], Err(RegistryError::NotReady));
    world.run(120 * SECOND);
    assert_eq!(
        (written(&world), world.readiness(away, &database)),
        (before, Readiness::None),
        "{}",
        world.picture()
    );
    confirm(&mut world, others[1], 13, database, 2);
    // Nor does a restart make it a member.
    world.crash(away);
    world.start(away);
    world.run(60 * SECOND);
    assert!(!is_member(&world) && written(&world) == before);
}

/// Somebody who is never there.
fn stranger(number: usize) -> PeerId {
    let mut seed = [99; 32];
    seed[..8].copy_from_slice(&number.to_le_bytes());
    kvdb::net::gossip::peer_of(&crdt::Signer::public_key(&crdt::Ed25519Signer::from_seed(
        seed,
    )))
    .unwrap()
}

#[test]
fn so_many_members_can_be_added_and_not_one_more() {
    let mut world = World::up(29, 3);
    let patience = Duration::from_secs(10);
    for (known, refused) in [(MAX_MEMBERS - 1, false), (MAX_MEMBERS, true)] {
        world.options.members.extend((3..known).map(stranger));
        world.crash(0);
        world.start(0);
        world.run(SECOND);
        world.input(
            0,
            Input::AddMember {
                token: 10,
                peer: stranger(known),
                patience,
            },
        );
        assert_eq!(
            world.records.remove(&10) == Some(Err(RegistryError::TooManyMembers)),
            refused,
            "{known} are known"
        );
    }
}

#[test]
fn one_that_was_added_and_forgotten_before_all_knew_it_is_written_of_no_more() {
    let (mut world, _) = with_database(28, 3, 2);
    let (peer, patience) = (stranger(0), Duration::from_secs(10));
    // One of the old members does not hear of it.
    world.cut.extend([(2, 0), (0, 2), (2, 1), (1, 2)]);
    world.input(
        0,
        Input::AddMember {
            token: 10,
            peer,
            patience,
        },
    );
    world.run(2 * SECOND);
    assert_eq!(world.records[&10], Ok(RecordDone::Added));
    world.input(
        0,
        Input::Forget {
            token: 11,
            peer,
            patience,
        },
    );
    world.run(2 * SECOND);
    world.cut.clear();
    world.run(60 * SECOND);
    let written = |world: &World| world.nodes[2].disk.replicas[&registry_id()].log.len();
    let before = written(&world);
    world.run(60 * SECOND);
    assert_eq!(written(&world), before);
}
