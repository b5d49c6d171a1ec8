//! Fleets of three in one process: shared helpers, and the replacement of holders.

use std::collections::BTreeSet;
use std::time::Duration;

use harness::embedded::{Member, close, eventually, open_node, wait_holders};
use hoarder::controller::Options;
use hoarder::{
    Durability, FleetError, PeerId, Placement, ReadDone, ReadOptions, Refusal, WriteDone,
    WriteOptions, new_request,
};
use kvdb::{Batch, DatabaseName, Key, Op};

pub(crate) fn options() -> Options {
    // Shorter timeouts, in the default proportions.
    let mut options = Options {
        beat_interval: Duration::from_millis(300),
        ..Options::default()
    };
    options.membership.suspect_after = Duration::from_secs(1);
    options.membership.indirect_after = Duration::from_millis(1_500);
    // A pause of the machine must not get a member declared dead. A closed member announces it.
    options.membership.dead_after = Duration::from_secs(10);
    options.membership.settle_window = Duration::from_secs(2);
    options.claims.quiet_time = Duration::from_secs(2);
    options.claims.ask_again = Duration::from_millis(500);
    options
}

pub(crate) async fn three() -> Vec<Member> {
    Member::fleet(3, options(), open_node).await
}

/// Retries a call while it times out, as it may on an overloaded machine.
async fn outcome<T>(mut call: impl AsyncFnMut() -> Result<T, FleetError>) -> Result<T, FleetError> {
    eventually("an outcome", async || match call().await {
        Err(
            late @ (FleetError::NotReady | FleetError::Unconfirmed(_) | FleetError::Unknown { .. }),
        ) => Err(late),
        outcome => Ok(outcome),
    })
    .await
}

/// A write; all attempts have one request id.
pub(crate) async fn write(
    member: &Member,
    name: &DatabaseName,
    batch: impl Into<Batch>,
    options: impl Into<WriteOptions>,
) -> Result<WriteDone, FleetError> {
    let batch: Batch = batch.into();
    let options: WriteOptions = options.into();
    let request = batch.request_id().unwrap_or_else(new_request);
    let batch = batch.request(request);
    outcome(async || member.fleet.batch(name, batch.clone(), options).await).await
}

pub(crate) async fn read(
    member: &Member,
    name: &DatabaseName,
    key: &Key,
    options: ReadOptions,
) -> Result<ReadDone, FleetError> {
    outcome(async || member.fleet.get(name, key, options).await).await
}

pub(crate) async fn value(member: &Member, name: &DatabaseName, key: &Key) -> Option<bytes::Bytes> {
    let read = read(member, name, key, ReadOptions::default())
        .await
        .unwrap();
    assert!(!read.stale);
    read.entry.map(|entry| entry.value)
}

pub(crate) async fn wait(
    what: &str,
    member: &Member,
    name: &DatabaseName,
    condition: impl Fn(&Placement) -> bool,
) -> Placement {
    eventually(what, async || match member.fleet.placement(name).await {
        Ok(placement) if condition(&placement) => Ok(placement),
        other => Err(other),
    })
    .await
}

/// Waits until every member sees exactly these members and the desired holders are ready.
pub(crate) async fn settled(members: &[Member], name: &DatabaseName) -> BTreeSet<PeerId> {
    let set = |peers: &[PeerId]| peers.iter().copied().collect::<BTreeSet<PeerId>>();
    let mut holders = BTreeSet::new();
    for member in members {
        // A member is live once it responds to a probe, but takes part in placement only from its first heartbeat.
        eventually("every member's heartbeat", async || {
            let counts = member.fleet.look(|fleet, now| {
                let all = fleet.membership();
                let live = fleet.membership().live();
                let heard = live.iter().filter_map(|peer| all.last_beat(peer, now));
                (live.len(), heard.count() + 1)
            });
            counts.await.unwrap() == (members.len(), members.len())
        })
        .await;
        let right = |placement: &Placement| set(&placement.ready) == set(&placement.desired);
        holders = set(&wait("the desired holders", member, name, right).await.ready);
    }
    holders
}

#[tokio::test(flavor = "multi_thread")]
async fn third_member_replaces_a_closed_holder() {
    let mut members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    members[0].create(&name, 2).await;
    let holder = *settled(&members, &name).await.first().unwrap();
    // Any member accepts a write.
    for (number, member) in members.iter().enumerate() {
        let put = Op::put(
            Key::parse(&format!("/k/{number}")).unwrap(),
            format!("v{number}"),
        );
        let confirmed = write(member, &name, put, Durability::Require(2))
            .await
            .unwrap();
        assert_eq!(confirmed.holders.len(), 2, "{confirmed:?}");
        assert!(confirmed.dot.is_some());
    }
    // One holder is closed: its claim moves to the third node, which catches up before it serves.
    let at = members
        .iter()
        .position(|member| member.node.peer_id() == holder)
        .unwrap();
    members.remove(at).close().await;
    assert!(!settled(&members, &name).await.contains(&holder));
    let put = Op::put(Key::parse("/k/after").unwrap(), "v");
    let confirmed = write(&members[0], &name, put, Durability::Require(2))
        .await
        .unwrap();
    assert!(!confirmed.holders.contains(&holder));
    for member in &members {
        for number in 0..3 {
            let key = Key::parse(&format!("/k/{number}")).unwrap();
            assert_eq!(
                value(member, &name, &key).await.unwrap(),
                format!("v{number}")
            );
        }
        assert_eq!(
            value(member, &name, &Key::parse("/none").unwrap()).await,
            None
        );
    }
    close(&members).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn restarted_member_catches_up_and_holders_can_be_raised() {
    let mut members = three().await;

    let name: DatabaseName = "a".parse().unwrap();
    members[0].create(&name, 2).await;
    settled(&members, &name).await;
    let key = |number: usize| Key::parse(&format!("/k/{number}")).unwrap();
    write(
        &members[1],
        &name,
        Op::put(key(0), "before"),
        WriteOptions::default(),
    )
    .await
    .unwrap();

    // One member misses a write.
    let Member { fleet, node, dir } = members.remove(2);
    let peer = node.peer_id();
    fleet.close().await;
    node.close().await.unwrap();
    drop((fleet, node));
    settled(&members, &name).await;
    write(
        &members[0],
        &name,
        Op::put(key(1), "meanwhile"),
        Durability::Require(2),
    )
    .await
    .unwrap();

    let back = Member::restart(dir, &members, options()).await;
    assert_eq!(back.node.peer_id(), peer);
    members.push(back);
    eventually("the holder count to change", async || {
        members[0].fleet.set_holders(&name, 3).await
    })
    .await;
    wait_holders(&members, &name, 3).await;
    let confirmed = write(
        &members[2],
        &name,
        Op::put(key(2), "all"),
        Durability::Require(3),
    )
    .await
    .unwrap();
    assert_eq!(confirmed.holders.len(), 3);
    for (number, expected) in ["before", "meanwhile", "all"].into_iter().enumerate() {
        assert_eq!(
            value(&members[2], &name, &key(number)).await.unwrap(),
            expected
        );
    }
    // A write that needs more holders than the database has is rejected.
    let refused = write(
        &members[0],
        &name,
        Op::put(key(9), "x"),
        Durability::Require(4),
    )
    .await;
    assert_eq!(
        refused,
        Err(FleetError::Refused(Refusal::MoreThanHolders {
            needed: 4,
            holders: 3
        }))
    );
    assert_eq!(value(&members[0], &name, &key(9)).await, None);
    let nowhere = read(
        &members[0],
        &"b".parse().unwrap(),
        &key(0),
        ReadOptions::default(),
    )
    .await;
    assert_eq!(nowhere, Err(FleetError::NoDatabase));
    close(&members).await;
    assert_eq!(members[0].fleet.members().await, Err(FleetError::Closed));
}
