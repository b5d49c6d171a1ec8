//! What is said of a name: that a database is there, or that there is none.

use std::time::Duration;

use hoarder::controller::{RecordDone, RegistryError};
use hoarder::{Durability, FleetError, Input, PeerId, ReadOptions};
use kvdb::{DatabaseName, Key};

use crate::situations::with_database;
use crate::sockets::{close, create, fleet, three};
use crate::world::{World, name};

const PATIENCE: Duration = Duration::from_secs(5);

/// Cuts a node off from all others.
fn cut_off(world: &mut World, node: usize) {
    for other in (0..world.nodes.len()).filter(|other| *other != node) {
        world.cut.extend([(node, other), (other, node)]);
    }
}

/// What node 0 says in the end.
fn answer(world: &mut World, token: u64, input: Input) -> Result<RecordDone, RegistryError> {
    world.input(0, input);
    world.until("answered", 25, |world| world.records.contains_key(&token));
    world.records[&token]
}

/// For a token and a member.
type Change = fn(u64, PeerId) -> Input;

#[test]
fn a_change_that_was_not_confirmed_is_called_done_only_once_more_than_half_know_of_it() {
    let (mut world, database) = with_database(1, 5, 2);
    world.dropped.insert(database);
    let forgotten = world.nodes[4].peer;
    let create = |token, _: PeerId| {
        let (name, holders, durability) = (name("b"), 2, Durability::Local);
        Input::Create {
            token,
            name,
            holders,
            durability,
            patience: PATIENCE,
        }
    };
    let drop = |token, _: PeerId| Input::Drop {
        token,
        name: name("a"),
        patience: PATIENCE,
    };
    let forget = |token, peer: PeerId| Input::Forget {
        token,
        peer,
        patience: PATIENCE,
    };
    let changes: [(Change, RegistryError); 3] = [
        (create, RegistryError::Exists),
        (drop, RegistryError::NotThere),
        (forget, RegistryError::NotThere),
    ];
    for ((change, done), token) in changes.into_iter().zip([10, 20, 30]) {
        cut_off(&mut world, 0);
        for token in [token, token + 1] {
            assert_eq!(
                answer(&mut world, token, change(token, forgotten)),
                Err(RegistryError::Unconfirmed)
            );
        }
        world.input(0, change(token + 2, forgotten));
        world.cut.clear();
        world.until("it has spread", 5, |world| {
            world.records.contains_key(&(token + 2))
        });
        assert_eq!(world.records[&(token + 2)], Err(done));
    }
}

#[test]
fn a_member_that_has_compared_its_registry_knows_every_database_that_was_confirmed_before() {
    let mut world = World::up(1, 3);
    let compare = |token| Input::Compare {
        token,
        patience: PATIENCE,
    };
    // Nothing new reaches it, and then nothing at all.
    world.deaf.insert(0);
    let database = world.create(1, 1, "a", 2);
    world.until("created", 20, |world| world.records.contains_key(&1));
    assert_eq!(
        answer(&mut world, 2, compare(2)),
        Err(RegistryError::NotReady)
    );
    cut_off(&mut world, 0);
    world.deaf.clear();
    assert_eq!(
        answer(&mut world, 3, compare(3)),
        Err(RegistryError::NotReady)
    );
    assert!(!world.registry_seen(0, &database));
    world.cut.clear();
    assert_eq!(answer(&mut world, 4, compare(4)), Ok(RecordDone::Compared));
    assert!(world.registry_seen(0, &database));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_denied_only_by_a_member_that_can_know() {
    let mut members = three().await;
    let key = Key::parse("/k").unwrap();
    let options = ReadOptions {
        deadline: Duration::from_secs(60),
        ..ReadOptions::default()
    };
    for number in 0..10 {
        let name: DatabaseName = format!("d{number}").parse().unwrap();
        assert_eq!(
            fleet(&members[1]).get(&name, &key, options).await,
            Err(FleetError::NoDatabase)
        );
        create(&members[0], &name, 2).await;
        // Of the others one may not have heard of it yet.
        for member in &members {
            fleet(member).placement(&name).await.unwrap();
        }
    }
    let alone = members.pop().unwrap();
    close(&members).await;
    let nowhere: DatabaseName = "nowhere".parse().unwrap();
    let options = ReadOptions {
        deadline: Duration::from_secs(1),
        ..options
    };
    assert_eq!(
        fleet(&alone).get(&nowhere, &key, options).await,
        Err(FleetError::NotReady)
    );
    let not_ready = FleetError::Registry(RegistryError::NotReady);
    assert_eq!(
        fleet(&alone).placement(&nowhere).await,
        Err(not_ready.clone())
    );
    assert_eq!(fleet(&alone).drop_database(&nowhere).await, Err(not_ready));
    close(&[alone]).await;
}
