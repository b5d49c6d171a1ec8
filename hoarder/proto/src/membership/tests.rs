use crdt::testing::{FakeSigner, FakeVerifier};

use super::*;
use crate::registry::majority;
use crate::testing::{key, member};

fn at(seconds: u64) -> Moment {
    Duration::from_secs(seconds)
}

fn beat(of: u8, boot: u64, counter: u64) -> Heartbeat {
    let beat = Heartbeat {
        member: [0; 32],
        boot,
        counter,
        capacity: 1,
        draining: false,
        stuck: false,
        leaving: false,
        view: Epoch([0; 16]),
        clock_ms: 0,
        signature: [0; 64],
    };
    beat.signed(&FakeSigner(key(of)))
}

fn fleet(of: u8) -> Membership {
    let members = (1..=of).map(member).collect();
    Membership::new(
        member(1),
        100,
        &members,
        MembershipOptions::default(),
        at(0),
    )
}

fn hear(membership: &mut Membership, beat: &Heartbeat, now: Moment) -> Heard {
    membership.beat(beat.encode(), &mut FakeVerifier, now)
}

/// Brings a member up: a beat, and its answer to the probe that follows.
fn up(membership: &mut Membership, of: u8, boot: u64, now: Moment) {
    assert_eq!(
        hear(membership, &beat(of, boot, 1), now),
        Heard::Unconfirmed
    );
    membership.tick(0, now);
    membership.alive(&member(of), boot, now);
}

#[test]
fn starts_of_a_member_are_remembered_up_to_a_limit() {
    for (starts, first) in [
        (MAX_BOOTS_PER_MEMBER, Heard::Old),
        (MAX_BOOTS_PER_MEMBER + 1, Heard::Unconfirmed),
    ] {
        let mut fleet = fleet(2);
        for boot in (0..).take(starts) {
            assert_eq!(
                hear(&mut fleet, &beat(2, boot, 1), at(1)),
                Heard::Unconfirmed,
                "{boot}"
            );
        }
        assert_eq!(hear(&mut fleet, &beat(2, 0, 1), at(1)), first, "{starts}");
    }
}

#[test]
fn a_view_is_whole_only_some_time_after_half_of_the_members_came_into_it() {
    let mut fleet = fleet(5);
    // Alone since its start, for much longer than the window.
    fleet.tick(0, at(30));
    assert!(!fleet.is_settled(at(30)));
    up(&mut fleet, 2, 7, at(31));
    up(&mut fleet, 3, 7, at(32));
    assert!(
        !fleet.is_frozen() && !fleet.is_settled(at(33)),
        "others may follow"
    );
    for second in 33..=40 {
        hear(&mut fleet, &beat(2, 7, second), at(second));
        hear(&mut fleet, &beat(3, 7, second), at(second));
        fleet.tick(0, at(second));
    }
    assert!(fleet.is_settled(at(40)));
    // Out of reach of them for a moment, and it begins anew.
    fleet.tick(0, at(50));
    fleet.alive(&member(2), 7, at(51));
    fleet.alive(&member(3), 7, at(51));
    assert!(!fleet.is_frozen() && !fleet.is_settled(at(52)));
}

#[test]
fn a_member_is_suspect_then_probed_then_dead_by_the_receivers_clock() {
    let mut fleet = fleet(3);
    assert_eq!(hear(&mut fleet, &beat(2, 7, 1), at(10)), Heard::Unconfirmed);
    assert!(fleet.tick(0, at(10)).contains(&Action::Probe(member(2))));
    fleet.alive(&member(2), 7, at(10));
    up(&mut fleet, 3, 8, at(10));
    assert_eq!(fleet.standing(&member(2), at(12)), Some(MemberState::Live));
    assert_eq!(hear(&mut fleet, &beat(3, 8, 2), at(13)), Heard::Counted);
    assert_eq!(
        fleet.standing(&member(2), at(13)),
        Some(MemberState::Suspect)
    );
    assert_eq!(fleet.tick(0, at(13)), [Action::Probe(member(2))]);
    let via = Action::ProbeFor {
        via: member(3),
        target: member(2),
    };
    assert_eq!(fleet.tick(0, at(15)), [Action::Probe(member(2)), via]);
    assert!(fleet.live().contains(&member(2)));
    fleet.tick(0, at(16));
    assert_eq!(fleet.standing(&member(2), at(16)), Some(MemberState::Dead));
    assert_eq!(fleet.live(), &BTreeSet::from([member(1), member(3)]));
    // Death does not shrink the known.
    assert_eq!(fleet.known(), 3);
    // An answer to a probe, also through another member, is as good as a beat.
    fleet.alive(&member(2), 7, at(17));
    assert_eq!(fleet.standing(&member(2), at(17)), Some(MemberState::Live));
}

#[test]
fn the_last_words_of_the_dead_do_not_bring_them_back() {
    let mut fleet = fleet(3);
    for answers in [true, false] {
        up(&mut fleet, 2, 7, at(0));
        // On their way since then, as after a cut.
        for counter in 2..6 {
            assert_eq!(
                hear(&mut fleet, &beat(2, 7, counter), at(6)),
                Heard::Unconfirmed
            );
        }
        assert!(
            !fleet.live().contains(&member(2))
                && fleet.tick(0, at(6)).contains(&Action::Probe(member(2)))
        );
        if answers {
            fleet.alive(&member(2), 7, at(7));
        }
        // Or it is there, and does not hear this node.
        assert_eq!(
            hear(&mut fleet, &beat(2, 7, 6), at(7)),
            if answers {
                Heard::Counted
            } else {
                Heard::Unconfirmed
            }
        );
        assert_eq!(hear(&mut fleet, &beat(2, 7, 7), at(8)), Heard::Counted);
        assert!(fleet.live().contains(&member(2)));
        fleet = self::fleet(3);
    }
}

#[test]
fn two_processes_with_one_identity_are_rivals_but_a_restart_is_not() {
    let mut fleet = fleet(3);
    up(&mut fleet, 2, 7, at(0));
    up(&mut fleet, 2, 8, at(1));
    assert_eq!(fleet.standing(&member(2), at(1)), Some(MemberState::Twice));
    // The first one may just have ended.
    assert!(fleet.rivals(&member(2), at(1)).is_empty());
    for second in 2..=4 {
        hear(&mut fleet, &beat(2, 8, 1 + second), at(second));
    }
    assert!(fleet.rivals(&member(2), at(4)).is_empty());
    hear(&mut fleet, &beat(2, 7, 2), at(4));
    let told: Vec<u64> = fleet
        .rivals(&member(2), at(4))
        .iter()
        .map(|beat| beat.boot)
        .collect();
    assert_eq!(told, [7, 8]);
    assert!(fleet.rivals(&member(3), at(4)).is_empty());
}

#[test]
fn one_that_is_silent_is_looked_for_through_several_others() {
    let mut fleet = fleet(6);
    (2..=6).for_each(|of| up(&mut fleet, of, 7, at(0)));
    for second in 1..=5 {
        (3..=6).for_each(|of| _ = hear(&mut fleet, &beat(of, 7, 1 + second), at(second)));
    }
    let through = |random, fleet: &mut Membership| -> BTreeSet<PeerId> {
        fleet.members.get_mut(&member(2)).unwrap().probed = None;
        let helper = |action| {
            if let Action::ProbeFor { via, .. } = action {
                Some(via)
            } else {
                None
            }
        };
        fleet
            .tick(random, at(5))
            .into_iter()
            .filter_map(helper)
            .collect()
    };
    let first = through(0, &mut fleet);
    assert_eq!(
        first.len(),
        PROBE_HELPERS,
        "one of them may not reach it, or not this node"
    );
    assert_ne!(
        first,
        through(1, &mut fleet),
        "in the end everybody is asked"
    );
}

#[test]
fn steady_heartbeats_keep_a_member_live_indefinitely() {
    let mut fleet = fleet(2);
    up(&mut fleet, 2, 7, at(0));
    for second in 1..10_000 {
        assert_eq!(
            hear(&mut fleet, &beat(2, 7, 1 + second), at(second)),
            Heard::Counted
        );
        assert!(fleet.tick(0, at(second)).is_empty());
    }
    assert!(fleet.live().contains(&member(2)));
}

#[test]
fn replayed_forged_and_foreign_heartbeats_are_ignored_and_counted() {
    let mut fleet = fleet(3);
    up(&mut fleet, 2, 7, at(0));
    let first = beat(2, 7, 2);
    assert_eq!(hear(&mut fleet, &first, at(1)), Heard::Counted);
    for second in 2..20 {
        assert_eq!(hear(&mut fleet, &first, at(second)), Heard::Old);
    }
    fleet.tick(0, at(20));
    assert_eq!(fleet.standing(&member(2), at(20)), Some(MemberState::Dead));
    let mut forged = beat(2, 7, 9);
    forged.counter = 10;
    assert_eq!(hear(&mut fleet, &forged, at(20)), Heard::Forged);
    assert_eq!(hear(&mut fleet, &beat(9, 1, 1), at(20)), Heard::Stranger);
    assert_eq!(
        fleet.beat(Bytes::from_static(b"x"), &mut FakeVerifier, at(20)),
        Heard::Malformed
    );
    // Beats of an earlier start, which this node has never heard: believed only if the member itself names that start.
    for counter in 1..5 {
        assert_eq!(
            hear(&mut fleet, &beat(3, 1, counter), at(20 + counter)),
            Heard::Unconfirmed
        );
    }
    assert_eq!(fleet.live(), &BTreeSet::from([member(1)]));
    assert_eq!(fleet.counts()[&Heard::Old], 18);
    assert_eq!(fleet.counts()[&Heard::Forged], 1);
    assert_eq!(fleet.counts()[&Heard::Stranger], 1);
    assert_eq!(fleet.counts()[&Heard::Malformed], 1);
}

#[test]
fn neither_of_two_processes_with_one_identity_counts_until_one_is_gone() {
    let mut fleet = fleet(2);
    up(&mut fleet, 2, 7, at(0));
    up(&mut fleet, 2, 8, at(1));
    assert_eq!(fleet.standing(&member(2), at(1)), Some(MemberState::Twice));
    assert!(!fleet.live().contains(&member(2)));
    for second in 2..8 {
        hear(&mut fleet, &beat(2, 8, second), at(second));
    }
    assert_eq!(fleet.standing(&member(2), at(7)), Some(MemberState::Live));
    // Its own identity heard in another start: this node does not count itself.
    assert_eq!(hear(&mut fleet, &beat(1, 100, 5), at(8)), Heard::Old);
    assert!(!fleet.is_twice(at(8)));
    hear(&mut fleet, &beat(1, 101, 1), at(8));
    assert!(fleet.is_twice(at(13)));
    assert!(!fleet.is_twice(at(14)));
}

#[test]
fn member_that_announces_its_shutdown_is_dead_at_once() {
    let mut fleet = fleet(2);
    up(&mut fleet, 2, 7, at(0));
    let bye = Heartbeat {
        leaving: true,
        ..beat(2, 7, 2)
    }
    .signed(&FakeSigner(key(2)));
    assert_eq!(hear(&mut fleet, &bye, at(1)), Heard::Counted);
    assert_eq!(fleet.standing(&member(2), at(1)), Some(MemberState::Dead));
    up(&mut fleet, 2, 8, at(1));
    assert_eq!(fleet.standing(&member(2), at(1)), Some(MemberState::Live));
}

#[test]
fn fewer_than_half_freeze_and_silence_cuts_off() {
    let mut fleet = fleet(5);
    assert!(fleet.is_frozen());
    up(&mut fleet, 2, 7, at(9));
    assert!(fleet.is_frozen());
    up(&mut fleet, 3, 7, at(9));
    assert!(!fleet.is_frozen());
    assert!(!fleet.is_settled(at(16)));
    assert!(fleet.is_settled(at(17)));
    assert!(!fleet.is_cut_off(at(14)));
    assert!(fleet.is_cut_off(at(15)));
    fleet.tick(0, at(16));
    fleet.forget(&member(4), at(16));
    fleet.forget(&member(5), at(16));
    fleet.forget(&member(3), at(16));
    assert_eq!(fleet.known(), 2);
    assert!(!fleet.is_frozen());
    let alone = Membership::new(
        member(1),
        1,
        &BTreeSet::new(),
        MembershipOptions::default(),
        at(0),
    );
    assert!(alone.is_settled(at(0)) && !alone.is_cut_off(at(99)));
}

#[test]
fn majority_needs_the_old_members_until_the_new_ones_are_known_to_all() {
    let mut fleet = fleet(3);
    (4..=6).for_each(|of| fleet.add(member(of), false, at(0)));
    let enough = |fleet: &Membership, such: &[u8]| {
        fleet.is_share(majority, |peer| such.iter().any(|of| member(*of) == *peer))
    };
    assert!(
        !enough(&fleet, &[1, 4, 5, 6]),
        "two who have heard of none of them are enough for each other"
    );
    assert!(!enough(&fleet, &[1, 2, 3]) && enough(&fleet, &[1, 2, 4, 5]));
    (4..=6).for_each(|of| fleet.add(member(of), true, at(0)));
    assert!(enough(&fleet, &[1, 4, 5, 6]));
    // One that is gone for good counts no more, added or not.
    fleet.add(member(7), false, at(0));
    fleet.forget(&member(7), at(0));
    assert!(enough(&fleet, &[1, 4, 5, 6]) && fleet.known() == 6);
}

#[test]
fn equal_views_have_equal_epochs_and_drained_members_get_nothing() {
    let mut fleet = fleet(3);
    let alone = fleet.epoch();
    up(&mut fleet, 2, 7, at(0));
    assert_ne!(fleet.epoch(), alone);
    assert_eq!(
        fleet.epoch(),
        epoch_of(&BTreeSet::from([member(2), member(1)]))
    );
    let drain = Heartbeat {
        draining: true,
        ..beat(2, 7, 2)
    }
    .signed(&FakeSigner(key(2)));
    hear(&mut fleet, &drain, at(1));
    assert_eq!(
        fleet.candidates(5, false, at(1)),
        BTreeMap::from([(member(1), 5)])
    );
    assert!(fleet.candidates(5, true, at(1)).is_empty());
}
