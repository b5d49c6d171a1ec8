use std::collections::BTreeMap;

use crdt::ReplicaId;

use super::PurgeState::{Behind, Blocked, Done, Erasing, Unreachable};
use super::*;

const DATABASE: DatabaseId = DatabaseId([7; 32]);
const START: Duration = Duration::ZERO;
const LATER: Duration = Duration::from_secs(100);

fn through(seq: u64) -> VersionVector {
    [(ReplicaId([1; 16]), seq)].into_iter().collect()
}

fn request(seq: u64) -> Request {
    Request {
        database: DATABASE,
        name: "d".parse().unwrap(),
        horizon: through(seq),
    }
}

fn replica(seq: u64) -> StoredReplica {
    StoredReplica {
        copy: 1,
        rows: 1,
        last_chunk: 0,
        revision: seq,
        merged: through(seq),
        staged: false,
    }
}

fn peer() -> PeerId {
    PeerId::from_bytes(&[0, 1, 9]).unwrap()
}

fn accept(machine: &mut PurgeMachine, seq: u64, replica: StoredReplica) -> PurgeState {
    machine.accept(&request(seq), &Stored::Replica(replica), START)
}

fn job(machine: &mut PurgeMachine, now: Duration) -> Option<Job> {
    match machine.poll(|_| BTreeMap::new(), now).as_slice() {
        [] => None,
        [Action::Run(job)] => Some(*job),
        other => panic!("{other:?}"),
    }
}

/// Completes the due erasure and returns the revision that it truncates through.
fn erase(machine: &mut PurgeMachine) -> u64 {
    let Some(Job::Erase(_, target)) = job(machine, LATER) else {
        panic!("no erasure is due")
    };
    machine.finished(Done, LATER);
    target.through
}

fn erased(seq: u64) -> PurgeMachine {
    let mut machine = PurgeMachine::default();
    assert_eq!(accept(&mut machine, seq, replica(seq)), Erasing);
    assert_eq!(erase(&mut machine), seq);
    machine
}

fn asks(machine: &mut PurgeMachine, link: Link, now: Duration) -> bool {
    let actions = machine.poll(|_| BTreeMap::from([(peer(), link)]), now);
    actions
        .iter()
        .any(|action| matches!(action, Action::Send(..)))
}

#[test]
fn unmerged_horizon_changes_nothing() {
    let mut machine = erased(5);
    assert_eq!(accept(&mut machine, 9, replica(8)), Behind);
    assert_eq!(accept(&mut machine, 5, replica(8)), Done);
    assert_eq!(job(&mut machine, LATER), None);
}

#[test]
fn purge_during_an_erasure_needs_another() {
    let mut machine = PurgeMachine::default();
    accept(&mut machine, 5, replica(5));
    assert!(job(&mut machine, START).is_some());
    accept(&mut machine, 6, replica(6));
    assert_eq!(job(&mut machine, START), None);
    machine.finished(Done, START);
    assert_eq!(accept(&mut machine, 6, replica(7)), Erasing);
    assert_eq!(erase(&mut machine), 6);
}

#[test]
fn purge_during_an_erasure_of_the_same_revision_needs_another() {
    let mut machine = PurgeMachine::default();
    accept(&mut machine, 5, replica(6));
    assert!(job(&mut machine, START).is_some());
    accept(&mut machine, 6, replica(6));
    machine.finished(Done, START);
    assert_eq!(accept(&mut machine, 6, replica(6)), Erasing);
    assert_eq!(erase(&mut machine), 6);
    assert_eq!(accept(&mut machine, 6, replica(6)), Done);
}

#[test]
fn blocked_erasure_is_retried_after_a_delay() {
    let mut machine = PurgeMachine::default();
    accept(&mut machine, 5, replica(5));
    job(&mut machine, START);
    machine.finished(Blocked, START);
    assert_eq!(accept(&mut machine, 5, replica(5)), Blocked);
    assert_eq!(job(&mut machine, START), None);
    assert_eq!(erase(&mut machine), 5);
}

#[test]
fn joined_snapshot_is_erased_without_losing_newer_history() {
    let mut machine = erased(5);
    assert_eq!(
        accept(
            &mut machine,
            5,
            StoredReplica {
                rows: 2,
                ..replica(9)
            }
        ),
        Erasing
    );
    assert_eq!(erase(&mut machine), 5);
}

#[test]
fn abandoned_snapshot_is_discarded_and_then_erased() {
    let mut machine = erased(5);
    assert_eq!(
        accept(
            &mut machine,
            5,
            StoredReplica {
                staged: true,
                ..replica(5)
            }
        ),
        Behind
    );
    assert_eq!(job(&mut machine, START), None);
    assert_eq!(job(&mut machine, LATER), Some(Job::DiscardStaged(DATABASE)));
    machine.finished(Done, LATER);
    assert_eq!(accept(&mut machine, 5, replica(5)), Erasing);
}

#[test]
fn snapshot_discarded_between_polls_or_during_a_job_is_erased() {
    let after = |last_chunk| StoredReplica {
        last_chunk,
        ..replica(9)
    };
    let mut machine = erased(5);
    assert_eq!(accept(&mut machine, 5, after(1)), Erasing);
    assert!(job(&mut machine, LATER).is_some());
    machine.finished(Done, LATER);
    assert_eq!(accept(&mut machine, 5, after(2)), Erasing);
    assert_eq!(erase(&mut machine), 5);
    assert_eq!(accept(&mut machine, 5, after(2)), Done);
    let mut restarted = PurgeMachine::decode(&machine.encode()).unwrap();
    assert_eq!(accept(&mut restarted, 5, after(2)), Done);
    assert_eq!(accept(&mut restarted, 5, after(3)), Erasing);
    let removed = Stored::Absent { removals: 1 };
    assert_eq!(machine.accept(&request(5), &removed, LATER), Erasing);
}

#[test]
fn replaced_replica_is_truncated_again() {
    let mut machine = erased(5);
    assert_eq!(
        accept(
            &mut machine,
            5,
            StoredReplica {
                copy: 2,
                ..replica(9)
            }
        ),
        Erasing
    );
    assert_eq!(erase(&mut machine), 9);
}

#[test]
fn lost_blocks_do_not_hold_up_a_later_purge() {
    let mut machine = erased(5);
    assert_eq!(accept(&mut machine, 5, replica(3)), Behind);
    assert_eq!(accept(&mut machine, 3, replica(3)), Erasing);
    assert_eq!(erase(&mut machine), 3);
}

#[test]
fn node_without_a_replica_erases_only_after_a_removal() {
    let mut machine = PurgeMachine::default();
    let absent = |removals| Stored::Absent { removals };
    assert_eq!(machine.accept(&request(5), &absent(0), START), Done);
    assert_eq!(machine.accept(&request(5), &absent(2), START), Erasing);
    assert_eq!(job(&mut machine, START), Some(Job::EraseRemoved(2)));
    machine.finished(Done, START);
    assert_eq!(machine.accept(&request(6), &absent(2), START), Done);
    assert_eq!(machine.requests().count(), 0);
}

#[test]
fn replica_that_came_and_went_between_two_polls_is_erased() {
    let mut machine = erased(5);
    for removals in 1..=2 {
        let absent = Stored::Absent { removals };
        assert_eq!(machine.accept(&request(5), &absent, LATER), Erasing);
        assert_eq!(job(&mut machine, LATER), Some(Job::EraseRemoved(removals)));
        machine.finished(Done, LATER);
        assert_eq!(machine.accept(&request(5), &absent, LATER), Done);
    }
}

#[test]
fn response_to_an_older_horizon_is_ignored() {
    let mut machine = erased(5);
    assert!(asks(&mut machine, Link::Replicating, START));
    accept(&mut machine, 6, replica(6));
    assert!(!asks(&mut machine, Link::Replicating, START));
    machine.responded(peer(), &request(5), Done, START);
    assert_eq!(machine.peer_state(&DATABASE, &peer(), true), Some(Erasing));
    assert_eq!(
        machine.peer_state(&DATABASE, &peer(), false),
        Some(Unreachable)
    );
}

#[test]
fn finished_peer_is_asked_again_only_while_it_replicates() {
    let mut machine = erased(5);
    assert!(asks(&mut machine, Link::Connected, START));
    machine.responded(peer(), &request(5), Done, START);
    assert!(!asks(&mut machine, Link::Connected, LATER));
    assert!(asks(&mut machine, Link::Replicating, LATER));
}

#[test]
fn finished_peer_is_asked_again_on_a_new_stream() {
    let mut machine = erased(5);
    let mut asks_on = |epoch| {
        let links = |_: &_| BTreeMap::from([(peer(), Link::Replicating)]);
        let actions = machine.poll_streams(links, &BTreeMap::from([(peer(), epoch)]), START);
        machine.responded(peer(), &request(5), Done, START);
        !actions.is_empty()
    };
    assert_eq!([1, 1, 2, 2].map(&mut asks_on), [true, false, true, false]);
}

#[test]
fn saved_state_is_restored_and_corruption_is_detected() {
    let mut machine = erased(5);
    asks(&mut machine, Link::Connected, START);
    machine.responded(peer(), &request(5), Done, START);
    let bytes = machine.encode();
    let mut restored = PurgeMachine::decode(&bytes).unwrap();
    assert_eq!(accept(&mut restored, 5, replica(9)), Done);
    assert_eq!(
        restored.peer_state(&DATABASE, &peer(), false),
        Some(Unreachable)
    );
    for at in 0..bytes.len() {
        assert!(PurgeMachine::decode(&bytes.slice(..at)).is_none());
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1;
        assert!(PurgeMachine::decode(&flipped.into()).is_none());
    }
}

#[test]
fn request_bytes_are_stable_and_truncations_are_rejected() {
    let bytes = request(5).encode();
    let expected = format!("835820{}6164818250{}05", "07".repeat(32), "01".repeat(16));
    assert_eq!(hex::encode(&bytes), expected);
    assert_eq!(Request::decode(bytes.clone()), Some(request(5)));
    assert!((0..bytes.len()).all(|at| Request::decode(bytes.slice(..at)).is_none()));
}
