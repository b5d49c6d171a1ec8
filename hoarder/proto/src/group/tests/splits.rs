//! A reader whose roster lists a writer on the other side of a split.

use super::*;

#[test]
fn reader_does_not_wait_for_a_writer_that_refuses_it() {
    let mut world = World::new(0);
    world.admit(0, 1, Right::Write);
    world.settle(&ALL);
    // Node 0 admits others before it hears of its removal, so they list writer 1, which does not know them.
    assert!(world.restrict(1, 0, Right::Removed));
    world.admit(0, 2, Right::Write);
    world.admit(2, 3, Right::Read);
    world.admit(2, 4, Right::Write);
    world.settle(&[2, 3, 4]);
    let block = world.write(4);
    assert!(world.sync(4, 3));
    assert!(world.restrict(2, 4, Right::Removed) && world.restrict(2, 0, Right::Removed));
    world.settle(&[2, 3]);
    assert_eq!(world.nodes[3].merged.get(&block), 1, "writer 1 is absent");

    world.settle(&[1, 2, 3]);
    assert!(world.group(3).is_refused_by(&world.id(1)));
    assert_eq!(world.nodes[3].merged.get(&block), 0);
}
