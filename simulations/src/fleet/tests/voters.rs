//! The model of `docs/design/voters.md`: one fault at each step of each procedure, on the real state machines.
//!
//! A step is one block of the registry. By default a sample of the cases runs; `TIMES=64` runs them all.

use crdt::Partitioning;
use hoarder_proto::registry::registry_id;

use super::harness::{SECOND, seeds};
use super::operator::Action::{self, Add, Create, Drain, Forget, Resize, Stop};
use super::operator::Operator;
use crate::disk::SimDisk;
use crate::observe::NodeId;

/// One in this many cases runs by default.
const SAMPLE: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Crash,
    Partition,
    Wipe,
    /// The disk is replaced by a backup from before the procedure.
    Restore,
}

const FAULTS: [Fault; 4] = [Fault::Crash, Fault::Partition, Fault::Wipe, Fault::Restore];

/// Whether the nodes are a read and a write quorum of a set of voters.
fn is_quorum((voters, write): &(Vec<NodeId>, usize), up: &[NodeId]) -> bool {
    let count = voters.iter().filter(|it| up.contains(it)).count();
    count >= *write && count + write > voters.len()
}

/// Takes a member away, checks that the others make progress, and brings it back.
fn inject(operator: &mut Operator, fault: Fault, victim: NodeId, backup: SimDisk) {
    let up: Vec<_> = operator
        .members
        .iter()
        .copied()
        .filter(|it| *it != victim)
        .collect();
    let databases = operator.databases.clone();
    // Then confirmed data may really be gone, which is a matter for recovery.
    let has_only_copy = operator.members.iter().any(|node| {
        let all = databases.iter().copied().chain([registry_id()]);
        all.flat_map(|it| operator.voters(*node, it))
            .any(|(voters, write)| {
                voters.iter().filter(|it| !up.contains(it)).count()
                    >= write.min(voters.len()).max(1)
            })
    });
    match fault {
        _ if !operator.members.contains(&victim) => return,
        Fault::Wipe | Fault::Restore if has_only_copy => return,
        Fault::Crash => operator.fleet.crash(victim),
        Fault::Partition => operator.fleet.isolate(victim),
        Fault::Wipe => operator.fleet.wipe(victim),
        Fault::Restore => {
            let mut disk = backup;
            disk.set_state(hoarder_proto::StoreId(operator.fleet.world.random.id()), 0);
            operator.fleet.replace_disk(victim, disk);
        }
    }
    for _ in 0..60 {
        operator.run(300, 300);
    }
    let observer = up
        .iter()
        .copied()
        .find(|node| operator.fleet.controller(*node).is_member());
    for (node, database) in observer.into_iter().cycle().zip(databases) {
        let sets = operator.voters(node, database);
        let can_agree = operator
            .voters(node, registry_id())
            .iter()
            .all(|it| is_quorum(it, &up));
        if can_agree
            && operator.fleet.knows(node, database)
            && (sets[0].0.is_empty() || is_quorum(&sets[0], &up))
        {
            assert_eq!(
                sets.len(),
                1,
                "the change was neither finished nor abandoned"
            );
            // A higher W applies as soon as the operator asks for it.
            let write = operator.fleet.controller(node).write_quorum(&database);
            if sets[0].0.is_empty() || is_quorum(&(sets[0].0.clone(), write.into()), &up) {
                operator.assert_serves(node, database);
            }
        }
    }
    if fault != Fault::Partition {
        operator.fleet.start(victim);
    }
    operator.fleet.reconnect();
}

/// Runs a procedure with a fault at one step, and returns its number of steps.
fn run(
    setup: &[Action],
    procedure: &[Action],
    seed: u64,
    mut case: Option<(u64, Fault, NodeId)>,
) -> u64 {
    let mut operator = Operator::new(seed, 5, None);
    for action in setup {
        operator.perform(*action, |_| true);
    }
    operator.run(SECOND, 0);
    let first = operator.steps();
    let backup = operator
        .fleet
        .image(case.map_or(0, |(_, _, victim)| victim));
    for action in procedure {
        operator.perform(*action, |operator| {
            if let Some((_, fault, victim)) =
                case.take_if(|(step, ..)| operator.steps() > first + *step)
            {
                inject(operator, fault, victim, backup.clone());
            }
            case.is_none()
        });
    }
    let steps = operator.steps().saturating_sub(first);
    operator.assert_complete();
    steps
}

fn check(setup: &[Action], procedure: &[Action]) {
    let members = 1 + setup
        .iter()
        .chain(procedure)
        .filter(|action| matches!(action, Add(_)))
        .count();
    let steps = run(setup, procedure, 0, None);
    let cases = (0..steps).flat_map(|step| {
        FAULTS
            .into_iter()
            .flat_map(move |fault| (0..members).map(move |victim| (step, fault, victim)))
    });
    // The offset keeps the sample from repeating one fault or one victim.
    let sample = (0..)
        .zip(cases)
        .filter(|(seed, _)| seeds(1).contains(&((seed + seed / SAMPLE * 7) % SAMPLE)));
    for (seed, case) in sample {
        println!("seed {seed}: {case:?} of {steps} steps");
        run(setup, procedure, seed, Some(case));
    }
}

const THREE: [Action; 3] = [Add(1), Add(2), Create];
const FIVE: [Action; 5] = [Add(1), Add(2), Add(3), Add(4), Create];

#[test]
fn creation_survives_a_fault_at_any_step() {
    check(&FIVE[..2], &[Create]);
    check(&FIVE[..4], &[Create]);
}

#[test]
fn growth_from_one_to_five_survives_a_fault_at_any_step() {
    check(&[Create], &[Add(1), Add(2), Add(3), Add(4), Resize(5, 3)]);
}

#[test]
fn replacement_survives_a_fault_at_any_step() {
    check(&THREE, &[Add(3), Forget(0)]);
    check(&THREE, &[Stop(1), Forget(1), Add(3)]);
}

#[test]
fn drain_survives_a_fault_at_any_step() {
    check(&[Add(1), Add(2), Add(3), Create], &[Drain(1)]);
    check(
        &[Add(1), Add(2), Create, Resize(1, 1)],
        &[Drain(1), Drain(2)],
    );
}

#[test]
fn change_of_holders_or_quorum_survives_a_fault_at_any_step() {
    check(
        &FIVE,
        &[Resize(3, 3), Resize(3, 1), Resize(5, 3), Resize(2, 2)],
    );
}

#[test]
fn shrinking_to_one_survives_a_fault_at_any_step() {
    check(&THREE, &[Forget(0), Resize(1, 1), Forget(2)]);
    check(&[Add(1), Create], &[Stop(0), Forget(0)]);
}

fn random_procedures(seed: u64, partitioning: Option<Partitioning>) {
    let mut operator = Operator::new(seed, 9, partitioning);
    for action in THREE {
        operator.perform(action, |_| true);
    }
    let mut holders = 3;
    for fresh in 3..9 {
        let members = u8::try_from(operator.members.len()).unwrap();
        let action = match operator.pick(0..3) {
            0 if members > holders => Forget(operator.pick(operator.members.clone())),
            1 => {
                holders = operator.pick(1..=members.min(5));
                Resize(holders, operator.pick(1..=holders))
            }
            _ => Add(fresh),
        };
        let fault = operator.pick(FAULTS);
        let victim = operator.pick(operator.members.clone());
        let step = operator.steps() + operator.pick(0..20);
        let backup = operator.fleet.image(victim);
        println!("seed {seed}: {action:?}, {fault:?} of n{victim}");
        operator.perform(action, |operator| {
            let is_due = operator.steps() > step;
            if is_due {
                inject(operator, fault, victim, backup.clone());
            }
            is_due
        });
    }
    operator.assert_complete();
}

#[test]
fn random_procedures_survive_a_fault_in_each() {
    seeds(4).for_each(|seed| random_procedures(seed, None));
}

#[test]
#[ignore = "slow"]
fn random_procedures_survive_a_fault_in_each_with_32_partitions() {
    seeds(2).for_each(|seed| random_procedures(seed, Some(Partitioning::new(32, 1).unwrap())));
}
