//! Two processes that run under one identity.

use std::time::Duration;

use hoarder::PeerId;
use hoarder::claims::Readiness;
use hoarder::membership::Standing;

use crate::disk::Disk;
use crate::situations::{confirm, with_database};
use crate::world::{Node, SECOND, World, empty_disk};

impl World {
    /// A second process under the identity of a node; it does not run yet. The two of them never hear each other: nobody connects
    /// with a peer that bears its own name.
    fn twin(&mut self, first: usize, disk: Disk) -> usize {
        let second = self.nodes.len();
        self.nodes.push(Node::new(self.nodes[first].key, disk));
        self.cut.extend([(first, second), (second, first)]);
        second
    }

    /// Who hears what is sent to a member: where two run under its identity, either.
    pub(crate) fn hears(&mut self, peer: &PeerId) -> Option<usize> {
        let mut named = (0..self.nodes.len()).filter(|node| self.nodes[*node].peer == *peer);
        let (first, second) = (named.next()?, named.next());
        let runs = |node: &usize| self.nodes[*node].controller.is_some();
        match second.filter(runs) {
            Some(second) if !runs(&first) || self.random.chance(50) => Some(second),
            _ => Some(first),
        }
    }
}

fn standing(world: &World, node: usize, of: &PeerId) -> Option<Standing> {
    let now = Duration::from_millis(world.now - world.nodes[node].born);
    world.nodes[node]
        .controller
        .as_ref()
        .unwrap()
        .membership()
        .standing(of, now)
}

#[test]
fn situation_15_one_identity_running_twice_serves_nothing_until_one_is_gone() {
    // The second one has a copy of the first one's disk, or its identity alone; and either of them ends.
    for (seed, copied, first_ends) in [
        (1, true, true),
        (2, true, false),
        (3, false, true),
        (4, false, false),
    ] {
        let (mut world, database) = with_database(seed, 4, 2);
        let first = world.ready(&database)[0];
        let peer = world.nodes[first].peer;
        let others: Vec<usize> = (0..4).filter(|node| *node != first).collect();
        confirm(&mut world, others[0], 10, database, 2);
        world.crash(first);
        let disk = if copied {
            world.nodes[first].disk.clone()
        } else {
            empty_disk(&mut world.random)
        };
        world.start(first);
        let serves =
            |world: &World, node: usize| world.readiness(node, &database) == Readiness::Ready;
        world.until("it serves again", 60, |world| serves(world, first));
        // For some seconds its restart alone looks like a second process.
        world.run(10 * SECOND);

        let second = world.twin(first, disk);
        world.start(second);
        let is_twice = |world: &World| {
            others
                .iter()
                .all(|node| standing(world, *node, &peer) == Some(Standing::Twice))
        };
        world.until("neither serves", 60, |world| {
            is_twice(world) && !serves(world, first) && !serves(world, second)
        });
        world.until("others do", 90, |world| {
            others.iter().filter(|node| serves(world, **node)).count() == 2
        });
        for (token, caller) in (20..40).zip(others.iter().cycle()) {
            confirm(&mut world, *caller, token, database, 2);
            world.run(SECOND);
            assert!(
                is_twice(&world) && !serves(&world, first) && !serves(&world, second),
                "seed {seed}: {}",
                world.picture()
            );
            let counts = |node: &usize| {
                world.nodes[*node]
                    .controller
                    .as_ref()
                    .unwrap()
                    .serving(&database)
                    .contains(&peer)
            };
            assert!(
                !others.iter().any(counts),
                "seed {seed}: {}",
                world.picture()
            );
        }

        let (gone, left) = if first_ends {
            (first, second)
        } else {
            (second, first)
        };
        world.wipe(gone);
        world.until(
            "the other one serves, with all that was confirmed meanwhile",
            120,
            |world| {
                let has_all = |vv: &crdt::VersionVector| {
                    world.writes.iter().all(|write| vv.covers(&write.dot))
                };
                let is_live = others
                    .iter()
                    .all(|node| standing(world, *node, &peer) == Some(Standing::Live));
                is_live
                    && serves(world, left)
                    && world
                        .replica(left, &database)
                        .is_some_and(|replica| has_all(&replica.vv))
            },
        );
        confirm(&mut world, left, 50, database, 2);
    }
}
