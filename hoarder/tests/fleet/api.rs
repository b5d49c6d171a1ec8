//! Conditions, retries, drops and drains through `Fleet`.

use std::collections::BTreeSet;
use std::time::Duration;

use harness::embedded::{Member, close, eventually, key};
use hoarder::controller::RegistryError;
use hoarder::{Durability, FleetError, ReadOptions, Serving, new_request};
use kvdb::{Batch, DatabaseName, Dot, Expiry, Op, OpOutcome, ReplicaId, WriteRefusal};

use crate::sockets::{read, settled, three, value, wait, write};

/// Both holders.
const BOTH: Durability = Durability::Require(2);

#[tokio::test(flavor = "multi_thread")]
async fn conditions_and_retries_work_through_every_member() {
    let members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    members[0].create(&name, 2).await;
    settled(&members, &name).await;
    let mut last: Option<Dot> = None;
    for (number, member) in members.iter().enumerate() {
        // Only the first put finds the key absent. Each later one replaces its predecessor.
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
                // On a slow machine, a retry may return the outcome of the first attempt.
                assert!(
                    matches!(put.ops[..], [OpOutcome::Put | OpOutcome::Repeated]),
                    "{:?}",
                    put.ops
                );
                last = put.dot;
            }
        }
        if number == 0 {
            // A retry through another member returns the first outcome, though the condition now
            // fails.
            let again = write(&members[2], &name, absent, BOTH).await.unwrap();
            assert_eq!((again.dot, again.ops), (last, vec![OpOutcome::Repeated]));
        }
    }
    let dot = last.unwrap();
    for member in &members {
        // Reads at a dot, confirmed reads, and both.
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
        // A read at an unknown dot times out.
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
    // Forwarding preserves seen dots, expiries and deletes. The condition keeps a failover from
    // creating a second sibling.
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
    check_serving(&members, &name).await;
    close(&members).await;
}

/// Each member reports that it serves the database, or which members do.
async fn check_serving(members: &[Member], name: &DatabaseName) {
    let holders = settled(members, name).await;
    let mut here = 0;
    for member in members {
        match member.fleet.serving(name).await.unwrap() {
            Serving::Here(database) => {
                assert!(holders.contains(&member.node.peer_id()) && database.name() == name);
                here += 1;
            }
            // The order depends on which holder responded last.
            Serving::There(others) => assert_eq!(BTreeSet::from_iter(others), holders),
            Serving::Stale(..) => panic!("all are there"),
        }
        let nowhere = member.fleet.serving(&"b".parse().unwrap()).await;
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
async fn recreated_database_is_empty_and_released_copies_are_deleted() {
    let members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    members[0].create(&name, 2).await;
    settled(&members, &name).await;
    write(&members[0], &name, Op::put(key("/old"), "v"), BOTH)
        .await
        .unwrap();
    let old = members[0].fleet.placement(&name).await.unwrap().database;

    eventually("the drop", async || {
        match members[1].fleet.drop_database(&name).await {
            // An earlier attempt succeeded but was not confirmed in time.
            Err(FleetError::Registry(RegistryError::NotThere)) => Ok(()),
            dropped => dropped,
        }
    })
    .await;
    for member in &members {
        eventually("the dropped data to be deleted", async || {
            match member.fleet.placement(&name).await {
                Err(FleetError::NoDatabase) if !has(member, old) => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }
    members[2].create(&name, 2).await;
    let holders = settled(&members, &name).await;
    for member in &members {
        assert_eq!(value(member, &name, &key("/old")).await, None);
    }
    write(&members[0], &name, Op::put(key("/new"), "v"), BOTH)
        .await
        .unwrap();

    // A drained holder hands off to the third member and deletes its copy.
    let placement = members[0].fleet.placement(&name).await.unwrap();
    assert_ne!(placement.database, old);
    let drained = members
        .iter()
        .find(|member| holders.contains(&member.node.peer_id()))
        .unwrap();
    drained.fleet.drain(true).await.unwrap();
    eventually("the released copy to be deleted", async || {
        !has(drained, placement.database)
    })
    .await;
    assert_eq!(value(drained, &name, &key("/new")).await.unwrap(), "v");
    // The handoff keeps the generation, so the member later gets the same database back.
    drained.fleet.drain(false).await.unwrap();
    wait("three holders", drained, &name, |placement| {
        placement.ready.contains(&drained.node.peer_id())
    })
    .await;
    let after = drained.fleet.placement(&name).await.unwrap();
    assert_eq!(after.database, placement.database);
    assert!(has(drained, placement.database) && !has(drained, old));
    close(&members).await;
}
