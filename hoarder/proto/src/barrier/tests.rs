use super::*;
use crate::limits::MAX_WAITING_WRITES;
use crate::testing::member;

const DB: DatabaseId = DatabaseId([1; 32]);
const R: ReplicaId = ReplicaId([7; 16]);

fn at(seconds: u64) -> Moment {
    Duration::from_secs(seconds)
}

fn dot(seq: u64) -> Dot {
    Dot { replica: R, seq }
}

fn upto(seq: u64) -> VersionVector {
    [(R, seq)].into_iter().collect()
}

fn holders(count: u8) -> BTreeSet<PeerId> {
    (1..=count).map(member).collect()
}

fn tokens(released: &[(u64, Outcome)]) -> Vec<u64> {
    released.iter().map(|(token, _)| *token).collect()
}

fn require(barrier: &mut Barrier, seq: u64, k: u8) {
    barrier.wait(DB, dot(seq), seq, Durability::Require(k), at(10), None);
}

#[test]
fn raised_quorum_holds_back_only_the_selected_writes() {
    let mut barrier = Barrier::new(member(1));
    (1..=2).for_each(|seq| require(&mut barrier, seq, 1));
    barrier.raise(&DB, 2, |token| token == 1);
    for (holder, released) in [(1, 2), (2, 1)] {
        barrier.ack(DB, member(holder), &upto(2));
        assert_eq!(
            tokens(&barrier.settle(&DB, &holders(2), &holders(2))),
            [released]
        );
    }
}

#[test]
fn sixty_four_callers_do_not_take_turns_one_ack_releases_all_that_it_covers() {
    let mut barrier = Barrier::new(member(1));
    (1..=64).for_each(|seq| require(&mut barrier, seq, 2));
    barrier.ack(DB, member(1), &upto(64));
    assert!(barrier.settle(&DB, &holders(2), &holders(2)).is_empty());
    barrier.ack(DB, member(2), &upto(40));
    let released = barrier.settle(&DB, &holders(2), &holders(2));
    assert_eq!(tokens(&released), (1..=40).collect::<Vec<_>>());
    let mut both = vec![member(1), member(2)];
    both.sort();
    assert!(
        released
            .iter()
            .all(|(_, outcome)| outcome.holders == both && outcome.unconfirmed.is_none())
    );
    // Acks are cumulative: an old one that comes late takes nothing back.
    barrier.ack(DB, member(2), &upto(3));
    barrier.ack(DB, member(2), &upto(64));
    assert_eq!(barrier.settle(&DB, &holders(2), &holders(2)).len(), 24);
    assert_eq!(barrier.waiting(&DB), 0);
}

#[test]
fn hung_holder_leaves_a_write_unconfirmed_only_if_no_other_can_acknowledge() {
    let mut barrier = Barrier::new(member(1));
    require(&mut barrier, 1, 2);
    barrier.ack(DB, member(1), &upto(9));
    barrier.ack(DB, member(3), &upto(1));
    assert_eq!(tokens(&barrier.settle(&DB, &holders(3), &holders(3))), [1]);
    require(&mut barrier, 2, 2);
    barrier.wait(DB, dot(3), 3, Durability::Prefer(2), at(10), None);
    assert!(barrier.expire(at(9), |_| holders(3)).is_empty());
    let expired = barrier.expire(at(10), |_| holders(3));
    let reasons: Vec<_> = expired
        .iter()
        .map(|(_, token, outcome)| (*token, outcome.unconfirmed))
        .collect();
    assert_eq!(reasons, [(2, Some(UnconfirmedReason::Deadline)), (3, None)]);
    assert_eq!(expired[0].2.holders, [member(1)]);
    // What comes after the deadline releases nobody a second time.
    barrier.ack(DB, member(2), &upto(9));
    assert!(barrier.settle(&DB, &holders(3), &holders(3)).is_empty());
    assert_eq!(barrier.wake(), None);
}

#[test]
fn only_ready_holders_count_and_this_node_must_be_one_with_the_write_on_its_own_disk() {
    let mut barrier = Barrier::new(member(1));
    require(&mut barrier, 1, 2);
    barrier.ack(DB, member(2), &upto(1));
    barrier.ack(DB, member(3), &upto(1));
    assert!(
        barrier.settle(&DB, &holders(3), &holders(3)).is_empty(),
        "not on this disk"
    );
    barrier.ack(DB, member(1), &upto(1));
    assert!(
        barrier
            .settle(&DB, &BTreeSet::from([member(1)]), &holders(3))
            .is_empty(),
        "the others are not ready"
    );
    assert!(
        barrier
            .settle(&DB, &BTreeSet::from([member(2), member(3)]), &holders(3))
            .is_empty(),
        "this node is not ready"
    );
    assert_eq!(tokens(&barrier.settle(&DB, &holders(2), &holders(2))), [1]);
    barrier.wait(DB, dot(2), 2, Durability::Local, at(10), None);
    assert!(
        barrier
            .settle(&DB, &BTreeSet::new(), &BTreeSet::new())
            .is_empty()
    );
    barrier.ack(DB, member(1), &upto(2));
    let released = barrier.settle(&DB, &BTreeSet::new(), &BTreeSet::new());
    assert_eq!(
        (tokens(&released), &released[0].1.holders),
        (vec![2], &vec![member(1)])
    );
}

#[test]
fn write_missing_from_the_local_disk_is_unconfirmed_at_every_durability() {
    let mut barrier = Barrier::new(member(1));
    let asked = [
        Durability::Local,
        Durability::Prefer(2),
        Durability::Require(1),
    ];
    for (token, durability) in (0..).zip(asked) {
        barrier.wait(DB, dot(1), token, durability, at(10), None);
    }
    // Another holder's disk does not count for this node's answer.
    barrier.ack(DB, member(2), &upto(1));
    for (_, _, outcome) in barrier.expire(at(10), |_| holders(2)) {
        assert_eq!(
            (outcome.unconfirmed, outcome.holders),
            (Some(UnconfirmedReason::Deadline), vec![member(2)])
        );
    }
}

#[test]
fn no_op_write_waits_until_the_state_it_observed_is_durable() {
    let mut barrier = Barrier::new(member(1));
    barrier.ack(DB, member(1), &upto(3));
    barrier.ack(DB, member(2), &upto(2));
    let mut wait = |merged, token, durability| {
        barrier.wait_for_all(DB, &upto(merged), &holders(2), token, durability, at(10));
        barrier.settle(&DB, &holders(2), &holders(2))
    };
    assert_eq!(tokens(&wait(2, 1, Durability::Require(2))), [1]);
    assert_eq!(tokens(&wait(3, 2, Durability::Local)), [2]);
    assert!(wait(3, 3, Durability::Require(2)).is_empty());
    assert!(
        wait(4, 4, Durability::Local).is_empty(),
        "not even on disk here"
    );
    barrier.ack(DB, member(2), &upto(3));
    let released = barrier.settle(&DB, &holders(2), &holders(2));
    assert_eq!(
        (
            released[0].0,
            released[0].1.dot,
            released[0].1.holders.len()
        ),
        (3, None, 2)
    );
    assert_eq!(
        barrier.expire(at(10), |_| holders(2))[0].2.unconfirmed,
        Some(UnconfirmedReason::Deadline)
    );
    // One that has said nothing yet has nothing.
    barrier.wait_for_all(DB, &upto(3), &holders(3), 5, Durability::Require(3), at(20));
    barrier.ack(DB, member(3), &VersionVector::default());
    assert!(barrier.settle(&DB, &holders(3), &holders(3)).is_empty());
}

#[test]
fn any_k_up_to_five_waits_for_exactly_so_many() {
    for k in 1..=5 {
        let mut barrier = Barrier::new(member(1));
        require(&mut barrier, 1, k);
        for holder in 1..=k {
            assert!(
                barrier.settle(&DB, &holders(5), &holders(5)).is_empty(),
                "k = {k}, {holder}"
            );
            barrier.ack(DB, member(holder), &upto(1));
        }
        assert_eq!(tokens(&barrier.settle(&DB, &holders(5), &holders(5))), [1]);
    }
    assert_eq!(durability_of(0, 6), None);
    assert_eq!(durability_of(1, 0), None);
}

#[test]
fn write_that_cannot_be_confirmed_is_refused_before_its_commit() {
    let require = Durability::Require(2);
    assert_eq!(
        admit(require, 2, 1, 0, 0),
        Err(Refused::NotEnoughHolders {
            ready: 1,
            needed: 2
        })
    );
    assert_eq!(admit(require, 2, 1, 1, 0), Ok(()));
    assert_eq!(
        admit(require, 1, 2, 0, 0),
        Err(Refused::MoreThanHolders {
            needed: 2,
            holders: 1
        })
    );
    assert_eq!(admit(Durability::Prefer(2), 2, 1, 0, 0), Ok(()));
    assert_eq!(
        admit(Durability::Local, 2, 0, 0, MAX_WAITING_WRITES),
        Err(Refused::TooManyWaiting)
    );
    assert_eq!(
        admit(Durability::Local, 2, 0, 0, MAX_WAITING_WRITES - 1),
        Ok(())
    );
}

/// Conditional writes of these durabilities, all on the disks of three holders; the number of each is that of its attempt.
fn conditional(durabilities: &[Durability]) -> Barrier {
    let mut barrier = Barrier::new(member(1));
    for (seq, durability) in (1..).zip(durabilities) {
        let agreement = Agreement::new(seq, Epoch([1; 16]), member(1));
        barrier.wait(DB, dot(seq), seq, *durability, at(10), Some(agreement));
    }
    (1..=3).for_each(|holder| barrier.ack(DB, member(holder), &upto(9)));
    barrier
}

/// A holder answers, with the view in which all were decided or another one; who is released by that, and why.
fn answer(
    barrier: &mut Barrier,
    of: u8,
    attempt: u64,
    same: bool,
    ready: u8,
) -> Vec<(u64, Option<UnconfirmedReason>)> {
    barrier.agreed(
        &DB,
        member(of),
        attempt,
        Epoch([if same { 1 } else { 2 }; 16]),
        Some(member(1)),
    );
    let released = barrier.settle(&DB, &holders(ready), &holders(ready));
    released
        .into_iter()
        .map(|(token, outcome)| (token, outcome.unconfirmed))
        .collect()
}

#[test]
fn conditional_write_counts_only_holders_that_agree_on_the_decider() {
    let mut barrier = conditional(&[Durability::Require(2); 3]);
    assert!(
        barrier.settle(&DB, &holders(3), &holders(3)).is_empty(),
        "an ack alone does not confirm it"
    );
    assert_eq!(answer(&mut barrier, 2, 1, true, 3), [(1, None)]);
    // Nobody else could agree.
    assert_eq!(
        answer(&mut barrier, 2, 2, false, 2),
        [(2, Some(UnconfirmedReason::Views))]
    );
    // A holder that named another decider may have confirmed its write, so later agreement is ignored.
    assert_eq!(answer(&mut barrier, 2, 3, false, 3), []);
    assert_eq!(answer(&mut barrier, 2, 3, true, 3), []);
    assert_eq!(
        barrier.expire(at(10), |_| holders(3))[0].2.unconfirmed,
        Some(UnconfirmedReason::Views)
    );
}

#[test]
fn a_dead_holder_is_not_waited_for_once_another_one_sees_it_otherwise() {
    let mut barrier = conditional(&[Durability::Require(2)]);
    assert!(
        barrier.settle(&DB, &holders(3), &holders(2)).is_empty(),
        "nobody has said no"
    );
    barrier.agreed(&DB, member(2), 1, Epoch([2; 16]), Some(member(1)));
    let released = barrier.settle(&DB, &holders(3), &holders(2));
    assert_eq!(released[0].1.unconfirmed, Some(UnconfirmedReason::Views));
}

#[test]
fn one_that_sees_it_otherwise_ends_a_conditional_write_only_if_the_others_are_too_few() {
    let asked = [
        Durability::Require(2),
        Durability::Require(3),
        Durability::Prefer(2),
        Durability::Prefer(3),
    ];
    let mut barrier = conditional(&asked);
    let all = |barrier: &mut Barrier, of, same| -> Vec<_> {
        (1..=4)
            .flat_map(|attempt| answer(barrier, of, attempt, same, 3))
            .collect()
    };
    assert_eq!(
        all(&mut barrier, 3, false),
        [(2, Some(UnconfirmedReason::Views))]
    );
    assert_eq!(all(&mut barrier, 2, true), [(1, None), (3, None)]);
    let expired = barrier.expire(at(10), |_| holders(3));
    assert_eq!(
        (expired.len(), expired[0].1, expired[0].2.unconfirmed),
        (1, 4, None),
        "it asked for no certain number"
    );
    assert!(expired[0].2.short);
}

#[test]
fn drop_confirms_none_of_the_waiting_writes() {
    let mut barrier = Barrier::new(member(1));
    require(&mut barrier, 1, 2);
    barrier.ack(DB, member(1), &upto(1));
    let ended = barrier.dropped(&DB);
    assert_eq!(ended[0].1.unconfirmed, Some(UnconfirmedReason::Dropped));
    assert_eq!(barrier.wake(), None);
}

#[test]
fn deadlines_travel_as_time_left_and_are_bounded() {
    assert_eq!(left(at(10), at(7)), 3_000);
    assert_eq!(left(at(7), at(10)), 0);
    assert_eq!(deadline(3_000, at(7)), at(10));
    assert_eq!(deadline(u64::MAX, at(0)), crate::limits::MAX_DEADLINE);
}
