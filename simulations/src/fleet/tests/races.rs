//! Rare races, each with the coverage mark that shows that the case still reaches it.

use hoarder_proto::Durability;

use super::harness::{Harness, SECOND, Write};
use crate::time::Time;

#[test]
fn delegated_commit_acknowledges_only_what_is_on_disk() {
    let mut fleet = Harness::with_latency(1, 3, 3, 5_000);
    fleet.members().for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let (db, _) = fleet.create(0, "a", 2);
    fleet.until_placed(db, 10);
    let [sender, committer] = fleet.holders(db);
    fleet.run(5 * SECOND);
    // The read quorum is one, and the committer has merged a write that it cannot sync.
    fleet.world.hang_fsyncs(committer, Time::secs(5));
    let earlier = fleet.write(sender, db, Write::with(Durability::Prefer(2)));
    fleet.run(2 * SECOND);
    let delegated = fleet.write(sender, db, Write::default());
    fleet.run(SECOND);
    assert!(
        fleet
            .controller(committer)
            .races()
            .contains("race_delegation_ahead_of_disk")
    );
    assert_eq!((fleet.code(earlier), fleet.code(delegated)), (None, None));
    fleet.await_done(delegated, 10);
}

#[test]
fn failed_quorum_check_does_not_refuse_a_forwarded_write() {
    let (mut fleet, db) = Harness::with_quorum_of_two(1);
    let decider = fleet.node_of(fleet.controller(0).serving(&db)[0]);
    let others = [(decider + 1) % 3, (decider + 2) % 3];
    fleet.faults().lagging.insert(decider);
    fleet.confirm(others[0], db, 2);
    // The write moves to another decider during its check, and takes effect there. The check then fails.
    let write = fleet.write(
        decider,
        db,
        Write {
            conditional: true,
            ..Write::default()
        },
    );
    fleet.run(450);
    for other in others {
        fleet.cut_one_way(other, decider);
    }
    let (code, _) = fleet.await_reply(write, 15);
    assert!(
        fleet
            .controller(decider)
            .races()
            .contains("race_check_failed_after_forwarding")
    );
    assert!(!code.is_unwritten(), "{code:?}");
}
