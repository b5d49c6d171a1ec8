//! Random faults under load. Unlike the `chaos-fleet` scenario, these runs drop single fleet frames and limit disk sizes.

use crdt::DatabaseId;
use hoarder_proto::{Durability, Input};

use super::harness::{Harness, Read, SECOND, Token, Write, seeds};
use crate::disk::SimDisk;
use crate::observe::NodeId;

const NAMES: [&str; 2] = ["a", "b"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Cut,
    Isolate,
    Reconnect,
    Crash,
    Shutdown,
    Pause,
    ClockStep,
    Drain,
    SetHolders,
    Wipe,
    TakeImage,
    RestoreImage,
    Resize,
}

const MOVES: &[Fault] = &[Fault::Drain, Fault::SetHolders];
const NETWORK: &[Fault] = &[
    Fault::Cut,
    Fault::Isolate,
    Fault::Reconnect,
    Fault::Reconnect,
];
const PROCESS: &[Fault] = &[
    Fault::Crash,
    Fault::Crash,
    Fault::Shutdown,
    Fault::Pause,
    Fault::ClockStep,
];
const DISK: &[Fault] = &[Fault::Wipe, Fault::TakeImage, Fault::RestoreImage];

struct Run {
    fleet: Harness,
    databases: Vec<DatabaseId>,
    images: Vec<(NodeId, SimDisk)>,
    writes: Vec<Token>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let fleet = Harness::running(seed, 3 + usize::try_from(seed % 3).unwrap());
        let mut run = Self {
            fleet,
            databases: Vec::new(),
            images: Vec::new(),
            writes: Vec::new(),
        };
        run.fleet.faults().loss = run.below(4) * 3;
        run.fleet.report_fault("drop");
        for name in NAMES {
            let node = run.any_node();
            let holders = run.any_count();
            run.databases.push(run.fleet.create(node, name, holders).0);
        }
        run
    }

    fn below(&mut self, end: u64) -> u64 {
        self.fleet.world.random.below(end)
    }

    fn any_node(&mut self) -> NodeId {
        self.fleet.world.random.index(self.fleet.members().end)
    }

    fn any_count(&mut self) -> u8 {
        1 + u8::try_from(self.below(3)).unwrap()
    }

    fn call(&mut self) {
        let node = self.any_node();
        let db = *self.fleet.world.random.pick(&self.databases).unwrap();
        if self.below(4) == 0 {
            self.fleet.read(node, db, Read::Confirmed);
            return;
        }
        let mut write = match self.below(10) {
            0 => Write::with(Durability::Local),
            1 => Write::with(Durability::Prefer(self.any_count())),
            2 => Write::require(self.any_count()),
            _ => Write::default(),
        };
        if self.below(10) == 0 {
            let age = self.fleet.world.random.index(20);
            write.request = self.writes.iter().rev().nth(age).copied();
        }
        self.writes.push(self.fleet.write(node, db, write));
    }

    fn inject(&mut self, fault: Fault) {
        let [node, other] = [self.any_node(), self.any_node()];
        let holders = self.any_count();
        let ms = 100 + self.below(20 * SECOND);
        let fleet = &mut self.fleet;
        match fault {
            Fault::Cut => fleet.cut_one_way(node, other),
            Fault::Isolate => fleet.isolate(node),
            Fault::Reconnect => fleet.reconnect(),
            Fault::Crash => {
                fleet.crash(node);
                fleet.start_within(node, 30 * SECOND);
            }
            Fault::Shutdown => {
                fleet.input(node, Input::Leave);
                fleet.run(200);
                fleet.crash(node);
                fleet.start_within(node, 6 * SECOND);
            }
            Fault::Pause if fleet.is_up(node) => fleet.pause(node, ms),
            Fault::ClockStep => fleet.step_clock(node, ms.cast_signed() * 10 - 100_000),
            Fault::Drain => {
                let draining = fleet.world.fleet.draining.contains(&node);
                fleet.world.drain(node, !draining);
            }
            // Not right after a disk loss, which the other members may not know of yet.
            Fault::SetHolders
                if fleet
                    .members()
                    .all(|node| fleet.uptime(node).as_secs() > 20) =>
            {
                fleet.set_holders(node, NAMES[other % 2], holders);
            }
            Fault::Wipe if fleet.world.may_lose(node) => {
                fleet.wipe(node);
                fleet.start_within(node, 20 * SECOND);
            }
            Fault::TakeImage if fleet.is_up(node) => self.images.push((node, fleet.image(node))),
            Fault::RestoreImage => self.restore_image(),
            Fault::Resize => {
                let capacity = &mut fleet.faults().capacity;
                if capacity.remove(&node).is_none() {
                    capacity.insert(node, ms % 40);
                }
            }
            Fault::Pause | Fault::SetHolders | Fault::Wipe | Fault::TakeImage => {}
        }
    }

    /// Restores only images of an earlier start: a node cannot tell an image of its current one from a crash.
    fn restore_image(&mut self) {
        let world = &mut self.fleet.world;
        if let Some((node, image)) = world.random.pick(&self.images)
            && let Some((store, opening)) = world.nodes[*node].disk().state()
            && image
                .state()
                .is_some_and(|old| old.0 == store && old.1 < opening)
            && world.may_lose(*node)
        {
            self.fleet.replace_disk(*node, image.clone());
            self.fleet.start_within(*node, SECOND);
        }
    }

    fn heal_and_check(&mut self) {
        let fleet = &mut self.fleet;
        fleet.reconnect();
        fleet.faults().capacity.clear();
        fleet.faults().loss = 0;
        fleet.world.heal_fleet();
        fleet.run(260 * SECOND);
        // The checkers compare the replicas and look for every confirmed write.
        fleet.world.finish();
        self.databases.retain(|db| fleet.knows(0, *db));
        for &db in &self.databases {
            assert!(fleet.is_placed(db));
            let holders = u8::try_from(fleet.ready(db).len()).unwrap();
            for node in fleet.members() {
                fleet.confirm(node, db, holders);
                let read = fleet.read(node, db, Read::Confirmed);
                fleet.await_done(read, 10);
            }
        }
    }
}

fn check(first_seed: u64, runs: u64, groups: &[&[Fault]]) {
    let faults = groups.concat();
    let mut confirmed = 0;
    for seed in seeds(runs) {
        let mut run = Run::new(first_seed + seed);
        for _ in 0..60 {
            for _ in 0..run.below(4) {
                run.call();
            }
            // A fault is equally frequent whichever others are enabled.
            if let Some(fault) = faults.get(run.fleet.world.random.index(28)) {
                run.inject(*fault);
            }
            let ms = run.below(4 * SECOND);
            run.fleet.run(ms);
        }
        confirmed += run.fleet.confirmed().len();
        run.heal_and_check();
        assert!(run.fleet.rollback_notices() == 0 || groups.contains(&DISK));
    }
    assert!(confirmed > 0);
}

#[test]
fn fleet_keeps_confirmed_writes_and_recovers_from_random_faults() {
    check(0, 10, &[MOVES, NETWORK, PROCESS, DISK]);
}

#[test]
fn no_rollback_is_reported_without_disk_faults() {
    check(1_000, 4, &[MOVES, NETWORK, PROCESS]);
}

#[test]
fn moves_complete_despite_frame_loss() {
    check(2_000, 4, &[MOVES]);
}

#[test]
#[ignore = "slow"]
fn fleet_recovers_from_random_faults_on_small_disks() {
    check(
        3_000,
        9,
        &[MOVES, NETWORK, PROCESS, DISK, &[Fault::Resize; 4]],
    );
}
