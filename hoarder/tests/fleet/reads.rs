//! Listings and watches at a member that does not hold the database, on real nodes.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use harness::embedded::{Member, close, eventually, in_time, key, open_node};
use hoarder::read::{FailureKind, Reader, StreamDemand, StreamKind};
use hoarder::{Durability, FleetError, ReadOptions, Reading};
use kvdb::{
    Batch, DatabaseName, Dot, Key, ListItem, ListOptions, Op, Prefix, ReplicaId, WatchChange,
    WatchEvent, WatchFrom, WatchOptions, WatchToken,
};

use crate::sockets::{read, settled, three, write};

const UNKNOWN: Dot = Dot {
    replica: ReplicaId([9; 16]),
    seq: 1,
};
const BOTH: Durability = Durability::Require(2);
/// More than a page, and more than the buffers take.
const KEYS: usize = 20_000;

/// Collects a listing, which must be complete.
async fn all(reading: Reading<ListItem>) -> Vec<String> {
    let text = |item| match item {
        Ok(ListItem::Entry(entry)) => {
            format!("{}={}", entry.key, String::from_utf8_lossy(&entry.value))
        }
        Ok(ListItem::CommonPrefix(prefix)) => format!("{prefix}/"),
        Err(error) => panic!("{error}"),
    };
    reading.map(text).collect().await
}

async fn next(watch: &mut Reading<WatchEvent>) -> WatchEvent {
    in_time(watch.next()).await.unwrap().unwrap()
}

/// The next event, which must be a put.
async fn put(watch: &mut Reading<WatchEvent>) -> (Key, Option<Bytes>) {
    match next(watch).await.change {
        WatchChange::Put(put) => (put.key, put.value),
        other => panic!("{other:?}"),
    }
}

/// Fills a database with two holders, and returns the non-holder.
async fn filled(members: &[Member], name: &DatabaseName) -> usize {
    members[0].create(name, 2).await;
    settled(members, name).await;
    for start in (0..KEYS).step_by(5_000) {
        let keys = start..start + 5_000;
        let batch = keys.fold(Batch::new(), |batch, number| {
            // The condition keeps a failover from writing twice.
            batch.op(Op::put(key(&format!("/k/{number:05}")), format!("{number}")).if_absent())
        });
        write(&members[0], name, batch, BOTH).await.unwrap();
    }
    let holders = members[0].fleet.placement(name).await.unwrap().ready;
    members
        .iter()
        .position(|member| !holders.contains(&member.node.peer_id()))
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn non_holder_forwards_listings_and_watches() {
    let members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    let outside = filled(&members, &name).await;
    let reader = &members[outside].fleet;
    let me = members[outside].node.peer_id();
    let wanted: Vec<String> = (0..KEYS)
        .map(|number| format!("/k/{number:05}={number}"))
        .collect();
    let confirmed = ReadOptions {
        confirmed: true,
        ..ReadOptions::default()
    };
    let listing = async |list: &ListOptions| {
        eventually("a listing", async || {
            reader.list(&name, list.clone(), confirmed).await
        })
        .await
    };
    let listed = listing(&ListOptions::new(Prefix::root())).await;
    assert!(listed.served_by() != me && !listed.is_stale());
    assert_eq!(all(listed).await, wanted);
    assert_eq!(
        all(listing(&ListOptions::new(Prefix::root()).delimiter()).await).await,
        ["/k/"]
    );
    let after = ListOptions::new(Prefix::root())
        .after(Some("/k/19997".parse().unwrap()))
        .keys_only();
    assert_eq!(all(listing(&after).await).await, ["/k/19998=", "/k/19999="]);

    // A stalled listing blocks nothing, and completes later.
    let slow = listing(&ListOptions::new(Prefix::root())).await;
    let watch = WatchOptions::new(Prefix::parse("/w").unwrap()).from(WatchFrom::List);
    let mut watch = eventually("a watch", async || {
        reader
            .watch(&name, watch.clone(), ReadOptions::default())
            .await
    })
    .await;
    assert_eq!(next(&mut watch).await.change, WatchChange::Listed);
    let dot = write(
        &members[0],
        &name,
        Op::put(key("/w/1"), "one").if_absent(),
        BOTH,
    )
    .await
    .unwrap()
    .dot
    .unwrap();
    assert_eq!(
        put(&mut watch).await,
        (key("/w/1"), Some(Bytes::from_static(b"one")))
    );
    write(&members[0], &name, Op::delete(key("/w/1")), BOTH)
        .await
        .unwrap();
    let deleted = next(&mut watch).await;
    assert_eq!(deleted.change, WatchChange::Deleted(key("/w/1")));
    assert_eq!(all(slow).await, wanted);

    check_siblings_and_waits(&members, outside, &name, dot).await;
    check_watch_resumption(&members, outside, &name, deleted.token.unwrap()).await;
}

async fn check_siblings_and_waits(
    members: &[Member],
    outside: usize,
    name: &DatabaseName,
    dot: Dot,
) {
    let reader = &members[outside].fleet;
    let me = members[outside].node.peer_id();
    let first = read(&members[1], name, &key("/k/00000"), ReadOptions::default())
        .await
        .unwrap()
        .entry
        .unwrap()
        .dot;
    let sibling = Op::put(key("/k/00000"), "other").seen([]).if_match(first);
    let written = write(&members[1], name, sibling, BOTH)
        .await
        .unwrap()
        .dot
        .unwrap();
    let at = ReadOptions {
        at: Some(written),
        ..ReadOptions::default()
    };
    let siblings = eventually("siblings", async || {
        reader.siblings(name, &key("/k/00000"), at).await
    })
    .await;
    let mut values: Vec<&[u8]> = siblings.iter().map(|entry| entry.value.as_ref()).collect();
    values.sort_unstable();
    assert_eq!(values, [&b"0"[..], b"other"]);
    let holder = eventually("a dot", async || {
        reader.wait_for(name, dot, Duration::from_secs(10)).await
    })
    .await;
    assert_ne!(holder, me);
    let at = ReadOptions {
        at: Some(UNKNOWN),
        deadline: Duration::from_secs(5),
        ..ReadOptions::default()
    };
    let behind = eventually("a response", async || {
        match reader
            .list(name, ListOptions::new(Prefix::root()), at)
            .await
        {
            // An overloaded machine may miss the deadline.
            Err(late @ FleetError::NotReady) => Err(late),
            outcome => Ok(outcome),
        }
    });
    assert_eq!(
        behind.await.unwrap_err(),
        FleetError::Behind { dot: UNKNOWN }
    );
    let missing = reader
        .list(
            &"none".parse().unwrap(),
            ListOptions::new(Prefix::root()),
            ReadOptions::default(),
        )
        .await;
    assert_eq!(missing.unwrap_err(), FleetError::NoDatabase);
}

/// A watch resumes only from a valid token, and moves when its holder stops.
async fn check_watch_resumption(
    members: &[Member],
    outside: usize,
    name: &DatabaseName,
    token: WatchToken,
) {
    let reader = &members[outside].fleet;
    let from = async |token: WatchToken| {
        let watch = WatchOptions::new(Prefix::parse("/w").unwrap()).from(WatchFrom::Token(token));
        match reader.watch(name, watch, ReadOptions::default()).await {
            Err(late @ FleetError::NotReady) => Err(late),
            outcome => Ok(outcome),
        }
    };
    let strange: WatchToken = format!("5-{UNKNOWN}-00000000000000ff").parse().unwrap();
    assert_eq!(
        eventually("a response", async || from(strange).await)
            .await
            .unwrap_err(),
        FleetError::TooOld
    );
    let mut watch = eventually("a watch", async || from(token).await)
        .await
        .unwrap();
    write(
        &members[0],
        name,
        Op::put(key("/w/2"), "two").if_absent(),
        BOTH,
    )
    .await
    .unwrap();
    assert_eq!(put(&mut watch).await.0, key("/w/2"));
    let server = members
        .iter()
        .find(|member| member.node.peer_id() == watch.served_by())
        .unwrap();
    server.close().await;
    write(
        &members[outside],
        name,
        Op::put(key("/w/3"), "three"),
        Durability::Local,
    )
    .await
    .unwrap();
    assert_eq!(put(&mut watch).await.0, key("/w/3"));
    assert_ne!(watch.served_by(), server.node.peer_id());
    let mut resumed = eventually("a watch", async || from(token).await)
        .await
        .unwrap();
    assert_eq!(put(&mut resumed).await.0, key("/w/2"));
    close(members).await;
    let end = in_time(watch.collect::<Vec<_>>()).await;
    assert!(
        matches!(end.last(), Some(Err(FleetError::CutShort { .. }))),
        "{end:?}"
    );
}

/// Checks every query against a database whose only key is `/k`, with two siblings by `author`.
async fn check_queries(reader: &Reader, dot: Dot, author: kvdb::PeerId) {
    let k = key("/k");
    let long = Duration::from_secs(30);
    let entry = reader.get(&k).await.unwrap().value.unwrap();
    assert_eq!((entry.dot, entry.siblings), (dot, 2));
    let at = reader.clone().at(dot, long);
    assert_eq!(at.get(&k).await.unwrap().value.as_ref(), Some(&entry));
    assert_eq!(at.get(&key("/none")).await.unwrap().value, None);
    let siblings = reader.siblings(&k).await.unwrap().value;
    assert_eq!((siblings.len(), siblings[0].author), (2, Some(author)));
    assert_eq!(reader.stats().await.unwrap().value.stats.keys, 1);
    assert_eq!(
        reader.wait(dot, Some(2), long).await.unwrap().value.len(),
        2
    );
    let too_many = reader.wait(dot, Some(9), Duration::ZERO).await;
    assert_eq!(too_many.unwrap_err().kind, FailureKind::NotHeld);
    let missing = reader.clone().at(Dot { seq: 99, ..dot }, Duration::ZERO);
    assert_eq!(
        missing.get(&k).await.unwrap_err().kind,
        FailureKind::NotCovered
    );

    let conflicts = reader.list(ListOptions::new(Prefix::root()).conflicts());
    let conflicts: Vec<_> = conflicts.await.unwrap().value.collect().await;
    assert_eq!(conflicts, [Ok(ListItem::Entry(entry.clone()))]);

    let options = WatchOptions::new(Prefix::root()).from(WatchFrom::List);
    let watch = reader.watch(options.clone(), None).await.unwrap().value;
    let updates: Vec<_> = watch
        .take(3)
        .map(|item| item.unwrap().value)
        .collect()
        .await;
    assert_eq!(updates[0].change, None);
    assert_eq!(updates[1].expiry, Some(entry.expiry.unwrap()));
    assert_eq!(updates[2].change, Some(WatchChange::Listed));
    let resumed = reader.watch(options, updates[2].cursor.clone()).await;
    let first = resumed.unwrap().value.next().await.unwrap().unwrap();
    assert!(first.value.cursor.is_some(), "resumed without a listing");
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_gives_the_same_results_locally_and_through_any_member() {
    let members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    members[0].create(&name, 2).await;
    settled(&members, &name).await;
    let put = Op::put_for(key("/k"), "v", Duration::from_secs(3_600)).seen([]);
    write(&members[0], &name, put.clone(), BOTH).await.unwrap();
    let done = write(&members[0], &name, put, BOTH).await.unwrap();
    for member in &members {
        let reader = member.fleet.reader(&name, ReadOptions::default());
        check_queries(&reader, done.dot.unwrap(), done.served_by).await;
        if let Some(database) = member.fleet.served(&name).await.unwrap() {
            assert_eq!(member.fleet.forwarding_stats().answered, 0);
            let reader =
                Reader::standalone(member.node.peer_id(), database, StreamDemand::default());
            check_queries(&reader, done.dot.unwrap(), done.served_by).await;
        } else {
            assert!(member.fleet.forwarding_stats().answered > 0);
            let refused = reader.without_forwarding().stats().await.unwrap_err();
            assert!(matches!(refused.kind, FailureKind::NotHolder(holders) if holders.len() == 2));
        }
    }

    let first = &members[0].fleet;
    let peer = members[1].node.peer_id();
    let unknown = first.drain_member(kvdb::PeerId::random(), true).await;
    assert_eq!(unknown.unwrap_err().kind, FailureKind::NoMember);
    first.drain_member(peer, true).await.unwrap();
    let views = members[1]
        .fleet
        .look(hoarder::Controller::members_view)
        .await
        .unwrap();
    assert!(views.iter().any(|view| view.peer == peer && view.draining));
    close(&members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_watch_takes_the_slot_that_a_server_frees_on_demand() {
    let directory = tempfile::tempdir().unwrap();
    let node = open_node(&directory).await;
    let database = node.database(&"a".parse().unwrap()).await.unwrap();
    let options = WatchOptions::new(Prefix::root());
    let mut stalled: Vec<_> = std::iter::from_fn(|| database.watch(options.clone()).ok()).collect();
    let demand = StreamDemand::default();
    let reader = Reader::standalone(node.peer_id(), database, demand.clone());
    let refused = reader.watch(options.clone(), None).await.err().unwrap();
    assert_eq!(refused.kind, FailureKind::TooManyWatchers(stalled.len()));
    tokio::spawn(async move {
        demand.wanted(StreamKind::Watch).await;
        stalled.clear();
    });
    assert!(reader.watch(options, None).await.is_ok());
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_of_keys_reads_no_others_through_any_member() {
    let members = three().await;
    let name = "a".parse().unwrap();
    members[0].create(&name, 2).await;
    settled(&members, &name).await;
    let batch = Batch::new().put(key("/a"), "1").put(key("/b"), "2");
    write(&members[0], &name, batch, BOTH).await.unwrap();
    for member in &members {
        let reader = member.fleet.reader(&name, ReadOptions::default());
        let keys = [key("/b"), key("/c")].into();
        let listed = reader.list_keys(keys, false).await;
        let items: Vec<_> = listed.unwrap().value.collect().await;
        assert!(matches!(&items[..], [Ok(ListItem::Entry(it))] if it.key == key("/b")));
    }
    close(&members).await;
}
