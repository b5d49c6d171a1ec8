//! Closing and reopening databases when there are more than the open limit.

use std::time::Duration;

use harness::embedded::{Member, close, eventually, key, open_node, wait_holders};
use hoarder::controller::Options;
use hoarder::{Durability, FleetError, ReadOptions, Serving};
use kvdb::{Database, DatabaseName};

/// The number of databases that a member may keep open.
const LIMIT: usize = 4;

fn numbered(number: usize) -> DatabaseName {
    format!("d{number}").parse().unwrap()
}

fn options() -> Options {
    let mut options = Options::default();
    options.membership.settle_window = Duration::ZERO;
    // A busy machine must not get a member declared dead.
    options.membership.indirect_after = Duration::from_secs(30);
    options.membership.dead_after = Duration::from_secs(60);
    options.max_open_databases = LIMIT;
    options
}

/// A fleet in which every member holds every database.
async fn start(size: u8, databases: usize) -> Vec<Member> {
    let members = Member::fleet(size.into(), options(), open_node).await;
    for number in 0..databases {
        members[0].create(&numbered(number), size).await;
    }
    for number in 0..databases {
        wait_holders(&members, &numbered(number), size.into()).await;
    }
    members
}

/// A write that waits for no other holder.
async fn put_local(member: &Member, number: usize, at: &str, value: &'static str) {
    let name = numbered(number);
    let key = key(at);
    eventually(at, async || {
        member
            .fleet
            .put(&name, &key, value, Durability::Local)
            .await
    })
    .await;
}

/// A write that two holders confirm.
async fn put_confirmed(member: &Member, number: usize, at: &str, value: &str) {
    let done = eventually(at, async || {
        member
            .fleet
            .put(
                &numbered(number),
                &key(at),
                value.to_owned(),
                Durability::Require(2),
            )
            .await
    })
    .await;
    assert_eq!(done.holders.len(), 2, "{done:?}");
}

/// Reads the member's own copy, retrying while the member forwards.
async fn read_own(member: &Member, number: usize, at: &str) -> Option<String> {
    let read = eventually(at, async || {
        let read = member
            .fleet
            .get(&numbered(number), &key(at), ReadOptions::default())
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

/// Opens the member's own copy. The handle prevents eviction.
async fn hold_open(member: &Member, number: usize) -> Database {
    eventually("a local handle", async || {
        match member.fleet.serving(&numbered(number)).await? {
            Serving::Here(database) => Ok(database),
            _ => Err(FleetError::NotReady),
        }
    })
    .await
}

/// Uses the other databases until this one is evicted.
async fn evict(member: &Member, number: usize, databases: usize) {
    let id = member
        .fleet
        .placement(&numbered(number))
        .await
        .unwrap()
        .database;
    let mut others = (0..databases).filter(|other| *other != number).cycle();
    eventually("the database to close", async || {
        let closed = member.node.durable(id).await.is_empty();
        if !closed {
            read_own(member, others.next().unwrap(), "/a").await;
        }
        closed
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_survive_the_open_database_limit() {
    const DATABASES: usize = 20;
    let members = start(2, DATABASES).await;
    let writer = |writer: usize| {
        let members = &members;
        async move {
            for round in 0..DATABASES {
                // Each writer visits the databases in its own order and alternates between members.
                let number = (writer * 7 + round * (2 * writer + 1)) % DATABASES;
                put_confirmed(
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
                let found = read_own(member, number, &format!("/{writer}/{round}")).await;
                assert_eq!(found.as_deref(), Some("kept"), "{number} at {at}");
            }
        }
    }
    close(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_reopens_a_closed_database_and_one_in_use_is_not_evicted() {
    let members = start(2, 8).await;
    put_confirmed(&members[0], 0, "/a", "1").await;
    let id = members[0]
        .fleet
        .placement(&numbered(0))
        .await
        .unwrap()
        .database;
    evict(&members[1], 0, 8).await;
    // A local write also reopens the other holder.
    put_local(&members[0], 0, "/b", "2").await;
    eventually("the database to reopen", async || {
        !members[1].node.durable(id).await.is_empty()
    })
    .await;
    eventually("the write", async || {
        read_own(&members[1], 0, "/b").await.as_deref() == Some("2")
    })
    .await;
    // A database with an open handle is never evicted.
    let watched = hold_open(&members[1], 0).await;
    for number in (1..8).chain(1..8) {
        read_own(&members[1], number, "/a").await;
    }
    assert!(!watched.is_closed());
    drop(watched);
    close(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_at_its_open_limit_forwards_reads() {
    let members = start(2, LIMIT + 1).await;
    put_confirmed(&members[0], LIMIT, "/a", "1").await;
    // Handles pin every slot.
    let mut watched = Vec::new();
    for number in 0..LIMIT {
        watched.push(hold_open(&members[1], number).await);
    }
    let read = eventually("read", async || {
        members[1]
            .fleet
            .get(&numbered(LIMIT), &key("/a"), ReadOptions::default())
            .await
    })
    .await;
    assert_eq!(
        (read.served_by, read.entry.is_some()),
        (members[0].node.peer_id(), true)
    );
    drop(watched);
    assert_eq!(
        read_own(&members[1], LIMIT, "/a").await.as_deref(),
        Some("1")
    );
    close(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_member_catches_up_on_closed_databases() {
    const DATABASES: usize = 10;
    let mut members = start(2, DATABASES).await;
    let away = members.pop().unwrap();
    away.close().await;
    for number in 0..DATABASES {
        put_local(&members[0], number, "/late", "1").await;
    }
    let back = Member::restart(away.dir, &members, options()).await;
    for number in 0..DATABASES {
        eventually("the missed write", async || {
            read_own(&back, number, "/late").await
        })
        .await;
    }
    assert!(back.fleet.open_databases().0 <= LIMIT);
    back.close().await;
    close(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_to_a_closed_database_reaches_live_and_restarted_holders() {
    const DATABASES: usize = 8;
    // A restart opens only the first databases, so this one stays closed.
    const LAST: usize = DATABASES - 1;
    let mut members = start(3, DATABASES).await;
    let away = members.pop().unwrap();
    away.close().await;
    let first = &members[0];
    let second = &members[1];
    for member in [first, second] {
        evict(member, LAST, DATABASES).await;
    }
    // The local write reopens the other running holder.
    put_local(first, LAST, "/missed", "1").await;
    eventually("the write", async || {
        read_own(second, LAST, "/missed").await
    })
    .await;
    // Both evict it again, although the third lacks the write.
    for member in [first, second] {
        evict(member, LAST, DATABASES).await;
    }
    let back = Member::restart(away.dir, &members, options()).await;
    eventually("the missed write", async || {
        read_own(&back, LAST, "/missed").await
    })
    .await;
    back.close().await;
    close(&members).await;
}
