//! Subscribers renew and update values while they are apart, and then meet only in twos and threes. One of them leaves and returns.

use bytes::Bytes;
use crdt::internal::{Action, Lifetime};
use crdt::{Key, Store as _, View as _};
use kvdb_sharing::Right;

use super::{PROGRESS, Story};
use crate::groups::Operation;
use crate::observe::{End, NodeId};
use crate::random::Random;
use crate::time::Time;
use crate::world::{Event, World};

pub(super) const NOT_LOST: &str = "no renewal is lost";
const FREED: &str = "visits free expired values";

const NODES: usize = 4;
/// It may be a reader, which only carries renewals.
const CARRIER: NodeId = 2;
/// It leaves and returns, so it makes no updates: only their author passes a renewal on to them.
const TRAVELLER: NodeId = 3;
const EPISODES: usize = 2;
const LIFETIME: Time = Time::secs(5);
const VISIT: Time = Time::ms(2_500);
const RANDOM_MEETINGS: usize = 10;
/// One round to learn of the last change of the roster, one to merge all blocks, and one to hand them out.
const ROUNDS: usize = 3;

pub(super) fn draw(story: &mut Story, random: &mut Random) {
    let mut writers = vec![0, 1, TRAVELLER];
    writers.extend((random.below(2) == 0).then_some(CARRIER));
    for id in 1..NODES {
        let may_write = writers.contains(&id);
        story.admit(id, if may_write { Right::Write } else { Right::Read });
    }
    story.gather(NODES);
    for episode in 0..EPISODES {
        let renewed = format!("/{episode}/renewed");
        let expiring = format!("/{episode}/expiring");
        for key in [&renewed, &expiring] {
            let lifetime = Lifetime::For(LIFETIME.0 / 1_000);
            story.write(0, key, Action::Put(Bytes::new(), lifetime));
        }
        story.gather(NODES);
        story.meet(&[]);
        if random.below(4) == 0 {
            hand_over(story, &renewed);
        } else {
            renew(story, random, &renewed, &writers);
            story.wait(Time::ms(random.below(10_000)));
        }
        for _ in 0..RANDOM_MEETINGS {
            meet_at_random(story, random);
        }
        visit_in_turns(story, expiring);
        story.until(PROGRESS, "a departure does not end", |world| {
            world.groups.node(TRAVELLER).departure.is_none()
        });
        story.then(|world| world.travel(Operation::Resume));
        story.gather(NODES);
        story.then(move |world| {
            if !world.stores(0, &renewed) {
                world.fail_group(NOT_LOST, &format!("{renewed} was renewed, but is gone"));
            }
        });
    }
}

/// One writer removes the value's expiry. Another may replace the value meanwhile, and keep the old expiry.
fn renew(story: &mut Story, random: &mut Random, key: &str, writers: &[NodeId]) {
    let renewer = random.pick(writers).filter(|_| random.below(3) > 0);
    let renewer = renewer.copied().unwrap_or(TRAVELLER);
    story.write(renewer, key, Action::Touch(Lifetime::Forever));
    if let Some(&author) = random.pick(writers)
        && ![renewer, TRAVELLER].contains(&author)
    {
        story.write(author, key, Action::Update(Bytes::from_static(b"new")));
        story.then(|world| world.count("group_updated_apart"));
    }
}

/// The traveller leaves its renewal with a writer that node 0 has already counted. Node 0 then hears only of the departure.
fn hand_over(story: &mut Story, key: &str) {
    story.write(TRAVELLER, key, Action::Touch(Lifetime::Forever));
    story.wait(LIFETIME + Time::secs(2));
    visit(story, 1);
    visit(story, CARRIER);
    story.meet(&[[TRAVELLER, 1]]);
    story.wait(VISIT);
    story.then(|world| world.travel(Operation::Unsubscribe));
    story.wait(VISIT);
    visit(story, TRAVELLER);
}

fn visit(story: &mut Story, id: NodeId) {
    story.meet(&[[0, id]]);
    story.wait(VISIT);
}

fn meet_at_random(story: &mut Story, random: &mut Random) {
    let one = random.index(NODES) * random.index(2);
    let other = (one + 1 + random.index(NODES - 1)) % NODES;
    let mut links = vec![[one, other]];
    let third = random.index(NODES);
    if random.below(4) == 0 && third != other {
        links.push([other, third]);
    }
    story.meet(&links);
    if links.as_flattened().contains(&TRAVELLER) {
        match random.below(4) {
            0 | 1 => story.then(|world| world.travel(Operation::Unsubscribe)),
            2 => story.then(|world| world.travel(Operation::Resume)),
            _ => {}
        }
    }
    story.wait(Time::ms(random.between(100, 3_000)));
    story.meet(&[]);
    if other != 0 && random.below(8) == 0 {
        story.then(move |world| {
            world.end_process(other, End::Process);
            world.at(world.now, Event::Boot(other));
        });
    }
    story.wait(Time::ms(random.between(100, 1_500)));
}

/// Node 0 meets one subscriber at a time, and must then have deleted the key.
fn visit_in_turns(story: &mut Story, key: String) {
    for id in (0..ROUNDS).flat_map(|_| 1..NODES) {
        visit(story, id);
    }
    story.meet(&[]);
    story.until(FREED, "n0 keeps an expired value", move |world| {
        !world.stores(0, &key)
    });
    story.then(|world| world.count("group_freed_in_turns"));
}

impl World {
    fn travel(&mut self, operation: Operation) {
        if self.groups.node(TRAVELLER).departure.is_none()
            && let Some(mark) = self.run_operation(TRAVELLER, operation)
        {
            self.count(mark);
        }
    }

    /// Whether a node has a value at the key, expired or not.
    pub(super) fn stores(&self, id: NodeId, key: &str) -> bool {
        let row = || {
            let store = self.nodes.get(id)?.disk().contents();
            let view = store.view(&self.shared()?).ok()?;
            view.row(&Key::parse(key).ok()?).ok()
        };
        row().is_some_and(|it| !it.siblings().is_empty())
    }
}
