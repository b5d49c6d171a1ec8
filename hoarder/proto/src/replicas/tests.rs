use kvdb_proto::PeerId;
use kvdb_proto::replication::access::LocalRole;

use super::edge::Edge;
use super::follower::{REGRESS_AFTER, SEARCH_AFTER};
use super::terms::{Quorum, Response, Terms};
use super::*;
use crate::Moment;
use crate::registry::replicas::Grant;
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
        Grant::from(grant).encode(),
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

#[test]
fn released_replica_may_not_write_below_add_only_prefixes() {
    let mut new = response(1, 4);
    let grant = &mut new.terms.as_mut().unwrap().grant;
    grant
        .add_only
        .insert((name(), crdt::Prefix::parse("/b").unwrap()));
    assert_eq!(Response::decode(&new.encode()).as_ref(), Ok(&new));
    assert_eq!(new.clone().without_add_only(), response(1, 4));
    new.terms.as_mut().unwrap().grant.writable.clear();
    let released = new.without_add_only();
    assert!(matches!(released.standing, Standing::Replica(it) if it.read_only));
    assert!(!released.terms.unwrap().grant.is_whole(&name()));
}

fn response(version: u64, site: u8) -> Response {
    let grant = Grant {
        add_only: [].into(),
        writable: [(name(), crdt::Prefix::parse("/a").unwrap())].into(),
        site: "shop".parse().ok(),
        base: ReplicaGrant {
            databases: [name()].into(),
            read_only: false,
        },
    };
    let quorum = Quorum {
        ready: [1, 2, 3].map(member).into(),
        needed: 2,
    };
    let terms = Terms {
        grant,
        site: [(member(site), Vec::new())].into(),
        names: [(member(1), "office".parse().unwrap())].into(),
        quorums: [(name(), quorum)].into(),
        interval: POLL_INTERVAL,
        has_turn: true,
    };
    Response {
        standing: standing(version, 0, 1),
        terms: Some(terms),
    }
}

#[test]
fn released_state_file_takes_terms_of_the_latest_registry() {
    let mut edge = Edge::decode_file(&standing(0, 0, 1).encode_file()).unwrap();
    for (from, version, site) in [(1, 5, 7), (2, 6, 8), (3, 4, 9)] {
        let bytes = response(version, site).encode();
        edge.receive(member(from), Response::decode(&bytes).unwrap(), NOW);
    }
    let restarted = Edge::decode_file(&edge.encode_file()).unwrap();
    assert_eq!(
        restarted.rules(&member(6), &BTreeMap::new()),
        edge.rules(&member(6), &BTreeMap::new())
    );
    assert!(restarted.site().into_keys().eq([member(8)]));
    assert_eq!(restarted.site_keys(member(6)).len(), 2);
}

#[test]
fn only_a_quorum_of_ready_holders_confirms() {
    let writer = crdt::ReplicaId([1; 16]);
    let terms = response(0, 7).terms.unwrap();
    let confirmed = |acks: &[(u8, u64)]| {
        let acks = acks
            .iter()
            .map(|(n, seq)| (member(*n), [(writer, *seq)].into_iter().collect()));
        terms.quorums[&name()]
            .confirmed(&acks.collect())
            .get(&writer)
    };
    assert_eq!(confirmed(&[(1, 9), (7, 9)]), 0);
    assert_eq!(confirmed(&[(1, 9), (2, 4), (3, 2)]), 4);
}

#[test]
fn member_holds_a_poll_until_more_than_the_registry_version_changes() {
    use kvdb_proto::clock::internal::Offset;

    use super::hold::{HOLD_TIME, LongPoll, PollReply};
    let mut poll = LongPoll {
        request: super::terms::Request::default(),
        known: None,
        vitals: None,
        copies: crate::registry::replicas::Copies::of([&name()].into_iter()),
    };
    poll.known = poll
        .reply(response(1, 7), Offset(0), Moment::ZERO)
        .unwrap()
        .tag;
    let mut poll = LongPoll::decode(&poll.encode()).unwrap();
    let mut reply = |response, offset, waited| {
        let reply = poll.reply(response, Offset(offset), waited).ok()?;
        Some(
            PollReply::decode(&reply.encode())
                .unwrap()
                .response
                .is_some(),
        )
    };
    assert_eq!(reply(response(2, 7), 0, Moment::ZERO), None);
    assert_eq!(reply(response(2, 7), 0, HOLD_TIME), Some(false));
    assert_eq!(reply(response(2, 8), 0, Moment::ZERO), Some(true));
    assert_eq!(reply(response(1, 7), -6_000, Moment::ZERO), Some(true));
}

#[test]
fn only_new_health_replaces_a_held_poll() {
    use kvdb_proto::health::Reason;

    use super::poller::{Outcome, PollContents, Poller};
    use crate::internal::{Copies, Report, Vitals};
    let mut poller = Poller::default();
    let next = |poller: &mut Poller, vitals: Vitals, seconds| {
        let contents = PollContents {
            poll: super::Poll::default(),
            report: Report::default(),
            copies: Copies::default(),
            vitals: &vitals,
        };
        let now = Moment::from_secs(seconds);
        poller
            .next(contents, false, super::POLL_INTERVAL, now)?
            .vitals
    };
    next(&mut poller, Vitals::default(), 0).unwrap();
    poller.ended(Outcome::Tagged([1; 16]));
    next(&mut poller, Vitals::default(), 10).unwrap();
    let busy = Vitals::of([Reason::Offline], Some(1 << 30), 7);
    assert_eq!(next(&mut poller, busy, 20), None);
    let full = Vitals::of([Reason::DiskFull], Some(0), 8);
    assert_eq!(next(&mut poller, full.clone(), 30), Some(full));
}

#[test]
fn poll_is_valid_with_missing_malformed_or_unknown_vitals() {
    use kvdb_proto::health::{Reason, Severity};

    let decode = |vitals: &[u8]| {
        let released = b"\x40\x41\x80\x43\x82\x01\x80";
        let poll = super::hold::LongPoll::decode(&[released, vitals].concat().into());
        poll.unwrap().vitals
    };
    assert_eq!(
        [decode(b""), decode(b"\x41\xff"), decode(b"\x5f")],
        [None, None, None]
    );
    let extreme =
        decode(b"\x51\x84\x02\x82\x18\x20\x18\xff\x1b\x7f\xff\xff\xff\xff\xff\xff\xff\x07")
            .unwrap();
    assert_eq!(
        (extreme.severity, extreme.unsent),
        (Some(Severity::Critical), 7)
    );
    assert_eq!(extreme.reasons(), [Reason::DiskFull].into());
    assert_eq!(extreme.free_bytes(), Some((1 << 63) - (1 << 20)));
}

#[test]
fn replica_that_syncs_is_not_offline_while_its_poll_is_unanswered() {
    use kvdb_proto::health::{Monitor, Reason, Sample};

    let edge = Edge::decode_file(&standing(0, 0, 1).encode_file()).unwrap();
    let reasons = |syncing: &[PeerId]| {
        let fleet = edge.observe(&syncing.iter().copied().collect(), false, &BTreeMap::new());
        let sample = Sample {
            findings: fleet.findings,
            ..Sample::default()
        };
        let mut monitor = Monitor::default();
        monitor.update(sample.clone(), NOW);
        let health = monitor.update(sample, Moment::from_secs(5));
        health.counts.into_keys().collect::<Vec<_>>()
    };
    assert_eq!(reasons(&[]), [Reason::Offline]);
    assert_eq!(reasons(&[member(1)]), []);
}
