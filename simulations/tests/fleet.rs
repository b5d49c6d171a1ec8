//! Fleets: a few seeds of everything, and each situation by its name.

use simulations::runner::{Extras, run};
use simulations::scenario::Scenario;
use simulations::scenarios::load;

use crate::check;

#[test]
fn a_few_seeds_of_fleets() {
    check("fleet-calm", 0..2);
    check("chaos-fleet", 0..4);
    check("swarm-fleet", 0..6);
}

#[test]
fn a_member_that_stands_still_in_the_middle_of_its_good_bye_comes_back() {
    let script = "40 freeze 1 100\n40.01 farewell 1 2".to_owned();
    let scenario = Scenario {
        script,
        ..load("fleet-calm").unwrap()
    };
    let violation = run(&scenario, 0, Extras::default()).violation;
    assert!(violation.is_none(), "{violation:?}");
}

#[test]
fn service_continues_under_any_single_fault() {
    for fault in ["kill", "freeze", "cut", "restart"] {
        check(&format!("failover-{fault}"), 0..6);
    }
}

#[test]
fn liveness_checker_reports_outages_copies_and_flapping() {
    for (script, says) in [
        (
            "quorum 2\nexpect plain 1\n6 down h0\n6 down h1",
            "did not succeed within",
        ),
        ("expect no-copy\n6 drain h0", "starts to copy"),
        ("expect stable\n6 down h0", "flaps"),
    ] {
        let scenario = Scenario {
            script: script.to_owned(),
            swarm: false,
            ..load("failover-kill").unwrap()
        };
        let violation = run(&scenario, 0, Extras::default()).violation.unwrap();
        assert!(violation.what.contains(says), "{violation:?}");
    }
}

#[test]
fn delayed_delete_is_unconfirmed_and_does_not_remove_a_later_put() {
    let outcome = run(&load("failover-late-delete").unwrap(), 0, Extras::default());
    assert_eq!(outcome.violation, None);
    // The put is confirmed, and the read finds it.
    assert_eq!(
        (
            outcome.marks["script_unconfirmed"],
            outcome.marks["script_done"]
        ),
        (1, 2)
    );
}

macro_rules! cases {
    ($($name:ident $scenario:literal)*) => {
        $(#[test]
        fn $name() {
            check($scenario, 0..SEEDS);
        })*
    };
}

#[test]
fn what_takes_a_fleet_to_the_brink_of_its_rules() {
    let brinks = [
        "fewer", "more", "half", "split", "joiner", "late", "empty", "race", "retry",
    ];
    for name in brinks.map(|name| format!("fleet-{name}")) {
        check(&name, 0..SEEDS);
    }
}

/// Each situation is run under so many seeds here; `simulations run` tries more.
const SEEDS: u64 = 2;

cases! {
    listings_and_siblings_observe_confirmed_writes "readers-recency"
    watch_misses_nothing_when_it_fails_over "readers-failover"
    reads_and_watches_survive_a_killed_holder "readers-kill"
    reads_and_watches_survive_a_frozen_holder "readers-freeze"
    reads_and_watches_survive_a_cut_link "readers-cut"
    watches_converge_after_random_faults "readers-swarm"
    default_calls_observe_confirmed_writes "quorum-recency"
    confirmed_writes_stay_visible_while_quorums_change "quorum-changes"
    lagging_holder_confirms_no_second_if_absent_put "quorum-two-winners"
    isolated_holder_stops_reading_when_its_lease_expires "quorum-lease"
    deposed_decider_confirms_no_second_winner "failover-decider"
    read_quorum_stays_high_until_earlier_writes_have_spread "quorum-raise"
    joiner_acknowledges_only_after_readers_know_it "quorum-joiner"
    wan_latency_causes_no_flapping "failover-wan"
    writes_resume_through_a_third_member "failover-third"
    situation_01_a_confirmed_put_outlives_the_node_that_confirmed_it_and_its_disk "situation_01"
    situation_02_ends_between_commit_and_acknowledgement "situation_02"
    situation_03_hung_holders_and_one_cut_off_one_way "situation_03"
    situation_04_partitions_with_writers_on_both_sides "situation_04"
    situation_05_fresh_holders_are_asked_for_what_they_lack "situation_05"
    situation_06_joins_restarts_replacements_and_other_numbers_of_holders "situation_06"
    situation_06_three_more_join_three_at_once "fleet-grows"
    situation_07_partial_views_pauses_and_clocks_that_step "situation_07"
    situation_08_two_are_drained_at_once_under_writes "situation_08"
    situation_09_lost_answers_and_requests_that_come_twice "situation_09"
    situation_10_deleted_keys_do_not_return_through_another_holder "situation_10"
    situation_11_forged_beats_and_strangers_have_no_effect "situation_11"
    situation_12_a_death_moves_only_what_was_its_own "situation_12"
    situation_13_dropped_and_made_again "situation_13"
    situation_14_replaced_disks_older_images_and_a_fleet_without_power "situation_14"
    situation_15_hours_of_pause_and_one_identity_twice "situation_15"
}
