//! More databases than may be open: idle ones are closed for others, and opened again when they are used.

use std::time::{Duration, Instant};

use hoarder::controller::Options;
use hoarder::{DatabaseSettings, Durability, Fleet, FleetError, ReadOptions, Serving};
use kvdb::{Database, DatabaseName, Key, NetworkOptions, Node, NodeOptions};
use tempfile::TempDir;

use crate::cluster::PATIENCE;

/// Databases that a member may have open.
const LIMIT: usize = 4;

struct Member {
    dir: TempDir,
    node: Node,
    fleet: Fleet,
}

fn name(number: usize) -> DatabaseName {
    format!("d{number}").parse().unwrap()
}

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

async fn node(dir: &TempDir) -> Node {
    let listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
    Node::open(NodeOptions::new(dir.path()).network(NetworkOptions {
        listen,
        ..NetworkOptions::default()
    }))
    .await
    .unwrap()
}

fn options(nodes: &[&Node]) -> Options {
    let mut options = Options {
        members: nodes.iter().map(|node| node.peer_id()).collect(),
        ..Options::default()
    };
    options.membership.settle_window = Duration::ZERO;
    // A machine that is busy makes nobody dead.
    options.membership.indirect_after = Duration::from_secs(30);
    options.membership.dead_after = Duration::from_secs(60);
    options.max_open_databases = LIMIT;
    options
}

/// Members that are connected with each other.
async fn members<const N: usize>() -> [Member; N] {
    let mut nodes: Vec<(Node, TempDir)> = Vec::new();
    for _ in 0..N {
        let dir = tempfile::tempdir().unwrap();
        let node = node(&dir).await;
        for (other, _) in &nodes {
            node.dial(other.listen_addresses()[0].clone())
                .await
                .unwrap();
        }
        nodes.push((node, dir));
    }
    let options = options(&nodes.iter().map(|(node, _)| node).collect::<Vec<_>>());
    let mut members = Vec::new();
    for (node, dir) in nodes {
        let fleet = Fleet::start(node.clone(), dir.path().to_owned(), options.clone())
            .await
            .unwrap();
        members.push(Member { dir, node, fleet });
    }
    members.try_into().ok().unwrap()
}

/// Tries again while the fleet is not ready, which never means that something was written, or while a confirmation is late.
async fn until<T>(what: &str, mut call: impl AsyncFnMut() -> Result<T, FleetError>) -> T {
    let begun = Instant::now();
    loop {
        match call().await {
            Ok(done) => return done,
            Err(error) if begun.elapsed() > PATIENCE => panic!("{what}: {error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Databases that all of them hold.
async fn create(members: &[Member], count: usize) {
    let settings = DatabaseSettings {
        holders: u8::try_from(members.len()).unwrap(),
        durability: None,
    };
    for number in 0..count {
        let made = until("made", async || {
            match members[0].fleet.create(&name(number), settings).await {
                Err(FleetError::Registry(hoarder::controller::RegistryError::Exists)) => Ok(()),
                other => other.map(|_| ()),
            }
        });
        made.await;
    }
    for member in members {
        for number in 0..count {
            until("all hold it", async || {
                match member.fleet.placement(&name(number)).await {
                    Ok(placement) if placement.ready.len() == members.len() => Ok(()),
                    _ => Err(FleetError::NotReady),
                }
            })
            .await;
        }
    }
}

/// A write that both have on disk.
async fn put(member: &Member, number: usize, at: &str, value: &str) {
    let done = until(at, async || {
        member
            .fleet
            .put(
                &name(number),
                &key(at),
                value.to_owned(),
                Durability::Require(2),
            )
            .await
    })
    .await;
    assert_eq!(done.holders.len(), 2, "{done:?}");
}

/// What a member itself has at a key; another one answers for it only while it has no room.
async fn own(member: &Member, number: usize, at: &str) -> Option<String> {
    let read = until(at, async || {
        let read = member
            .fleet
            .get(&name(number), &key(at), ReadOptions::default())
            .await?;
        if read.served_by == member.node.peer_id() {
            Ok(read)
        } else {
            Err(FleetError::NotReady)
        }
    });
    let read = read.await;
    read.entry
        .map(|entry| String::from_utf8(entry.value.to_vec()).unwrap())
}

/// A database that a member serves itself, once it has room for it. Nobody closes it while this is held.
async fn held(member: &Member, number: usize) -> Database {
    until("held open", async || {
        match member.fleet.serving(&name(number)).await? {
            Serving::Here(database) => Ok(database),
            _ => Err(FleetError::NotReady),
        }
    })
    .await
}

async fn close<const N: usize>(members: [Member; N]) {
    for member in members {
        member.fleet.close().await;
        member.node.close().await.unwrap();
    }
}

/// Uses the other databases until they have taken this one's room, and it is closed.
async fn crowd_out(member: &Member, number: usize, databases: usize) {
    let id = member
        .fleet
        .placement(&name(number))
        .await
        .unwrap()
        .database;
    let (begun, mut others) = (
        Instant::now(),
        (0..databases).filter(|other| *other != number).cycle(),
    );
    while !member.node.durable(id).await.is_empty() {
        own(member, others.next().unwrap(), "/a").await;
        assert!(begun.elapsed() < PATIENCE, "it stays open");
    }
}

/// Starts a member again, in its directory.
async fn start_again(dir: TempDir, others: &[&Member]) -> Member {
    let node = node(&dir).await;
    for other in others {
        node.dial(other.node.listen_addresses()[0].clone())
            .await
            .unwrap();
    }
    let nodes: Vec<&Node> = others
        .iter()
        .map(|other| &other.node)
        .chain([&node])
        .collect();
    let fleet = Fleet::start(node.clone(), dir.path().to_owned(), options(&nodes))
        .await
        .unwrap();
    Member { dir, node, fleet }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_databases_and_room_for_four_lose_nothing_under_concurrent_writers() {
    const DATABASES: usize = 20;
    let members: [Member; 2] = members().await;
    create(&members, DATABASES).await;
    let writer = |writer: usize| {
        let members = &members;
        async move {
            for round in 0..DATABASES {
                // Each goes through all of them on a way of its own, at both members in turn.
                let number = (writer * 7 + round * (2 * writer + 1)) % DATABASES;
                put(
                    &members[(writer + round) % 2],
                    number,
                    &format!("/{writer}/{round}"),
                    "kept",
                )
                .await;
                let (open, _) = members[round % 2].fleet.open_databases();
                assert!(open <= LIMIT, "{open} are open");
            }
        }
    };
    futures::future::join_all((0..4).map(writer)).await;
    for (at, member) in members.iter().enumerate() {
        assert!(
            member.fleet.open_databases().1 > 0,
            "none was closed at {at}"
        );
        for writer in 0..4 {
            for round in 0..DATABASES {
                let number = (writer * 7 + round * (2 * writer + 1)) % DATABASES;
                let found = own(member, number, &format!("/{writer}/{round}")).await;
                assert_eq!(found.as_deref(), Some("kept"), "{number} at {at}");
            }
        }
    }
    close(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_holder_is_woken_by_a_write_elsewhere_and_one_in_use_stays_open() {
    let members: [Member; 2] = members().await;
    create(&members, 8).await;
    put(&members[0], 0, "/a", "1").await;
    let id = members[0].fleet.placement(&name(0)).await.unwrap().database;
    crowd_out(&members[1], 0, 8).await;
    // A local write, which nobody waits for, gets there by itself.
    until("written", async || {
        members[0]
            .fleet
            .put(&name(0), &key("/b"), "2", Durability::Local)
            .await
    })
    .await;
    let begun = Instant::now();
    while members[1].node.durable(id).await.is_empty() {
        assert!(begun.elapsed() < PATIENCE, "it is not opened");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    until("arrived", async || {
        match own(&members[1], 0, "/b").await.as_deref() {
            Some("2") => Ok(()),
            _ => Err(FleetError::NotReady),
        }
    })
    .await;
    // Somebody watches it: it is not closed, whatever else is used.
    let watched = held(&members[1], 0).await;
    for number in (1..8).chain(1..8) {
        own(&members[1], number, "/a").await;
    }
    assert!(!watched.is_closed());
    drop(watched);
    close(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn for_a_holder_without_room_another_one_answers_in_time() {
    let members: [Member; 2] = members().await;
    create(&members, LIMIT + 1).await;
    put(&members[0], LIMIT, "/a", "1").await;
    // Somebody looks at as many as may be open: none of them can be closed for another one.
    let mut watched = Vec::new();
    for number in 0..LIMIT {
        watched.push(held(&members[1], number).await);
    }
    let read = until("read", async || {
        members[1]
            .fleet
            .get(&name(LIMIT), &key("/a"), ReadOptions::default())
            .await
    })
    .await;
    assert_eq!(
        (read.served_by, read.entry.is_some()),
        (members[0].node.peer_id(), true)
    );
    drop(watched);
    assert_eq!(own(&members[1], LIMIT, "/a").await.as_deref(), Some("1"));
    close(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_away_gets_what_was_written_to_databases_that_are_closed_by_now() {
    const DATABASES: usize = 10;
    let members: [Member; 2] = members().await;
    create(&members, DATABASES).await;
    let [stays, leaves] = members;
    leaves.fleet.close().await;
    leaves.node.close().await.unwrap();
    for number in 0..DATABASES {
        until("written", async || {
            stays
                .fleet
                .put(&name(number), &key("/late"), "1", Durability::Local)
                .await
        })
        .await;
    }
    let back = start_again(leaves.dir, &[&stays]).await;
    for number in 0..DATABASES {
        until("arrived", async || {
            let read = back
                .fleet
                .get(&name(number), &key("/late"), ReadOptions::default())
                .await?;
            let here = read.served_by == back.node.peer_id() && read.entry.is_some();
            if here {
                Ok(())
            } else {
                Err(FleetError::NotReady)
            }
        })
        .await;
    }
    assert!(back.fleet.open_databases().0 <= LIMIT);
    close([stays, back]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_database_is_woken_where_it_was_written_to_and_where_that_was_missed() {
    const DATABASES: usize = 8;
    // After a start the first ones are open: this one is closed everywhere by then.
    const LAST: usize = DATABASES - 1;
    let members: [Member; 3] = members().await;
    create(&members, DATABASES).await;
    let [first, second, away] = members;
    away.fleet.close().await;
    away.node.close().await.unwrap();
    for member in [&first, &second] {
        crowd_out(member, LAST, DATABASES).await;
    }
    // Nobody waits for anybody: the write wakes the other one that is there, by itself.
    until("written", async || {
        first
            .fleet
            .put(&name(LAST), &key("/missed"), "1", Durability::Local)
            .await
    })
    .await;
    until("arrived", async || {
        own(&second, LAST, "/missed")
            .await
            .ok_or(FleetError::NotReady)
    })
    .await;
    // Both close it again, though the third lacks something.
    for member in [&first, &second] {
        crowd_out(member, LAST, DATABASES).await;
    }
    let back = start_again(away.dir, &[&first, &second]).await;
    until("made good", async || {
        let read = back
            .fleet
            .get(&name(LAST), &key("/missed"), ReadOptions::default())
            .await?;
        let here = read.served_by == back.node.peer_id() && read.entry.is_some();
        if here {
            Ok(())
        } else {
            Err(FleetError::NotReady)
        }
    })
    .await;
    close([first, second, back]).await;
}
