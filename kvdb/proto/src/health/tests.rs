use crdt::{ReplicaId, VersionVector};

use super::*;
use crate::access::groups::Subscribers;
use crate::access::{Allow, Policy};
use crate::discovery::DialFailure;
use crate::limits::MAX_LISTED_CONDITIONS;
use crate::replication::testing::database;

/// A node with the database `d` and one peer.
struct Rig {
    monitor: Monitor,
    sample: Sample,
    id: PeerId,
    peer: PeerSample,
    policy: Policy,
    last_seen: BTreeMap<PeerId, Duration>,
    now: Duration,
}

fn blocks(count: u64) -> VersionVector {
    [(ReplicaId([1; 16]), count)].into_iter().collect()
}

impl Rig {
    fn new() -> Self {
        let mut rig = Self {
            monitor: Monitor::default(),
            sample: Sample {
                databases: [(database("d"), "d".parse().unwrap())].into(),
                ..Sample::default()
            },
            id: PeerId::random(),
            peer: PeerSample {
                connected: true,
                ..PeerSample::default()
            },
            policy: Policy::default(),
            last_seen: BTreeMap::new(),
            now: Duration::ZERO,
        };
        rig.set(1, 1);
        assert_eq!(rig.reasons(1), []);
        rig
    }

    /// The node shares `d` by tickets with its peer, which is offline, and with `others`.
    fn in_group(others: &[PeerId]) -> Self {
        let mut rig = Self::new();
        let mut subscribers = Subscribers::default();
        subscribers.peers.extend(others.iter().chain([&rig.id]));
        subscribers.writers.clone_from(&subscribers.peers);
        rig.policy.allow = Allow::Unset;
        rig.policy.rules.groups.share(database("d"), subscribers);
        rig.peer.connected = false;
        rig.peer.wanted = true;
        rig
    }

    fn set(&mut self, ours: u64, theirs: u64) -> &mut ReplicaPair {
        let pair = self.peer.databases.entry(database("d")).or_default();
        pair.ours = blocks(ours);
        pair.theirs = Some(blocks(theirs));
        pair
    }

    fn run(&mut self, seconds: u64) -> Health {
        let network = self.sample.network.get_or_insert_default();
        network.peers.insert(self.id, self.peer.clone());
        let mut health = Health::default();
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            let mut sample = self.sample.clone();
            if self.policy != Policy::default() {
                self.monitor.apply_subscriptions(
                    &mut sample,
                    &self.policy,
                    &self.last_seen,
                    self.now,
                );
            }
            health = self.monitor.update(sample, self.now);
        }
        health
    }

    fn reasons(&mut self, seconds: u64) -> Vec<Reason> {
        self.run(seconds).counts.into_keys().collect()
    }
}

#[test]
fn replicas_that_keep_up_with_continuous_writes_have_no_lag() {
    let mut rig = Rig::new();
    for second in 1..60 {
        rig.set(second * 100, second * 100 - 5);
        let health = rig.run(1);
        let peer = &health.peers[0];
        assert_eq!((health.severity(), peer.ahead_blocks), (None, 5));
        assert_eq!(
            (peer.lag, peer.last_sync),
            (Duration::ZERO, Some(Duration::from_secs(1)))
        );
    }
}

#[test]
fn slow_catch_up_is_lag_and_only_no_progress_is_a_stall() {
    let mut rig = Rig::new();
    for ours in 1..=60 {
        rig.set(ours, 100);
        assert_eq!(rig.reasons(1), []);
    }
    assert_eq!(rig.monitor.take_probes(rig.now), []);
    let health = rig.run(30);
    assert_eq!(health.count(Reason::SyncStalled), 1);
    assert_eq!(
        (health.peers[0].behind_blocks, health.peers[0].lag.as_secs()),
        (40, 89)
    );
    assert_eq!(rig.monitor.take_probes(rig.now), [(rig.id, database("d"))]);
    assert_eq!(rig.monitor.take_probes(rig.now), []);
    rig.set(100, 100);
    assert_eq!(rig.reasons(1), []);
}

#[test]
fn moving_link_is_no_stall_until_it_stops() {
    for (ours, theirs) in [(1, 2), (2, 1)] {
        for (is_own_link, is_edge) in [(true, false), (false, true), (false, false)] {
            let mut rig = Rig::new();
            rig.set(ours, theirs);
            rig.sample.network.as_mut().unwrap().edge_replica = is_edge;
            let moving = if is_own_link {
                rig.id
            } else {
                PeerId::random()
            };
            let mut stalls = 0;
            for _ in 0..60 {
                rig.monitor.set_moving_links([moving].into());
                stalls += rig.run(1).count(Reason::SyncStalled);
            }
            assert_eq!(stalls == 0, is_own_link || is_edge);
            assert_eq!(rig.reasons(31), [Reason::SyncStalled]);
        }
    }
}

#[test]
fn silent_diverged_and_compacted_replicas_have_their_own_reasons() {
    let mut rig = Rig::new();
    rig.set(0, 0).theirs = None;
    assert_eq!(rig.reasons(31), [Reason::SyncStalled]);
    rig.set(1, u64::MAX).needs_snapshot = true;
    assert_eq!(rig.reasons(60), [Reason::AwaitingSnapshot]);
    rig.set(1, 1).diverged = true;
    assert_eq!(rig.reasons(6), [Reason::Diverged]);
}

#[test]
fn member_that_reports_its_copy_as_corrupt_raises_nothing_here() {
    let mut rig = Rig::new();
    // The difference can show before the member's report arrives.
    rig.set(1, 1).diverged = true;
    assert_eq!(rig.reasons(3), []);
    let findings = &mut rig.sample.findings;
    findings.note_corrupt_copy(rig.id, database("d"));
    assert_eq!(rig.reasons(60), []);
    rig.set(2, 1).diverged = false;
    assert_eq!(rig.reasons(60), []);
    rig.sample.findings = Findings::default();
    assert_eq!(rig.reasons(1), [Reason::SyncStalled]);
}

#[test]
fn lost_peer_is_reported_after_a_grace_period_and_its_last_sync_ages() {
    let mut rig = Rig::new();
    rig.peer.connected = false;
    assert_eq!(rig.reasons(2), []);
    rig.set(4, 1);
    assert_eq!(rig.reasons(57), [Reason::Isolated, Reason::PeerUnreachable]);
    rig.peer.connected = true;
    let health = rig.run(1);
    assert_eq!(health.severity(), None, "time offline is not a stall");
    assert_eq!(health.peers[0].last_sync, Some(Duration::from_secs(60)));
    // The peer also wrote while it was away, so having this node's blocks is not enough.
    rig.set(4, 9);
    assert_eq!(rig.run(1).peers[0].last_sync, Some(Duration::from_secs(61)));
}

#[test]
fn banning_a_stranger_does_not_isolate_a_lone_node() {
    let mut rig = Rig::new();
    rig.peer = PeerSample::default();
    assert_eq!(rig.reasons(60), []);
    rig.peer.fault = Some(Fault {
        reason: Reason::PeerBanned,
        cause: "a second Hello".into(),
    });
    assert_eq!(rig.reasons(5), [Reason::PeerBanned]);
    rig.peer.wanted = true;
    let isolated = rig.run(5).conditions.remove(0);
    assert_eq!(isolated.reason, Reason::Isolated);
    assert!(isolated.message.contains("a second Hello"));
}

#[test]
fn frozen_member_is_down_until_it_is_forgotten() {
    let mut rig = Rig::new();
    let member = MemberSample {
        name: None,
        reachable: false,
    };
    rig.sample.members = Some([(rig.id, member)].into());
    assert_eq!(rig.reasons(5), [Reason::Isolated, Reason::MemberDown]);
    assert_eq!(rig.run(1).peers[0].last_sync, Some(Duration::from_secs(6)));
    rig.sample.members = Some(BTreeMap::new());
    rig.peer.connected = false;
    assert_eq!(rig.run(1), Health::default());
}

#[test]
fn ten_thousand_conditions_are_counted_and_few_are_listed() {
    let mut rig = Rig::new();
    for name in (0..10_000).map(|number| format!("db{number}")) {
        rig.sample
            .databases
            .insert(database(&name), name.parse().unwrap());
    }
    let health = rig.run(4);
    assert_eq!(health.counts, [(Reason::DatabaseUnshared, 10_000)].into());
    assert_eq!(health.conditions.len(), MAX_LISTED_CONDITIONS);
}

#[test]
fn seed_that_is_this_node_is_not_a_fault() {
    let mut rig = Rig::new();
    rig.peer = PeerSample::default();
    for (ourself, expected) in [
        (true, &[][..]),
        (false, &[Reason::Isolated, Reason::SeedUnreachable]),
    ] {
        let failure = DialFailure::new(None, "/ip4/127.0.0.1/tcp/1".parse().ok(), "no".into());
        let network = rig.sample.network.as_mut().unwrap();
        network.add_failure(DialFailure {
            seed: true,
            ourself,
            ..failure
        });
        assert_eq!(rig.reasons(5), expected);
    }
}

#[test]
fn database_that_the_peer_closed_isolates_a_node_but_not_an_edge_replica() {
    let mut rig = Rig::new();
    rig.peer.databases.clear();
    assert_eq!(rig.reasons(5), [Reason::Isolated, Reason::DatabaseUnshared]);
    rig.sample.network.as_mut().unwrap().edge_replica = true;
    assert_eq!(rig.reasons(5), []);
}

#[test]
fn other_generation_of_a_name_is_one_finding_while_it_is_offered() {
    let at = |name: &str, generation| {
        let name: crdt::DatabaseName = name.parse().unwrap();
        (
            crdt::DatabaseId::of(&name, generation),
            internal::NamedGeneration { name, generation },
        )
    };
    let mut check = internal::GenerationCheck::default();
    let mut rig = Rig::new();
    let mut messages = |ours, offered: &[(&str, u64)]| {
        let offer = |(name, generation): &(&str, u64)| (at(name, *generation).0, vec![rig.id]);
        let offers = offered.iter().map(offer).collect();
        rig.sample.findings = Findings::default();
        check.update(
            &[at("shop", ours)].into(),
            &offers,
            &mut rig.sample.findings,
        );
        let conditions = rig.run(4).conditions.into_iter();
        conditions.map(|it| it.message).collect::<Vec<_>>()
    };
    assert!(messages(1, &[("other", 0)]).is_empty());
    let found = messages(1, &[("shop", 0), ("shop", 65), ("other", 0)]);
    assert_eq!(found.len(), 1);
    for part in ["generation 1 here", "generation 0 on", "generation 65 on"] {
        assert!(found[0].contains(part), "{found:?}");
    }
    assert_eq!(messages(1, &[("shop", 65)]).len(), 1);
    assert!(messages(0, &[("shop", 65)]).is_empty());
    assert_eq!(messages(u64::MAX, &[("shop", u64::MAX - 64)]).len(), 1);
}

#[test]
fn refused_seed_is_a_fault_only_for_a_node_without_peers() {
    let mut sample = NetworkSample::default();
    let seed = PeerId::random();
    let failure = DialFailure::new(Some(seed), None, "not allowed".into());
    let policy = |allow| Policy {
        allow,
        ..Default::default()
    };
    let keyed = policy(Allow::KeyHolders);
    let closed = policy(Allow::Unset);
    assert!(!internal::is_shut_out(&failure, &sample, &closed));
    sample.peers.entry(PeerId::random()).or_default().connected = true;
    assert!(internal::is_shut_out(&failure, &sample, &closed));
    assert!(!internal::is_shut_out(&failure, &sample, &keyed));
}

#[test]
fn absent_peer_is_reported_with_what_is_kept_for_it() {
    let mut rig = Rig::new();
    rig.peer.connected = false;
    rig.peer.wanted = true;
    rig.set(501, 1);
    let message = rig.run(11).conditions.remove(1).message;
    let forget = format!("`kvdb peers --known d --forget {}`", rig.id);
    for part in ["lacks: 500", "expired values", &forget] {
        assert!(message.contains(part), "{message}");
    }
    // A seed is still wanted after it was forgotten.
    rig.peer.databases.clear();
    let message = rig.run(1).conditions.remove(1).message;
    assert!(message.ends_with("is reachable"), "{message}");
}

#[test]
fn failed_handshake_is_a_fault_only_with_an_expected_peer() {
    let mut rig = Rig::new();
    let cause = crate::discovery::HANDSHAKE_HINT.to_owned();
    let failure = DialFailure::new(Some(PeerId::random()), None, cause);
    let network = rig.sample.network.as_mut().unwrap();
    network.expects_peers = true;
    network.add_failure(failure.clone());
    assert_eq!(rig.reasons(60), []);
    rig.peer = PeerSample::default();
    assert_eq!(rig.reasons(5), [Reason::Isolated]);
    assert!(rig.run(1).conditions[0].message.contains("network keys"));
    let network = rig.sample.network.as_mut().unwrap();
    network.add_failure(DialFailure {
        kept: true,
        ..failure
    });
    assert_eq!(rig.reasons(5), [Reason::Isolated, Reason::HandshakeFailed]);
}

#[test]
fn samples_may_stop_only_while_aging_the_report_gives_the_same_result() {
    let is_settled = |rig: &mut Rig, seconds| {
        let health = rig.run(seconds);
        let is_settled = rig.monitor.is_settled(&health);
        if is_settled {
            assert_eq!(health.aged(Duration::from_secs(60)), rig.run(60));
        }
        is_settled
    };
    let mut rig = Rig::new();
    assert!(is_settled(&mut rig, 1));
    rig.set(2, 1);
    assert!(!is_settled(&mut rig, 1));
    rig.peer.connected = false;
    assert!(!is_settled(&mut rig, 5));
    assert!(is_settled(&mut rig, 10));
}

const DAY: Duration = Duration::from_hours(24);

#[test]
fn offline_subscriber_is_a_warning_only_after_days() {
    let mut rig = Rig::in_group(&[]);
    rig.set(3, 1);
    rig.last_seen.insert(rig.id, 2 * DAY);
    let health = rig.run(60);
    assert_eq!((health.severity(), health.peers[0].ahead_blocks), (None, 2));
    assert!(rig.monitor.is_settled(&health));
    rig.last_seen.insert(rig.id, 4 * DAY);
    assert_eq!(rig.reasons(11), [Reason::PeerUnreachable]);
    let message = rig.run(1).conditions.remove(0).message;
    assert!(message.contains("for 4 days") && message.contains("--remove"));
    rig.peer.connected = true;
    assert_eq!(rig.reasons(1), []);
}

#[test]
fn subscriber_that_was_never_met_is_a_warning_at_once_only_if_no_other_was() {
    let other = PeerId::random();
    let mut rig = Rig::in_group(&[other]);
    rig.peer.databases.clear();
    assert_eq!(rig.reasons(11), [Reason::PeerUnreachable]);
    assert!(rig.run(1).conditions[0].message.contains("never reached"));
    rig.last_seen.insert(other, Duration::ZERO);
    assert_eq!(rig.reasons(60), []);
    rig.now += 3 * DAY;
    assert_eq!(rig.reasons(11), [Reason::PeerUnreachable]);
}

#[test]
fn offline_subscriber_does_not_hide_other_faults() {
    let mut rig = Rig::in_group(&[]);
    rig.peer.fault = Some(Fault {
        reason: Reason::PeerBanned,
        cause: "a second Hello".into(),
    });
    assert_eq!(rig.reasons(11), [Reason::PeerBanned]);
    rig.peer.fault = None;
    rig.policy.allow = Allow::Listed([PeerId::random()].into());
    assert_eq!(rig.reasons(11), []);
    rig.policy.allow = Allow::Listed([rig.id].into());
    assert_eq!(rig.reasons(11), [Reason::Isolated, Reason::PeerUnreachable]);
}

#[test]
fn connections_that_keep_breaking_are_reported_only_without_progress() {
    for (step, waiting, is_reported) in [(0, 1, true), (1, 1, false), (0, 0, false)] {
        let mut rig = Rig::new();
        let mut seen = Vec::new();
        for stream in 0..6 {
            let both = 1 + step * stream;
            rig.set(both + waiting, both);
            rig.monitor
                .set_streams([(rig.id, stream)].into(), [].into());
            seen = rig.run(4).conditions;
        }
        let mut messages = seen.iter().map(|it| &it.message);
        assert_eq!(messages.any(|it| it.contains("large packets")), is_reported);
        rig.set(9, 9);
        assert_eq!(rig.reasons(60), []);
    }
}
