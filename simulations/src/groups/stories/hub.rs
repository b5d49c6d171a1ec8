//! Two writers that never meet again, and a new reader that meets each in turn.

use bytes::Bytes;
use crdt::internal::{Action, Lifetime};
use kvdb_proto::health::Reason;
use kvdb_sharing::Right;

use super::{PROGRESS, Story};
use crate::observe::NodeId;
use crate::random::Random;
use crate::time::Time;
use crate::world::World;

const CARRIES: &str = "a new reader carries writes";
const NAMES: &str = "the status names the writers that must meet";

const AHEAD: NodeId = 0;
const BEHIND: NodeId = 1;
const HUB: NodeId = 2;

/// The database when the reader joins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Joining {
    /// The reader is then off at the first write.
    Empty,
    /// The first write is then made by the writer that has not heard of the reader.
    Unannounced,
    InSync,
    /// One writer lacks a write that the reader gets as a row.
    Apart,
}

fn put(bytes: usize) -> Action {
    Action::Put(Bytes::from(vec![7; bytes]), Lifetime::Forever)
}

pub(super) fn draw(story: &mut Story, random: &mut Random) {
    let all = [
        Joining::Empty,
        Joining::Unannounced,
        Joining::InSync,
        Joining::Apart,
    ];
    let joining = random.pick(&all).copied().unwrap_or(Joining::InSync);
    story.admit(BEHIND, Right::Write);
    story.gather(2);
    if joining == Joining::Unannounced {
        return carry_first_write(story);
    }
    if joining != Joining::Empty {
        write_history(story, random);
    }
    story.meet(&[]);
    if joining == Joining::Apart {
        story.write(AHEAD, "/missed", put(100));
    }
    story.admit(HUB, Right::Read);
    if joining != Joining::Empty {
        for _ in 0..random.below(3) {
            story.wait(Time::ms(random.below(200)));
            story.meet(&[]);
            story.meet(&[[HUB, AHEAD]]);
        }
    }
    catch_up(story);
    story.meet(&[]);
    for number in 0..random.between(1, 6) {
        let value = put(30_000 + random.index(30_000));
        story.write(AHEAD, &format!("/notes/{number}"), value);
    }
    story.meet(&[[HUB, AHEAD]]);
    catch_up(story);
    story.meet(&[]);
    story.then(|world| world.compact_shared(HUB));
    story.wait(Time::secs(1));
    story.meet(&[[HUB, BEHIND]]);
    if joining == Joining::Apart {
        story.until(NAMES, "the returning writer gives no advice", |world| {
            world.is_told_to_meet(BEHIND, AHEAD) == Some(true)
        });
        return story.then(|world| world.count("group_writers_must_meet"));
    }
    story.until(CARRIES, "the returning writer stays behind", |world| {
        world.has_blocks_of(BEHIND, AHEAD)
    });
    story.then(|world| world.count("group_hub_carried"));
}

fn carry_first_write(story: &mut Story) {
    story.admit(HUB, Right::Read);
    story.wait(Time::secs(1));
    story.meet(&[]);
    story.write(BEHIND, "/first", put(100));
    for [behind, ahead] in [[HUB, BEHIND], [AHEAD, HUB]] {
        story.meet(&[[behind, ahead]]);
        story.until(CARRIES, "the first write does not arrive", move |world| {
            world.has_blocks_of(behind, ahead)
        });
    }
    story.then(|world| world.count("group_hub_carried"));
}

/// Gives both writers a history with a replaced value, which the first may discard.
fn write_history(story: &mut Story, random: &mut Random) {
    let bytes = random.pick(&[100, 100_000]).copied().unwrap_or(100);
    story.write(AHEAD, "/password", put(bytes));
    story.write(AHEAD, "/password", put(1));
    for number in 0..random.below(3) {
        story.write(random.index(2), &format!("/early/{number}"), put(100));
    }
    story.gather(2);
    if random.below(4) == 0 {
        story.wait(Time::secs(1));
        story.then(|world| world.compact_shared(AHEAD));
        story.wait(Time::ms(200));
    }
}

fn catch_up(story: &mut Story) {
    story.until(PROGRESS, "the reader does not catch up", |world| {
        world.has_blocks_of(HUB, AHEAD)
    });
    story.wait(Time::secs(2));
}

impl World {
    fn compact_shared(&mut self, id: NodeId) {
        if let Some(database) = self.shared() {
            self.compact(id, database, u64::MAX);
        }
    }

    fn is_told_to_meet(&self, id: NodeId, other: NodeId) -> Option<bool> {
        let (name, _) = self.groups.group(id)?.database();
        let obstacle = self.inspect_group(id, |view| view.obstacle(name))??;
        let peer = self.peer_of(other)?.to_string();
        let end = peer.get(peer.len().checked_sub(8)?..)?;
        Some(obstacle.reason == Reason::WritersMustMeet && obstacle.message.contains(end))
    }
}
