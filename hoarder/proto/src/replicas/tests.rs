use kvdb_proto::replication::access::LocalRole;

use super::follower::{REGRESS_AFTER, SEARCH_AFTER};
use super::*;
use crate::Moment;
use crate::testing::member;

const NOW: Moment = Moment::ZERO;

fn name() -> DatabaseName {
    "d".parse().unwrap()
}

/// Three members, of which only the holder has an address.
fn standing(version: u64, generation: u64, holder: u8) -> Standing {
    let mut members: BTreeMap<_, _> = (1..=3).map(|n| (member(n), Vec::new())).collect();
    members.insert(
        member(holder),
        vec!["/ip4/127.0.0.1/tcp/1".parse().unwrap()],
    );
    let granted = Granted {
        generation,
        exists: true,
        holders: [member(holder)].into(),
    };
    Standing::Replica(Assignment {
        version,
        read_only: false,
        members,
        databases: [(name(), granted)].into(),
    })
}

#[test]
fn follower_tracks_holders_and_searches_when_they_are_silent() {
    let mut follower = Follower::new(standing(0, 0, 1));
    assert!(follower.targets(NOW).into_keys().eq([member(1)]));
    follower.receive(member(2), standing(5, 0, 2), NOW);
    follower.receive(member(3), standing(4, 0, 3), NOW);
    assert!(follower.targets(NOW).into_keys().eq([member(2)]));
    let all = follower.targets(SEARCH_AFTER);
    assert_eq!((all.len(), all[&member(1)].len()), (3, 1));
    follower.receive(member(3), standing(4, 0, 3), REGRESS_AFTER);
    assert!(follower.targets(REGRESS_AFTER).into_keys().eq([member(3)]));
}

#[test]
fn dropped_generation_is_deleted_and_never_reopened() {
    let mut follower = Follower::new(standing(0, 0, 1));
    assert_eq!(
        follower.receive(member(1), standing(5, 2, 1), NOW),
        [(name(), 0)]
    );
    let mut restarted = Follower::new(follower.standing().clone());
    assert_eq!(restarted.receive(member(2), standing(1, 0, 1), NOW), []);
    assert!(restarted.databases().eq([(&name(), 2)]));
}

#[test]
fn removal_needs_a_member_and_is_permanent() {
    let mut follower = Follower::new(standing(0, 0, 1));
    follower.receive(member(9), Standing::Removed, NOW);
    follower.receive(member(1), Standing::Unknown, NOW);
    assert_eq!(follower.rules().role, LocalRole::Replica);
    assert_eq!(follower.receive(member(1), Standing::Removed, NOW), []);
    follower.receive(member(2), standing(9, 0, 1), NOW);
    assert_eq!(follower.rules().role, LocalRole::ReadOnlyReplica);
    assert!(follower.rules().peers.is_empty() && follower.targets(NOW).is_empty());
}

#[test]
fn encodings_round_trip_and_reject_truncation_and_corruption() {
    let names = (0..MAX_REPLICA_DATABASES).map(|n| format!("{n:0128}").parse().unwrap());
    let grant = ReplicaGrant {
        databases: names.collect(),
        read_only: true,
    };
    let hashes = grant
        .databases
        .iter()
        .map(|name| (DatabaseId::of(name, 0), [1; 32]));
    let poll = Poll(hashes.collect()).encode();
    assert!(poll.len() as u64 <= MAX_POLL_BYTES);
    for bytes in [
        grant.encode(),
        poll,
        standing(7, 1, 2).encode(),
        Standing::Removed.encode(),
    ] {
        assert_eq!(read_any(&bytes), 1);
        assert!((0..bytes.len()).all(|len| read_any(&bytes[..len]) == 0));
    }
    let mut file = standing(7, 1, 2).encode_file();
    assert_eq!(Standing::decode_file(&file), Ok(standing(7, 1, 2)));
    file[4] ^= 1;
    assert!(Standing::decode_file(&file).is_err());
}
