//! A ticket admits as many nodes as it has uses. `World::ask` checks that for every response.

use super::owners::founded_with_owner;
use super::*;

const USED: Response = Response::Refused(TicketRefusal::Used);

/// Presents a ticket to node 0, and loses the response.
fn present(world: &mut World, node: usize, ticket: &Ticket) -> Response {
    let request = Redeemer::all(ticket, &world.id(node)).remove(0).request;
    world.ask(node, 0, &request)
}

fn uses_left(world: &World) -> Vec<Option<u32>> {
    let listed = world.group(0).clone().tickets().list(0);
    listed.iter().map(|it| it.uses_left).collect()
}

#[test]
fn no_loss_restart_removal_or_restore_adds_a_use() {
    let mut refused = 0;
    for seed in 0..40 {
        let mut world = match seed % 2 {
            0 => founded_with_owner(seed),
            _ => World::new(seed),
        };
        let mut backup = world.group(0).encode();
        let mut tickets = Vec::new();
        // The tickets before this position predate a removal or a restore.
        let mut first_valid = 0;
        for _ in 0..80 {
            let node = 1 + world.below(NODES - 1);
            match world.below(20) {
                draw @ 0..3 => {
                    let uses = 1 + u32::from(draw == 0);
                    tickets.extend(world.issue_for(0, Right::Write, uses));
                }
                3 | 4 => world.restart(0),
                5 => backup = world.group(0).encode(),
                6 => {
                    let mut restored = Group::decode(world.id(0), backup.clone()).unwrap();
                    world.with(0, |group, host| {
                        restored.tickets().void_all(host);
                        *group = Some(restored);
                    });
                    first_valid = tickets.len();
                }
                7 if world.right(0, node).is_some() => {
                    assert!(world.restrict(0, node, Right::Removed));
                    first_valid = tickets.len();
                }
                draw => {
                    let Some(position) = tickets.len().checked_sub(1 + draw % 3) else {
                        continue;
                    };
                    let before = world.group(0).roster().rights();
                    let response = present(&mut world, node, &tickets[position]);
                    if position < first_valid {
                        assert_eq!(response, Response::Refused(TicketRefusal::Unknown));
                    } else if response == USED {
                        refused += 1;
                    } else {
                        assert!(matches!(response, Response::Admitted(..)), "seed {seed}");
                        continue;
                    }
                    assert_eq!(world.group(0).roster().rights(), before, "seed {seed}");
                }
            }
        }
    }
    assert!(refused > 40, "{refused}");
}

#[test]
fn bearer_keeps_its_use_after_a_lost_response_and_a_restart() {
    let mut world = founded_with_owner(0);
    let ticket = world.issue(0, Right::Write).unwrap();
    assert_eq!(uses_left(&world), [Some(1)]);
    present(&mut world, 1, &ticket);
    world.restart(0);
    assert_eq!(uses_left(&world), [Some(0)]);
    assert_eq!(present(&mut world, 2, &ticket), USED);
    world.redeem(1, &ticket).unwrap();
    assert_eq!(
        (world.right(0, 1), world.right(0, 2)),
        (Some(Right::Write), None)
    );
}

#[test]
fn subscriber_takes_a_use_although_it_gains_no_right() {
    let mut world = group_of_four();
    let ticket = world.issue(0, Right::Read).unwrap();
    assert!(ticket.voucher().is_none());
    world.redeem(1, &ticket).unwrap();
    assert_eq!(present(&mut world, 4, &ticket), USED);
}

#[test]
fn failed_attempt_takes_no_use() {
    let mut world = founded_with_owner(0);
    let ticket = world.issue(0, Right::Write).unwrap();
    let peer = world.id(1);
    let request = Redeemer::all(&ticket, &peer).remove(0).request;
    assert_eq!(
        world.ask(2, 0, &request),
        Response::Refused(TicketRefusal::Unknown)
    );
    let response = world.with(0, |group, host| {
        let verifier = &mut *host.verifier;
        let mut without_copy = Host {
            verifier,
            copy: None,
            ..*host
        };
        let group = group.as_mut().unwrap();
        group.respond(peer, GroupProtocol::V3, &request, &mut without_copy)
    });
    assert_eq!(response, Response::Unavailable);
    assert_eq!(uses_left(&world), [Some(1)]);
}

#[test]
fn earlier_release_gets_a_refusal_that_it_can_decode() {
    let mut world = founded_with_owner(0);
    let ticket = world.issue(0, Right::Write).unwrap();
    world.redeem(1, &ticket).unwrap();
    let peer = world.id(2);
    let request = Redeemer::all(&ticket, &peer).remove(0).request;
    let refusals = GroupProtocol::ALL.map(|protocol| {
        world.with(0, |group, host| {
            let group = group.as_mut().unwrap();
            group.respond(peer, protocol, &request, host).encode()
        })
    });
    assert_eq!(
        refusals,
        [[0x82, 4, 4], [0x82, 4, 0], [0x82, 4, 0]].map(Vec::from)
    );
}

#[test]
fn ticket_of_0_8_0_keeps_admitting_beside_a_counted_one() {
    let mut world = founded_with_owner(0);
    let old = world.issue_as_0_8_0(0, Right::Write).unwrap();
    world.issue_for(0, Right::Write, 2).unwrap();
    for node in 1..NODES {
        world.restart(0);
        world.redeem(node, &old).unwrap();
    }
    assert_eq!(uses_left(&world), [None, Some(2)]);
}

#[test]
fn number_of_uses_is_bounded() {
    let mut world = founded_with_owner(0);
    let issued = [0, 1, 1_000, 1_001].map(|uses| world.issue_for(0, Right::Read, uses).is_some());
    assert_eq!(issued, [false, true, true, false]);
}

#[test]
fn record_keeps_the_bytes_of_its_uses_and_addresses() {
    let mut world = World::new(0);
    let ticket = world.issue_for(0, Right::Write, 2).unwrap();
    world.redeem(1, &ticket).unwrap();
    let mut group = world.group(0).clone();
    let address = "/ip4/10.0.0.1/tcp/1".parse().unwrap();
    group.record.given_addresses.insert(world.id(1), address);
    let id = Standard.encode(&ticket.id());
    let peer = Standard.encode(&world.id(1));
    let uses = [&[0x81, 0x83], &id[..], &[2, 0x81], &peer].concat();
    let addresses = [&[0x81, 0x82], &peer[..], &[0x48, 4, 10, 0, 0, 1, 6, 0, 1]].concat();
    let bytes = group.encode();
    assert!(bytes.starts_with(&[4]) && bytes.ends_with(&[uses, addresses, vec![0, 1, 0]].concat()));
    assert_eq!(read_any(&bytes), 1);
}
