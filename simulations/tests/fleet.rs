//! Fleet scenarios, each under a few seeds.

use simulations::runner::{Extras, run};
use simulations::scenario::Scenario;
use simulations::scenarios::load;

use crate::check;

#[test]
fn fleet_invariants_hold_under_random_faults() {
    check("fleet-calm", 0..2);
    check("chaos-fleet", 0..4);
    check("swarm-fleet", 0..6);
}

#[test]
fn scripted_wipe_among_random_faults_waits_until_it_is_survivable() {
    let mut scenario = load("fleet-calm").unwrap();
    scenario.script = "40 wipe h0\n41 wipe h1".to_owned();
    (scenario.faults.gap_ms, scenario.faults.seconds) = (10_000, 200);
    scenario.faults.kinds = vec!["clock-jump".to_owned()];
    let outcome = run(&scenario, 0, Extras::default());
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.marks["scripted_wipes"], 2);
}

#[test]
fn delegated_commit_acknowledges_only_what_is_on_disk() {
    // The third member starts late, so the read quorum is one, and the committer's disk is slow.
    check("delegation", 47..48);
}

#[test]
fn outdated_registry_causes_no_false_rollback() {
    // A member hands a copy off and claims it again, unseen by a member whose store has failed.
    check("swarm-fleet", 1_798_440_804_078..1_798_440_804_079);
}

#[test]
fn failed_quorum_check_does_not_refuse_a_forwarded_write() {
    // A conditional write moves to another decider during its check, and takes effect there.
    check("growth-override", 1_798_508_095_228..1_798_508_095_229);
}

#[test]
fn member_paused_during_shutdown_restarts() {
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
    for fault in ["kill", "freeze", "hang", "cut", "restart"] {
        check(&format!("failover-{fault}"), 0..6);
    }
}

#[test]
fn liveness_checker_reports_outages_copies_and_flapping() {
    for (script, message) in [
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
        assert!(violation.what.contains(message), "{violation:?}");
    }
}

#[test]
fn delayed_delete_does_not_remove_a_later_put() {
    let outcome = run(&load("failover-late-delete").unwrap(), 0, Extras::default());
    assert_eq!(outcome.violation, None);
    // The delete and the put are confirmed, and the read finds the put.
    assert_eq!(outcome.marks["script_done"], 3);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_in_edge_case_scenarios() {
    let edge_cases = [
        "fewer", "more", "half", "split", "joiner", "late", "empty", "race", "retry",
    ];
    for name in edge_cases.map(|name| format!("fleet-{name}")) {
        check(&name, 0..2);
    }
}

cases! {
    listings_and_siblings_observe_confirmed_writes "readers-recency"
    watch_misses_nothing_when_it_fails_over "readers-failover"
    reads_and_watches_survive_a_killed_holder "readers-kill"
    #[ignore = "slow"]
    reads_and_watches_survive_a_frozen_holder "readers-freeze"
    #[ignore = "slow"]
    reads_and_watches_survive_a_cut_link "readers-cut"
    #[ignore = "slow"]
    watches_converge_after_random_faults "readers-swarm"
    default_calls_observe_confirmed_writes "quorum-recency"
    confirmed_writes_stay_visible_while_quorums_change "quorum-changes"
    lagging_holder_confirms_no_second_if_absent_put "quorum-two-winners"
    isolated_holder_stops_reading_when_its_lease_expires "quorum-lease"
    reads_under_a_read_lease_observe_confirmed_writes "quorum-read-lease"
    reads_under_a_long_read_lease_observe_confirmed_writes "quorum-wan"
    delegated_writes_observe_confirmed_writes_and_take_effect_once "delegation"
    grouped_calls_keep_their_own_guarantees "call-groups"
    deposed_decider_confirms_no_second_winner "failover-decider"
    #[ignore = "slow"]
    conditional_writes_are_linearizable_under_faults "agreement"
    late_copies_stay_hidden "late-copies"
    member_with_a_wrong_clock_destroys_nothing "wrong-clock"
    peer_with_a_wrong_clock_destroys_nothing "wrong-clock-peer"
    #[ignore = "slow"]
    rolling_upgrade_switches_to_agreement "fleet-upgrade"
    read_quorum_stays_high_until_earlier_writes_have_spread "quorum-raise"
    joiner_acknowledges_only_after_readers_know_it "quorum-joiner"
    databases_grow_with_the_fleet_under_faults "growth"
    settings_change_safely_during_growth "growth-override"
    #[ignore = "slow"]
    partitions_keep_confirmed_writes_under_faults "partitioned"
    #[ignore = "slow"]
    combined_features_are_safe_under_faults "mixed"
    #[ignore = "slow"]
    every_call_succeeds_without_faults "mixed-calm"
    wan_latency_causes_no_flapping "failover-wan"
    writes_resume_through_a_third_member "failover-third"
    confirmed_put_survives_loss_of_its_holder "situation_01"
    crashes_between_commit_and_acknowledgement_lose_nothing "situation_02"
    hung_and_one_way_holders_cause_no_false_confirmation "situation_03"
    writers_on_both_sides_of_a_partition_converge "situation_04"
    new_holders_serve_no_incomplete_reads "situation_05"
    #[ignore = "slow"]
    writes_survive_restarts_replacements_and_holder_changes "situation_06"
    #[ignore = "slow"]
    three_members_join_at_once "fleet-grows"
    invitations_stay_single_use_and_repeatable_under_faults "fleet-invitations"
    partial_views_pauses_and_clock_steps_are_safe "situation_07"
    two_holders_drain_at_once_under_writes "situation_08"
    retried_requests_keep_their_outcome "situation_09"
    deleted_keys_do_not_return_through_another_holder "situation_10"
    forged_heartbeats_and_non_members_have_no_effect "situation_11"
    #[ignore = "slow"]
    failure_moves_only_the_dead_members_databases "situation_12"
    dropped_database_can_be_recreated "situation_13"
    fleet_survives_wiped_disks_old_images_and_power_loss "situation_14"
    long_pauses_and_duplicate_identities_are_safe "situation_15"
}
