//! Stories: sequences of meetings between subscribers, which random faults would rarely produce. The script line `story renewals`
//! selects one, and the seed draws its details. A story runs as a task of node 0, so its scenario has no random faults.

mod hub;
mod late_move;
mod renewals;
mod revocation;

use std::collections::VecDeque;

use crdt::internal::{Action, Write, WriteOp};
use crdt::{Durability, Key};
use kvdb_sharing::Right;

use crate::observe::NodeId;
use crate::random::Random;
use crate::time::Time;
use crate::world::World;

const PROGRESS: &str = "a story runs to its end";
const POLL: Time = Time::ms(50);
/// How long connected nodes may take to admit each other, or to sync.
const SYNC_TIMEOUT: Time = Time::secs(20);

/// Draws a story's steps.
type Author = fn(&mut Story, &mut Random);
/// Is polled with the time since it began, and returns whether it is over.
type Step = Box<dyn FnMut(&mut World, Time) -> bool>;
/// Two nodes that can connect.
type Link = [NodeId; 2];

/// The story that a script line selects.
pub(crate) fn parse(words: &[&str]) -> Option<Author> {
    match words {
        ["story", "hub"] => Some(hub::draw),
        ["story", "late-move"] => Some(late_move::draw),
        ["story", "renewals"] => Some(renewals::draw),
        ["story", "revocation"] => Some(revocation::draw),
        _ => None,
    }
}

/// The steps that remain.
#[derive(Default)]
pub(crate) struct Story(VecDeque<Step>);

impl Story {
    fn poll(&mut self, step: impl FnMut(&mut World, Time) -> bool + 'static) {
        self.0.push_back(Box::new(step));
    }

    fn then(&mut self, act: impl Fn(&mut World) + 'static) {
        self.poll(move |world, _| {
            act(world);
            true
        });
    }

    fn wait(&mut self, time: Time) {
        self.poll(move |_, waited| waited >= time);
    }

    /// Waits for a condition, and reports `failure` as a violation of `rule` if that takes too long.
    fn until(
        &mut self,
        rule: &'static str,
        failure: &'static str,
        holds: impl Fn(&mut World) -> bool + 'static,
    ) {
        self.poll(move |world, waited| {
            if waited > SYNC_TIMEOUT {
                world.fail_group(rule, failure);
            }
            holds(world)
        });
    }

    /// Connects these nodes, and no others.
    fn meet(&mut self, links: &[Link]) {
        let links = links.to_vec();
        self.then(move |world| world.keep_links(&links));
    }

    /// Connects the first `count` nodes, and waits until they have the same blocks and the same subscribers.
    fn gather(&mut self, count: usize) {
        let pairs = (0..count).flat_map(|one| (0..one).map(move |other| [one, other]));
        self.meet(&pairs.collect::<Vec<_>>());
        self.until(PROGRESS, "the nodes do not sync", move |world| {
            let roster = |id| world.groups.group(id).map(kvdb_sharing::Group::roster);
            (1..count).all(|id| world.has_blocks_of(id, 0) && roster(id) == roster(0))
        });
    }

    /// Node 0 admits a node, while only these two are connected.
    fn admit(&mut self, id: NodeId, right: Right) {
        self.until(PROGRESS, "a node cannot subscribe", move |world| {
            world.keep_links(&[[id, 0]]);
            let ticket = world.issue_ticket(0, right);
            ticket.and_then(|it| world.redeem(id, &it, true)) == Some("group_subscribed")
        });
    }

    fn write(&mut self, id: NodeId, key: &str, action: Action) {
        let op = Key::parse(key).map(|it| WriteOp::new(it, action));
        self.then(move |world| {
            let Some((database, op)) = world.shared().zip(op.clone().ok()) else {
                return;
            };
            let write = Write {
                ops: vec![op],
                ..Write::default()
            };
            world.write_locally(id, database, write, Durability::Sync, |world, result| {
                if let Err(error) = result {
                    world.fail_group(PROGRESS, &format!("a write fails: {error}"));
                }
            });
        });
        self.wait(Time::ms(200));
    }
}

impl World {
    pub(crate) fn start_story(&mut self, id: NodeId) {
        let mut lines = self.scenario.script.lines().map(crate::script::words);
        if let Some(draw) = lines.find_map(|it| parse(&it)).filter(|_| id == 0) {
            let mut story = Story::default();
            story.wait(Time::secs(1));
            draw(&mut story, &mut self.random.split());
            self.groups.is_calm = true;
            self.tell(story, self.now);
        }
    }

    /// `began` is when the first of the remaining steps began.
    fn tell(&mut self, mut story: Story, mut began: Time) {
        while let Some(step) = story.0.front_mut() {
            if self.healed {
                return self.fail_group(PROGRESS, "the story needs more `faults.seconds`");
            }
            if !step(self, self.now.since(began)) {
                return self.spawn(0, POLL, move |world| world.tell(story, began));
            }
            story.0.pop_front();
            began = self.now;
        }
    }

    /// Closes and cuts every other link, as when a device is switched off.
    fn keep_links(&mut self, links: &[Link]) {
        for one in 0..self.nodes.len() {
            for other in (0..self.nodes.len()).filter(|it| *it != one) {
                let is_kept = links.contains(&[one, other]) || links.contains(&[other, one]);
                if !is_kept {
                    self.disconnect(one, other);
                }
                self.cut_path(one, other, !is_kept);
            }
        }
        for &[one, other] in links {
            let is_connected = self.net.conns_of(one, other).next().is_some();
            if let Some(node) = self.nodes.get(other).filter(|_| !is_connected) {
                // Without a peer id, the dial does not wait for one that began while the link was cut.
                drop(self.dial(one, None, &node.address.clone()));
            }
        }
    }

    fn has_blocks_of(&self, id: NodeId, other: NodeId) -> bool {
        self.shared_blocks(id) == self.shared_blocks(other)
    }
}
