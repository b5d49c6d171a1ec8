//! A fleet of real nodes in one process, over real sockets and disks.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use hoarder::controller::{Options, RegistryError};
use hoarder::{
    DatabaseSettings, Durability, Fleet, FleetError, PeerId, Placement, ReadDone, ReadOptions,
    Refusal, WriteDone, WriteOptions, new_request,
};
use kvdb::{Batch, DatabaseName, Key, Multiaddr, NetworkOptions, Node, NodeOptions, Op};
use tempfile::TempDir;

/// How long anything may take on a slow machine.
const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) struct Member {
    pub(crate) directory: TempDir,
    pub(crate) node: Node,
    pub(crate) fleet: Option<Fleet>,
}

pub(crate) fn options(members: &BTreeSet<PeerId>) -> Options {
    let mut options = Options {
        members: members.clone(),
        ..Options::default()
    };
    // As quick as a test wants it; the proportions are the usual ones.
    options.beat_interval = Duration::from_millis(300);
    options.membership.suspect_after = Duration::from_secs(1);
    options.membership.indirect_after = Duration::from_millis(1_500);
    // A machine that stands still for a while makes nobody dead; whoever is closed says so.
    options.membership.dead_after = Duration::from_secs(10);
    options.membership.settle_window = Duration::from_secs(2);
    options.claims.quiet_time = Duration::from_secs(2);
    options.claims.ask_again = Duration::from_millis(500);
    options
}

pub(crate) async fn open(directory: &TempDir, bootstrap: Vec<Multiaddr>) -> Node {
    let listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
    let network = NetworkOptions {
        listen,
        bootstrap,
        ..NetworkOptions::default()
    };
    let mut options = NodeOptions::new(directory.path());
    options.network = Some(network);
    Node::open(options).await.unwrap()
}

pub(crate) async fn three() -> Vec<Member> {
    let mut members: Vec<Member> = Vec::new();
    for _ in 0..3 {
        let directory = tempfile::tempdir().unwrap();
        let known = members
            .iter()
            .flat_map(|member| member.node.listen_addresses())
            .collect();
        let node = open(&directory, known).await;
        members.push(Member {
            directory,
            node,
            fleet: None,
        });
    }
    let peers: BTreeSet<PeerId> = members.iter().map(|member| member.node.peer_id()).collect();
    for member in &mut members {
        let fleet = Fleet::start(
            member.node.clone(),
            member.directory.path().to_owned(),
            options(&peers),
        )
        .await
        .unwrap();
        member.fleet = Some(fleet);
    }
    members
}

pub(crate) fn fleet(member: &Member) -> &Fleet {
    member.fleet.as_ref().unwrap()
}

/// Tries until it succeeds.
pub(crate) async fn until<T, E: Debug>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let mut last = None;
    let trying = async {
        loop {
            match attempt().await {
                Ok(done) => return done,
                Err(error) => last = Some(error),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let done = tokio::time::timeout(PATIENCE, trying).await;
    done.unwrap_or_else(|_| panic!("not within {PATIENCE:?}: {what}: {last:?}"))
}

/// What a call comes to. It is made again while nobody could say in time, as after a pause of the machine.
async fn outcome<T>(mut call: impl AsyncFnMut() -> Result<T, FleetError>) -> Result<T, FleetError> {
    until("an outcome", async || match call().await {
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
    let (batch, options): (Batch, WriteOptions) = (batch.into(), options.into());
    let request = batch.request_id().unwrap_or_else(new_request);
    let batch = batch.request(request);
    outcome(async || fleet(member).batch(name, batch.clone(), options).await).await
}

pub(crate) async fn read(
    member: &Member,
    name: &DatabaseName,
    key: &Key,
    options: ReadOptions,
) -> Result<ReadDone, FleetError> {
    outcome(async || fleet(member).get(name, key, options).await).await
}

pub(crate) async fn value(member: &Member, name: &DatabaseName, key: &Key) -> Option<bytes::Bytes> {
    let read = read(member, name, key, ReadOptions::default())
        .await
        .unwrap();
    assert!(!read.stale);
    read.entry.map(|entry| entry.value)
}

/// Until the fleet knows itself it says so.
pub(crate) async fn create(member: &Member, name: &DatabaseName, holders: u8) {
    let settings = DatabaseSettings {
        holders,
        durability: None,
    };
    until("the database is made", async || {
        match fleet(member).create(name, settings).await {
            // By an earlier attempt that was not confirmed in time.
            Ok(_) | Err(FleetError::Registry(RegistryError::Exists)) => Ok(()),
            Err(error) => Err(error),
        }
    })
    .await;
}

pub(crate) async fn wait(
    what: &str,
    member: &Member,
    name: &DatabaseName,
    condition: impl Fn(&Placement) -> bool,
) -> Placement {
    until(what, async || match fleet(member).placement(name).await {
        Ok(placement) if condition(&placement) => Ok(placement),
        other => Err(other),
    })
    .await
}

/// The holders once nothing moves any more: each member sees these and nobody else, and that those hold the database that should.
/// Whoever made it holds it first, and lets go of it once enough others do.
pub(crate) async fn settled(members: &[Member], name: &DatabaseName) -> BTreeSet<PeerId> {
    let set = |peers: &[PeerId]| peers.iter().copied().collect::<BTreeSet<PeerId>>();
    let mut holders = BTreeSet::new();
    for member in members {
        until("these are seen and nobody else", async || {
            match fleet(member).members().await.unwrap() {
                live if live.len() == members.len() => Ok(()),
                live => Err(live),
            }
        })
        .await;
        let right = |placement: &Placement| set(&placement.ready) == set(&placement.desired);
        holders = set(&wait("those hold it that should", member, name, right)
            .await
            .ready);
    }
    holders
}

pub(crate) async fn close(members: &[Member]) {
    for member in members {
        fleet(member).close().await;
        member.node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_hold_a_database_with_two_confirm_writes_and_go_on_when_one_is_closed() {
    let mut members = three().await;
    let name: DatabaseName = "a".parse().unwrap();
    create(&members[0], &name, 2).await;
    let holder = *settled(&members, &name).await.first().unwrap();
    // Any node takes a write for any database; the answer names two holders.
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
    close(&[members.remove(at)]).await;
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
async fn a_member_that_comes_back_catches_up_and_another_number_of_holders_is_taken_up_while_in_use()
 {
    let mut members = three().await;
    let peers: BTreeSet<PeerId> = members.iter().map(|member| member.node.peer_id()).collect();
    let name: DatabaseName = "a".parse().unwrap();
    create(&members[0], &name, 2).await;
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

    // One goes; what is written meanwhile it has not got.
    let Member {
        directory,
        node,
        fleet: left,
    } = members.remove(2);
    let peer = node.peer_id();
    left.unwrap().close().await;
    node.close().await.unwrap();
    drop(node);
    settled(&members, &name).await;
    write(
        &members[0],
        &name,
        Op::put(key(1), "meanwhile"),
        Durability::Require(2),
    )
    .await
    .unwrap();

    let known = members
        .iter()
        .flat_map(|member| member.node.listen_addresses())
        .collect();
    let node = open(&directory, known).await;
    assert_eq!(node.peer_id(), peer);
    let back = Fleet::start(node.clone(), directory.path().to_owned(), options(&peers))
        .await
        .unwrap();
    members.push(Member {
        directory,
        node,
        fleet: Some(back),
    });
    until("three are to hold it", async || {
        fleet(&members[0]).set_holders(&name, 3).await
    })
    .await;
    for member in &members {
        wait("three holders", member, &name, |placement| {
            placement.ready.len() == 3
        })
        .await;
    }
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
    // Asked for more than there are to be, nothing is written.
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
    assert_eq!(fleet(&members[0]).members().await, Err(FleetError::Closed));
}
