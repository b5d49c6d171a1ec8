//! Fleets with many members or databases: idle cost, and failure detection without all-to-all heartbeats.

use hoarder_proto::membership::MemberState;

use super::harness::{Harness, SECOND, seeds};
use super::local_copies::majority_fleet;
use crate::observe::NodeId;

const MEMBERS: usize = 12;

fn standing(fleet: &Harness, observer: NodeId, member: NodeId) -> MemberState {
    let membership = fleet.controller(observer).membership();
    let standing = membership.standing(&fleet.peer(member), fleet.uptime(observer));
    standing.unwrap()
}

#[test]
fn idle_frames_per_member_do_not_grow_with_the_fleet() {
    let [small, large] = [4, 20].map(|members| {
        let mut fleet = Harness::running(1, members);
        let before = fleet.recorded().frames;
        for _ in 0..100 {
            fleet.run(SECOND);
            let sees_all = |controller: &hoarder_proto::Controller| {
                controller.membership().live().len() == members
            };
            assert!(fleet.controllers().all(sees_all));
        }
        (fleet.recorded().frames - before) / members as u64
    });
    assert!(large < small * 3 / 2, "{large} against {small}");
}

#[test]
fn every_member_detects_a_partition_within_the_dead_timeout() {
    for seed in seeds(MEMBERS as u64 / 2) {
        let mut fleet = Harness::running(seed, MEMBERS);
        fleet.run(seed * 170);
        // One member, up to half of them.
        let split = usize::try_from(seed).unwrap() % (MEMBERS / 2) + 1;
        let pairs = || (0..MEMBERS).flat_map(|one| (0..MEMBERS).map(move |other| (one, other)));
        let is_cut = |one: NodeId, other: NodeId| (one < split) != (other < split);
        for (one, other) in pairs().filter(|(one, other)| is_cut(*one, *other)) {
            fleet.cut_one_way(one, other);
        }
        // The timeout, and one tick.
        fleet.run(6 * SECOND + 600);
        for (one, other) in pairs() {
            let is_dead = standing(&fleet, one, other) == MemberState::Dead;
            assert_eq!(is_dead, is_cut(one, other), "n{other} as n{one} sees it");
        }
        fleet.reconnect();
        fleet.until(20, |fleet| {
            pairs().all(|(one, other)| standing(fleet, one, other) == MemberState::Live)
        });
    }
}

#[test]
fn every_member_learns_of_a_drain_at_once() {
    let mut fleet = Harness::running(1, MEMBERS);
    fleet.drain(0);
    fleet.run(SECOND);
    for node in 1..MEMBERS {
        let members = fleet.controller(node).members_view(fleet.uptime(node));
        let draining = members.iter().filter(|it| it.draining).map(|it| it.peer);
        assert_eq!(draining.collect::<Vec<_>>(), [fleet.peer(0)]);
    }
}

#[test]
fn registry_writes_are_confirmed_promptly_despite_late_acknowledgements() {
    let mut fleet = Harness::running(1, 24);
    for number in 0..6 {
        let (_, token) = fleet.create(0, &format!("d{number}"), 1);
        fleet.run(200);
        assert!(matches!(fleet.record(token), Some(Ok(_))), "d{number}");
    }
}

#[test]
fn registry_write_costs_a_member_little_more_in_a_large_fleet() {
    let [small, large] = [10, 30].map(|members| {
        let mut fleet = Harness::running(1, members);
        let before = fleet.world.counters["stream_bytes"];
        for number in 0..20 {
            fleet.create(0, &format!("d{number}"), 1);
            fleet.run(100);
        }
        (fleet.world.counters["stream_bytes"] - before) / members as u64
    });
    assert!(large < small * 3 / 2, "{large} against {small}");
}

#[test]
fn restart_opens_only_the_databases_that_changed() {
    let (mut fleet, databases) = majority_fleet(30, 2);
    for database in &databases {
        fleet.confirm(1, *database, 3);
    }
    fleet.crash(0);
    let missed = fleet.confirm(1, databases[10], 2);
    // Closes that database at the other members.
    for database in &databases[20..22] {
        fleet.assert_readable(1, *database);
        fleet.assert_readable(2, *database);
    }
    let before = fleet.recorded().opened;
    fleet.start(0);
    fleet.until(5, |fleet| databases.iter().all(|id| fleet.is_ready(0, *id)));
    assert!(fleet.has_writes(0, databases[10], &[missed]));
    let opened = fleet.recorded().opened - before;
    // Of 90 copies. One that loses its slot is opened twice.
    assert!(opened <= 8, "{opened} databases were opened");
}

#[test]
fn databases_without_gossip_replicate_and_catch_up() {
    let (mut fleet, databases) = majority_fleet(70, 100);
    let topics = |fleet: &Harness| fleet.world.nodes[0].process().unwrap().topics.len();
    assert!((2..databases.len()).contains(&topics(&fleet)));
    let last = *databases.last().unwrap();
    fleet.confirm(0, last, 3);
    fleet.isolate(2);
    let missed = fleet.confirm(0, last, 2);
    fleet.run(60 * SECOND);
    fleet.reconnect();
    fleet.until(10, |it| it.has_writes(2, last, &[missed]));
}

#[test]
fn restarted_member_paces_its_catch_up_requests() {
    const DATABASES: usize = 350;
    let mut fleet = Harness::stopped(1, 3);
    fleet.world.fleet.options.max_open_databases = 8;
    (0..3).for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let create = |number| {
        let (database, _) = fleet.create_with_quorum(0, &format!("d{number}"), 3, 2);
        fleet.run(20);
        database
    };
    let databases: Vec<_> = (0..DATABASES).map(create).collect();
    let all_ready = |fleet: &Harness, node| databases.iter().all(|id| fleet.is_ready(node, *id));
    fleet.until(600, |fleet| {
        fleet.members().all(|node| all_ready(fleet, node))
    });
    fleet.crash(0);
    fleet.faults().most_unanswered = 0;
    fleet.start(0);
    fleet.until(5, |it| all_ready(it, 0));
    let most = fleet.recorded().most_unanswered;
    assert!((100..300).contains(&most), "{most} requests");
}
