//! A conditional write is confirmed before its merged blocks are synced.

use hoarder_proto::wire::{Code, Frame};
use hoarder_proto::{Input, Output};

use super::agreement::counter;
use super::harness::{Harness, SECOND, Submitted, seeds};
use crate::time::Time;

/// Confirms a swap at the decider, and stops at that moment. Returns the database, the decider and the dot.
fn just_confirmed(seed: u64) -> (Harness, crdt::DatabaseId, usize, crdt::Dot) {
    let (mut fleet, db) = Harness::with_quorum_of_two(seed);
    let first = fleet.swap(0, db, 1, None);
    let first = fleet.await_done(first, 10);
    let decider = fleet.node_of(first.served_by);
    fleet.run(100);
    let swap = fleet.swap(decider, db, 2, first.dot);
    fleet.until_exactly(10, |fleet| fleet.code(swap).is_some());
    let dot = fleet.await_done(swap, 1).dot.unwrap();
    (fleet, db, decider, dot)
}

#[test]
fn confirmed_swap_is_read_after_a_power_failure_of_all_holders() {
    let mut lost = 0;
    for seed in seeds(12) {
        let (mut fleet, db, _, dot) = just_confirmed(seed);
        fleet.members().for_each(|node| fleet.crash(node));
        lost += usize::from(fleet.members().all(|node| !fleet.vv(node, db).covers(&dot)));
        // One of them never returns.
        let survivors = [1, 2].map(|offset| (usize::try_from(seed).unwrap() + offset) % 3);
        for node in survivors {
            fleet.start(node);
        }
        fleet.until_exactly(60, |fleet| {
            survivors
                .iter()
                .any(|node| fleet.world.controller(*node).is_some() && fleet.is_ready(*node, db))
        });
        let node = survivors
            .into_iter()
            .find(|node| fleet.is_ready(*node, db))
            .unwrap();
        assert_eq!(fleet.values(node, db, &counter()), [dot], "seed {seed}");
    }
    assert!(
        lost > 0,
        "no power failure took the merged block from all disks"
    );
}

#[test]
fn holder_that_missed_a_confirmed_swap_reads_it_although_the_voters_have_not_synced_it() {
    let (mut fleet, db) = Harness::with_quorum_of_two(1);
    let first = fleet.swap(0, db, 1, None);
    let first = fleet.await_done(first, 10);
    let decider = fleet.node_of(first.served_by);
    let voter = (decider + 1) % 3;
    let reader = (decider + 2) % 3;
    fleet.run(100);
    // The reader receives the proposal, and no vote from the decider.
    fleet.cut(decider, reader);
    fleet.cut_one_way(voter, reader);
    let swap = fleet.swap(decider, db, 2, first.dot);
    fleet.until_exactly(10, |fleet| fleet.code(swap).is_some());
    for node in [decider, voter] {
        fleet.world.hang_fsyncs(node, Time::secs(2));
    }
    fleet.reconnect();
    let read = fleet.submit_call(reader, db, 3, Submitted::Get(counter()));
    let (code, answer) = fleet.await_reply(read, 15);
    assert_eq!(code, Code::Done);
    let winner = crate::fleet::listing::decode(&answer.payload)
        .unwrap()
        .remove(0);
    assert_eq!(Some(winner.dot), fleet.await_done(swap, 1).dot);
    fleet.run(5 * SECOND);
}
#[test]
fn voter_reports_at_once_only_for_a_check_of_the_decider() {
    // A plain request is that of a holder which is catching up, as the decider would after the loss of its disk.
    const CHECK: u64 = 1 << 61;
    let responses = seeds(12).map(|seed| {
        let (mut fleet, database, decider, _) = just_confirmed(seed);
        [1, 2].map(|step| {
            let voter = (decider + step) % 3;
            let other = (decider + 3 - step) % 3;
            [(decider, CHECK), (decider, 1), (other, CHECK)].map(|(from, id)| {
                let request = Input::Frame(fleet.peer(from), Frame::State { id, database });
                let now = fleet.uptime(voter);
                let outputs = fleet.controller_mut(voter).handle(request, now);
                let is_report =
                    |output: &Output| matches!(output, Output::Send(_, Frame::StateIs { .. }));
                outputs.iter().any(is_report)
            })
        })
    });
    // A voter that has not merged the blocks, or has synced them, responds to all.
    let owing: std::collections::BTreeSet<_> =
        responses.flatten().filter(|it| *it != [true; 3]).collect();
    assert_eq!(owing, [[true, false, false]].into());
}
