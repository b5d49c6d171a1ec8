//! An edge replica, node 0, that writes once a second to three members. Node 1 is its first source.

use crdt::{Expiry, LocalOp};

use super::*;
use crate::health::{Monitor, NetworkSample, Sample};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(100);

struct Device {
    world: World,
    db: DatabaseId,
    monitors: [Monitor; 4],
}

impl Device {
    /// It has used up its burst of acknowledgements. The `old` nodes run release 0.5.0, which neither paces nor packs.
    fn new(interval: Duration, old: &[usize]) -> Self {
        let mut releases = [Release::Current; 4];
        for &n in old {
            releases[n] = Release::V0_5;
        }
        let mut world = World::mixed(&releases, 1);
        let db = database("d");
        (0..4).for_each(|n| world.open(n, db));
        for member in 1..4 {
            let replica = world.nodes[0].id;
            let id = world.nodes[member].id;
            world.change_access(0, |policy| {
                policy.rules.role = LocalRole::Replica;
                policy.rules.peers.insert(id, Access::Member);
            });
            let databases = [db].into();
            let read_only = false;
            world.change_access(member, |policy| {
                let access = Access::Replica {
                    databases,
                    read_only,
                };
                policy.rules.peers.insert(replica, access);
            });
            (0..member).for_each(|other| world.connect(other, member));
            world.pass(10 * SECOND);
        }
        let monitors = Default::default();
        let mut device = Self {
            world,
            db,
            monitors,
        };
        device.log(13);
        device.world.nodes[0].machine.set_send_interval(interval);
        device
    }

    /// Writes for this many seconds, in which every node must stay healthy.
    fn log(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.world.put(0, self.db, "/reading", 100);
            self.world.pass(SECOND);
            for (node, monitor) in self.world.nodes.iter().zip(&mut self.monitors) {
                let network = NetworkSample {
                    peers: node.machine.observe(node.machine.now),
                    ..NetworkSample::default()
                };
                let sample = Sample {
                    network: Some(network),
                    ..Sample::default()
                };
                let health = monitor.update(sample, self.world.now);
                assert_eq!(health.peers.len(), 3);
                assert!(
                    health.peers.iter().all(|it| it.lag <= 12 * SECOND),
                    "{health:?}"
                );
            }
        }
    }

    fn vv(&self, n: usize) -> VersionVector {
        self.world.nodes[n].engine.replica(&self.db).vv().clone()
    }

    /// The members that have acknowledged all of the replica's blocks.
    fn confirmations(&self) -> usize {
        let copies = self.world.nodes[0].machine.copies(&self.db);
        copies
            .filter(|(_, durable)| durable.dominates(&self.vv(0)))
            .count()
    }

    /// The frames on the replica's link so far.
    fn frames(&self) -> u64 {
        let replica = &self.world.nodes[0];
        let members = self.world.nodes[1..].iter();
        let ends = members.flat_map(|member| {
            [
                &member.machine.peers[&replica.id],
                &replica.machine.peers[&member.id],
            ]
        });
        ends.map(|it| it.arrivals.frames).sum()
    }

    fn hurry(&mut self) {
        let blocks = self.vv(0);
        self.world
            .call(0, |machine, now| machine.hurry(self.db, &blocks, now));
    }
}

#[test]
fn steady_writes_take_few_frames_and_keep_their_source() {
    // A member on standby responds twice if the acknowledgement overtakes the last block.
    for (interval, each_minute) in [(Duration::ZERO, 2 * 60 + 7 * 6), (MINUTE, 9)] {
        let mut device = Device::new(interval, &[]);
        device.log(30);
        let before = device.frames();
        device.log(180);
        let frames = device.frames() - before;
        assert!(frames <= 3 * each_minute, "{interval:?}: {frames}");
        device.world.pass(interval + 11 * SECOND);
        assert_eq!(device.confirmations(), 3);
        assert_eq!(device.world.nodes[0].machine.met(), 3);
    }
}

#[test]
fn caller_that_waits_gets_every_acknowledgement_at_once_in_any_mix_of_releases() {
    for interval in [Duration::ZERO, MINUTE] {
        for old in [&[][..], &[0], &[1], &[2, 3]] {
            let mut device = Device::new(interval, old);
            for is_reported in [true, false, true] {
                device.log(3);
                if !is_reported {
                    device.world.put(0, device.db, "/last", 1);
                }
                device.hurry();
                device.world.pass(MOMENT);
                assert_eq!(device.confirmations(), 3, "{interval:?} {old:?}");
            }
        }
    }
}

#[test]
fn held_blocks_are_packed_unless_either_end_runs_release_0_5() {
    for old in [&[][..], &[0], &[1]] {
        let mut device = Device::new(MINUTE, old);
        device.log(3);
        (0..3).for_each(|_| device.world.put(0, device.db, "/burst", 100));
        device.hurry();
        device.world.pass(MOMENT);
        assert_eq!(device.vv(1), device.vv(0));
        let mut sent = device.world.log.iter();
        let is_packed = sent.any(|sent| sent.to == 1 && matches!(sent.frame, AnyFrame::Packed(_)));
        assert_eq!(is_packed, old.is_empty(), "{old:?}");
    }
}

#[test]
fn hold_lets_the_fleets_writes_in_and_ends_with_a_touch() {
    let mut device = Device::new(MINUTE, &[]);
    for _ in 0..40 {
        device.world.put(2, device.db, "/config", 1);
        device.log(1);
        assert!(device.vv(0).dominates(&device.vv(2)));
        assert_ne!(device.vv(0), device.vv(1));
    }
    let touch = LocalOp::touch("/config".parse().unwrap(), Expiry::at_unix_ms(1 << 50));
    device.world.write(0, device.db, touch);
    device.world.pass(MOMENT);
    assert_eq!(device.confirmations(), 3);
}

#[test]
fn source_that_hangs_or_does_not_spread_the_blocks_is_replaced() {
    for interval in [Duration::ZERO, MINUTE] {
        for (hangs, waits) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut device = Device::new(interval, &[]);
            if hangs {
                device.world.nodes[1].links.clear();
            } else {
                (2..4).for_each(|other| device.world.disconnect(1, other));
            }
            device.world.put(0, device.db, "/last", 1);
            if waits {
                device.hurry();
            } else {
                device.world.pass(interval.max(10 * SECOND));
            }
            device.world.pass(7 * SECOND);
            assert_eq!(device.vv(3), device.vv(0), "{interval:?} {hangs} {waits}");
        }
    }
}
