//! In an owned group, only the owner's signature changes a roster.

use super::*;

/// Node 0 owns the group, and is its only subscriber.
pub(super) fn founded_with_owner(seed: u64) -> World {
    let mut world = World::new(seed);
    let me = world.id(0);
    let charter = Charter {
        owner: Some(me),
        succeeded_ms: None,
    };
    world.with(0, |group, host| {
        *group = Some(Group::found(me, founding([7; 16], charter), host));
    });
    world
}

/// Node 0 owns the group, and nodes 1 to 3 may write.
fn owned(seed: u64) -> World {
    let mut world = founded_with_owner(seed);
    for node in 1..4 {
        world.admit(0, node, Right::Write);
    }
    world.settle(&ALL);
    world
}

#[test]
fn subscribers_follow_the_owner_whatever_the_others_sign() {
    for seed in 0..20 {
        let mut world = owned(seed);
        let mut tickets = Vec::new();
        for _ in 0..150 {
            world.step(&mut tickets);
            let usurper = 1 + world.below(NODES - 1);
            let victim = world.below(NODES);
            let peer = world.id(victim);
            let forged = world.with(usurper, |group, host| {
                let mut forged = group.as_ref()?.ignoring_owner();
                forged.tickets().void_all(host);
                drop(forged.restrict(peer, Right::Removed, host));
                Some(Request::Merge(*forged.id(), forged.roster().clone()))
            });
            let receiver = (usurper + 1 + world.below(NODES - 1)) % NODES;
            drop(forged.map(|request| world.ask(usurper, receiver, &request)));
        }
        world.with(0, |group, _| group.as_mut().unwrap().resume().unwrap());
        world.settle(&ALL);
        world.search_again();
        world.settle(&ALL);
        for node in ALL.into_iter().filter(|it| world.right(*it, *it).is_some()) {
            let roster = world.group(node).roster();
            assert_eq!(roster.signers(), [world.id(0)].into(), "seed {seed}");
            if world.right(0, node).is_some() {
                assert_eq!(
                    roster.rights(),
                    world.group(0).roster().rights(),
                    "seed {seed}"
                );
            }
        }
    }
}

#[test]
fn ticket_of_another_writer_admits_nobody() {
    let mut world = owned(0);
    let honest = world.nodes[1].group.take().unwrap();
    world.nodes[1].group = Some(honest.ignoring_owner());
    let mut ticket = world.issue_as_0_8_0(1, Right::Write).unwrap();
    ticket.charter = honest.roster().charter();
    assert!(ticket.voucher().is_some());
    for writer in [0, 2, 3] {
        assert_eq!(world.redeem_at(4, writer, &ticket), None);
    }
    assert_eq!(world.redeem(4, &ticket), Err(TicketRefusal::Unknown));
    assert!(world.nodes[4].group.is_none());
}

#[test]
fn admission_without_its_basis_lifts_no_removal() {
    let mut world = owned(0);
    let backup = world.nodes[0].group.clone();
    world.restrict(0, 1, Right::Removed);
    world.admit(0, 1, Right::Write);
    let mut stripped = world.group(0).roster().clone();
    stripped.extension.bases.clear();
    world.nodes[0].group = backup;
    world.now += DAY;
    world.restrict(0, 1, Right::Removed);
    world.ask(2, 0, &Request::Merge([7; 16], stripped));
    assert_eq!(world.right(0, 1), None);
}

#[test]
fn ticket_with_a_charter_has_a_prefix_that_earlier_releases_refuse() {
    let mut world = owned(0);
    let text = world.issue(0, Right::Write).unwrap().reveal();
    assert!(text.starts_with("kvdbticket2_") && Ticket::resembles(&text));
    assert_eq!(text.parse::<Ticket>().unwrap().owner(), Some(world.id(0)));
}
