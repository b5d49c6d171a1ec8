//! A writer renews a value in the old group, and moves to the new one only after the value has expired there.

use bytes::Bytes;
use crdt::internal::{Action, Lifetime};
use kvdb_sharing::{ExtraBlocks, Right};

use super::renewals::NOT_LOST;
use super::{PROGRESS, Story};
use crate::observe::NodeId;
use crate::random::Random;
use crate::time::Time;

const FOUNDER: NodeId = 0;
const MOVER: NodeId = 1;
const KEY: &str = "/renewed";

pub(super) fn draw(story: &mut Story, random: &mut Random) {
    story.admit(MOVER, Right::Write);
    story.write(
        FOUNDER,
        KEY,
        Action::Put(Bytes::new(), Lifetime::For(5_000)),
    );
    story.gather(2);
    story.meet(&[]);
    story.write(MOVER, KEY, Action::Touch(Lifetime::Forever));
    story.wait(Time::ms(random.below(8_000)));
    story.then(|world| {
        world.groups.move_choice = Some(ExtraBlocks::Merge);
        world.found_new_group(FOUNDER);
    });
    story.wait(Time::ms(random.between(1_000, 15_000)));
    story.until(PROGRESS, "a node cannot move", |world| {
        world.keep_links(&[[MOVER, FOUNDER]]);
        let ticket = world.issue_ticket(FOUNDER, Right::Write);
        ticket.and_then(|it| world.redeem(MOVER, &it, true)) == Some("group_moving")
    });
    story.gather(2);
    story.then(|world| {
        if !world.stores(FOUNDER, KEY) {
            world.fail_group(NOT_LOST, &format!("{KEY} was renewed, but is gone"));
        }
    });
}
