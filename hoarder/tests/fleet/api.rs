//! What `Fleet` offers, on real nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use hoarder::controller::RegistryError;
use hoarder::{Durability, FleetError, ReadOptions, Serving, new_request};
use kvdb::{Batch, DatabaseName, Dot, Expiry, Key, Op, OpOutcome, ReplicaId, WriteRefusal};

use crate::sockets::{
    Member, close, create, fleet, read, settled, three, until, value, wait, write,
};

/// With all holders that there are to be.
const BOTH: Durability = Durability::Require(2);

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn situation_05_conditions_are_right_whichever_node_is_asked_and_a_retry_gets_the_first_outcome()
 {
    let members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    create(&members[0], &name, 2).await;
    settled(&members, &name).await;
    let mut last: Option<Dot> = None;
    for (number, member) in members.iter().enumerate() {
        // Of the three only the first finds nothing; each of them replaces what the one before it has put.
        let absent =
            Batch::from(Op::put(key("/c"), format!("{number}")).if_absent()).request(new_request());
        let put = write(member, &name, absent.clone(), BOTH).await;
        match last {
            None => last = put.unwrap().dot,
            Some(dot) => {
                let refusal = WriteRefusal::Condition {
                    key: key("/c"),
                    current: Some(dot),
                };
                assert_eq!(put, Err(FleetError::Refused(refusal.into())));
                let matched = Op::put(key("/c"), format!("{number}")).if_match(dot);
                let put = write(member, &name, matched, BOTH).await.unwrap();
                assert_eq!(put.holders.len(), 2);
                // On a slow machine the call may have been tried again, and so be answered by its own first attempt.
                assert!(
                    matches!(put.ops[..], [OpOutcome::Put | OpOutcome::Repeated]),
                    "{:?}",
                    put.ops
                );
                last = put.dot;
            }
        }
        if number == 0 {
            // A retry through another node gets the first outcome, though its condition does not hold any more.
            let again = write(&members[2], &name, absent, BOTH).await.unwrap();
            assert_eq!((again.dot, again.ops), (last, vec![OpOutcome::Repeated]));
        }
    }
    let dot = last.unwrap();
    for member in &members {
        // At the dot of the last write, and with everything that was confirmed before.
        for (at, confirmed) in [(Some(dot), false), (None, true), (Some(dot), true)] {
            let read = read(
                member,
                &name,
                &key("/c"),
                ReadOptions {
                    at,
                    confirmed,
                    ..ReadOptions::default()
                },
            )
            .await
            .unwrap();
            assert_eq!(read.entry.unwrap().dot, dot);
        }
        // A dot that nobody has is waited for, and not taken for there.
        let nowhere = Dot {
            replica: ReplicaId([9; 16]),
            seq: 1,
        };
        let options = ReadOptions {
            at: Some(nowhere),
            deadline: Duration::from_millis(500),
            ..ReadOptions::default()
        };
        assert_eq!(
            read(member, &name, &key("/c"), options).await,
            Err(FleetError::Behind { dot: nowhere })
        );
    }
    // Dots seen, expiries and deletes arrive as they were meant. The condition has one holder only put the sibling, however slow
    // it is to answer: without it the next one is asked, and there may be two.
    let expiry = Expiry::at_unix_ms(1 << 60);
    let sibling = Op::put_until(key("/c"), "b", expiry.unwrap())
        .seen([])
        .if_match(dot);
    write(&members[1], &name, sibling, BOTH).await.unwrap();
    let confirmed = ReadOptions {
        confirmed: true,
        ..ReadOptions::default()
    };
    let entry = read(&members[2], &name, &key("/c"), confirmed)
        .await
        .unwrap()
        .entry
        .unwrap();
    assert_eq!(
        (entry.value.as_ref(), entry.expiry, entry.siblings),
        (b"b".as_ref(), expiry, 2)
    );
    let gone = write(&members[0], &name, Op::delete(key("/none")), BOTH)
        .await
        .unwrap();
    assert_eq!((gone.dot, gone.ops), (None, vec![OpOutcome::Absent]));
    write(&members[0], &name, Op::delete(key("/c")), BOTH)
        .await
        .unwrap();
    assert_eq!(value(&members[0], &name, &key("/c")).await, None);
    serving_is_told(&members, &name).await;
    close(&members).await;
}

/// Each node says that it serves, or who does; and says so when there is no such database.
async fn serving_is_told(members: &[Member], name: &DatabaseName) {
    let holders = settled(members, name).await;
    let mut here = 0;
    for member in members {
        match fleet(member).serving(name).await.unwrap() {
            Serving::Here(database) => {
                assert!(holders.contains(&member.node.peer_id()) && database.name() == name);
                here += 1;
            }
            // Whoever answered last is asked first, so the order is not that of the placement.
            Serving::There(others) => assert_eq!(BTreeSet::from_iter(others), holders),
            Serving::Stale(..) => panic!("all are there"),
        }
        let nowhere = fleet(member).serving(&"b".parse().unwrap()).await;
        assert!(
            matches!(nowhere, Err(FleetError::NoDatabase)),
            "{nowhere:?}"
        );
    }
    assert_eq!(here, 2);
}

fn has(member: &Member, id: kvdb::DatabaseId) -> bool {
    member
        .node
        .databases()
        .unwrap()
        .iter()
        .any(|info| info.id == id)
}

#[tokio::test(flavor = "multi_thread")]
async fn situation_13_a_name_dropped_and_made_again_begins_anew_everywhere_and_what_is_let_go_of_is_deleted()
 {
    let members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    create(&members[0], &name, 2).await;
    settled(&members, &name).await;
    write(&members[0], &name, Op::put(key("/old"), "v"), BOTH)
        .await
        .unwrap();
    let old = fleet(&members[0]).placement(&name).await.unwrap().database;

    until("it is dropped", async || {
        match fleet(&members[1]).drop_database(&name).await {
            // By an earlier attempt that was not confirmed in time.
            Err(FleetError::Registry(RegistryError::NotThere)) => Ok(()),
            dropped => dropped,
        }
    })
    .await;
    for member in &members {
        until(
            "the dropped database is gone, with its data",
            async || match fleet(member).placement(&name).await {
                Err(FleetError::NoDatabase) if !has(member, old) => Ok(()),
                other => Err(other),
            },
        )
        .await;
    }
    create(&members[2], &name, 2).await;
    let holders = settled(&members, &name).await;
    for member in &members {
        assert_eq!(value(member, &name, &key("/old")).await, None);
    }
    write(&members[0], &name, Op::put(key("/new"), "v"), BOTH)
        .await
        .unwrap();

    // A holder that is drained hands over to the third, and then deletes its copy; the others still have everything.
    let placement = fleet(&members[0]).placement(&name).await.unwrap();
    assert_ne!(placement.database, old);
    let drained = members
        .iter()
        .find(|member| holders.contains(&member.node.peer_id()))
        .unwrap();
    fleet(drained).drain(true).await.unwrap();
    until("what was let go of is deleted", async || {
        if has(drained, placement.database) {
            Err(())
        } else {
            Ok(())
        }
    })
    .await;
    assert_eq!(value(drained, &name, &key("/new")).await.unwrap(), "v");
    // No generation has ended by that: wanted again, it takes the same database in.
    fleet(drained).drain(false).await.unwrap();
    wait("three holders", drained, &name, |placement| {
        placement.ready.contains(&drained.node.peer_id())
    })
    .await;
    let after = fleet(drained).placement(&name).await.unwrap();
    assert_eq!(after.database, placement.database);
    assert!(has(drained, placement.database) && !has(drained, old));
    close(&members).await;
}
