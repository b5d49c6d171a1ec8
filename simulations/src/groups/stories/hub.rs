//! Two writers that never meet again, and a new reader that meets each in turn.

use bytes::Bytes;
use crdt::internal::{Action, Lifetime};
use kvdb_sharing::Right;

use super::{PROGRESS, Story};
use crate::observe::NodeId;
use crate::random::Random;
use crate::time::Time;
use crate::world::World;

const CARRIES: &str = "a new reader carries writes";
const BOUNDED: &str = "a new reader gets no long history";

const AHEAD: NodeId = 0;
const BEHIND: NodeId = 1;
const HUB: NodeId = 2;
/// Six of these at one key exceed the current values by over 1 MiB.
const LARGE_BYTES: usize = 240_000;

fn put(bytes: usize) -> Action {
    Action::Put(Bytes::from(vec![7; bytes]), Lifetime::Forever)
}

pub(super) fn draw(story: &mut Story, random: &mut Random) {
    story.admit(BEHIND, Right::Write);
    story.gather(2);
    for number in 0..random.below(3) {
        story.write(random.index(2), &format!("/early/{number}"), put(100));
    }
    story.gather(2);
    if random.below(2) == 0 {
        story.wait(Time::secs(1));
        story.then(|world| world.compact_shared(AHEAD));
        story.wait(Time::ms(200));
    }
    story.meet(&[]);
    // More than a newcomer otherwise gets as blocks.
    for number in 0..random.between(3, 6) {
        let value = put(30_000 + random.index(30_000));
        story.write(AHEAD, &format!("/notes/{number}"), value);
    }
    let overwrites = random.pick(&[0, 0, 4, 6]).copied().unwrap_or(0);
    for _ in 0..overwrites {
        story.write(AHEAD, "/large", put(LARGE_BYTES));
    }
    story.admit(HUB, Right::Read);
    for _ in 0..random.below(3) {
        story.wait(Time::ms(random.below(200)));
        story.meet(&[]);
        story.meet(&[[HUB, AHEAD]]);
    }
    story.wait(Time::ms(random.below(2_000)));
    story.write(AHEAD, "/later", put(100));
    story.until(PROGRESS, "the reader does not catch up", |world| {
        world.has_blocks_of(HUB, AHEAD)
    });
    story.wait(Time::secs(2));
    story.meet(&[]);
    if overwrites == 6 {
        return story.then(|world| {
            world.count("group_hub_got_rows");
            let history = world.shared_state(HUB).map(|it| it.meta.history_bytes);
            if history >= Some(LARGE_BYTES as u64) {
                world.fail_group(BOUNDED, &format!("n{HUB} has {history:?} bytes of history"));
            }
        });
    }
    story.then(|world| world.compact_shared(HUB));
    story.wait(Time::secs(1));
    story.meet(&[[HUB, BEHIND]]);
    story.until(CARRIES, "the returning writer stays behind", |world| {
        world.has_blocks_of(BEHIND, AHEAD)
    });
    story.then(|world| world.count("group_hub_carried"));
}

impl World {
    fn compact_shared(&mut self, id: NodeId) {
        if let Some(database) = self.shared() {
            self.compact(id, database, u64::MAX);
        }
    }
}
