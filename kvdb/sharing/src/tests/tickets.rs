//! Tickets that work without their issuer: those for one peer id, and those of release 0.8.0 with a voucher.

use super::*;
use crate::ticket::TicketExtension;

const VOID: Option<Result<(), TicketRefusal>> = Some(Err(TicketRefusal::Unknown));

#[test]
fn only_a_named_writer_redeems_a_ticket_and_only_as_it_was_signed() {
    let mut world = group_of_four();
    let before = world.group(0).roster().clone();
    let ticket = world.issue_as_0_8_0(0, Right::Read).unwrap();
    assert_eq!(world.group(0).roster(), &before);
    world.admit(0, 4, Right::Write);
    let request = Redeemer::all(&ticket, &world.id(5)).remove(1).request;
    for unnamed in [3, 4] {
        assert_eq!(world.ask(5, unnamed, &request), Response::Unknown);
    }
    let mut voucher = ticket.voucher().unwrap().clone();
    assert!(!format!("{ticket:?}").contains("signature"));
    voucher.ticket.right = Right::Write;
    let forged = Ticket {
        extension: Some(TicketExtension::Voucher(voucher)),
        ..ticket.clone()
    };
    assert_eq!(world.redeem_at(5, 1, &forged), None);
    assert_eq!(world.redeem_at(5, 1, &ticket), Some(Ok(())));
    assert_eq!(world.group(5).right(), Right::Read);
    world.now += DAY;
    assert_eq!(
        world.redeem_at(5, 2, &ticket),
        Some(Err(TicketRefusal::Expired))
    );
    let new = world.issue_as_0_8_0(0, Right::Read).unwrap();
    let restarted = Group::decode(world.id(5), world.group(5).encode()).unwrap();
    assert!(restarted.has_used(&ticket) && !restarted.has_used(&new));
}

#[test]
fn writer_redeems_only_with_the_restrictions_that_the_issuer_knew() {
    let mut world = group_of_four();
    let early = world.issue_as_0_8_0(0, Right::Write).unwrap();
    assert!(world.restrict(0, 2, Right::Removed));
    let late = world.issue_as_0_8_0(0, Right::Write).unwrap();
    assert_eq!(world.redeem_at(4, 1, &late), None);
    world.meet(0, 1);
    assert_eq!(world.redeem_at(2, 1, &early), VOID);
    assert_eq!(world.redeem_at(2, 1, &late), Some(Ok(())));
}

#[test]
fn reader_carries_a_revocation_to_the_issuer_and_the_named_writers() {
    let mut world = group_of_four();
    let [revoked, kept] = [(); 2].map(|()| world.issue_as_0_8_0(0, Right::Write).unwrap());
    assert!(!world.revoke(3, &revoked.reveal()) && !world.revoke(1, &revoked.id().to_string()));
    assert!(world.revoke(1, &revoked.reveal()));
    for writer in [1, 0, 2] {
        world.meet(writer, 3);
        assert_eq!(
            world.redeem_at(4, writer, &revoked),
            Some(Err(TicketRefusal::Revoked))
        );
    }
    let listed = world.group(0).clone().tickets().list(0);
    assert_eq!(
        [&revoked, &kept].map(|ticket| listed.iter().any(|it| it.id == ticket.id())),
        [false, true]
    );
    let offline = world.issue_to(0, 5, Right::Read).unwrap();
    let messages = [
        Standard.encode(&kept),
        Standard.encode(&offline),
        released_record(world.group(0)),
    ];
    assert!(messages.iter().all(|it| read_any(it) == 1));
    assert_pinned(&messages, "62c706ddd5b3f6f5");
}

#[test]
fn restored_writer_voids_its_tickets_and_redeems_no_older_one() {
    let mut world = group_of_four();
    let [own, other] = [0, 1].map(|issuer| world.issue_as_0_8_0(issuer, Right::Write).unwrap());
    world.with(0, |group, host| {
        group.as_mut().unwrap().tickets().void_all(host);
    });
    let new = world.issue_as_0_8_0(0, Right::Write).unwrap();
    world.meet(0, 1);
    assert_eq!(world.redeem_at(4, 1, &own), VOID);
    assert_eq!(world.redeem_at(4, 0, &other), None);
    assert_eq!(world.redeem_at(4, 1, &new), Some(Ok(())));
}

#[test]
fn ticket_for_one_node_carries_a_removal_and_never_undoes_one() {
    let mut world = group_of_four();
    let first = world.issue_to(0, 4, Right::Write).unwrap();
    assert_eq!(world.redeem_at(5, 0, &first), None);
    world.redeem(4, &first).unwrap();
    assert!(world.group(4).is_writer() && world.restrict(0, 2, Right::Removed));
    for ticket in [&world.issue_to(0, 4, Right::Write).unwrap(), &first] {
        world.redeem(4, ticket).unwrap();
        assert_eq!(world.right(4, 2), None);
    }
    assert!(world.restrict(0, 4, Right::Removed));
    world.meet(0, 4);
    assert_eq!(world.redeem_at(4, 0, &first), VOID);
}

#[test]
fn note_names_the_widest_reach() {
    let mut world = World::new(0);
    let mut ticket = world.issue(0, Right::Write).unwrap();
    ticket.addresses.clear();
    let circuit = format!("/dns4/relay.example/tcp/1/p2p/{}/p2p-circuit", world.id(1));
    for (address, expected) in [
        ("/ip4/127.0.0.1/tcp/1", "only on this machine"),
        ("/ip4/10.0.0.1/tcp/1", "only on this network, at 10.0.0.1,"),
        ("/ip6/2001:db8::1/tcp/1", "only on this network, unless"),
        ("/ip4/100.64.0.1/tcp/1", "your mesh VPN at 100.64.0.1,"),
        (
            &circuit,
            "from any network, through the relay at relay.example,",
        ),
        (
            "/ip4/203.0.113.1/tcp/1",
            "from any network, at 203.0.113.1,",
        ),
    ] {
        ticket.addresses.push(address.parse().unwrap());
        let notes = TicketReach::of(&ticket).unwrap().notes();
        assert!(notes[0].contains(expected), "{notes:?}");
    }
}

#[test]
fn unreachable_issuer_gets_a_command_with_the_tickets_right() {
    let mut world = World::new(0);
    let ticket = world.issue(0, Right::Read).unwrap();
    let bearer = world.id(1);
    let failure = TicketReach::of(&ticket).unwrap().failure(Some(&bearer));
    let command =
        format!("`kvdb share notes --read-only --peer /ip4/PUBLIC_IP/tcp/7071/p2p/{bearer}`");
    assert!(failure.contains(&command), "{failure}");
}

#[test]
fn issuer_dials_a_given_address_until_it_removes_the_node() {
    let mut world = World::new(0);
    let server = world.id(1);
    let mut admit = |address: &str| {
        let address = Some(address.parse().unwrap());
        world.with(0, |group, host| {
            let tickets = group.as_mut().unwrap().tickets();
            tickets.issue_to(
                server,
                address,
                InvitationSecret([1; 16]),
                Right::Read,
                host,
            )
        })
    };
    assert_eq!(admit("/ip4/203.0.113.1"), Err(GroupError::InvalidAddress));
    admit("/ip4/203.0.113.1/tcp/1").unwrap();
    let ticket = admit("/ip4/203.0.113.2/tcp/1").unwrap();
    let expected = ["/ip4/203.0.113.2/tcp/1".parse().unwrap()];
    world.restart(0);
    assert_eq!(world.group(0).wanted_peers()[&server], expected);
    world.redeem(1, &ticket).unwrap();
    world.settle(&ALL);
    assert_eq!(world.group(0).wanted_peers()[&server], expected);
    assert!(world.restrict(0, 1, Right::Removed));
    assert!(world.group(0).record.given_addresses.is_empty());
}

#[test]
fn ticket_for_default_needs_consent_unless_the_node_shares_that() {
    let mut world = World::new(0);
    let mut ticket = world.issue(0, Right::Read).unwrap();
    assert_eq!(ticket.check_default(None, false), Ok(()));
    ticket.database = "default".parse().unwrap();
    let mut group = world.group(0).clone();
    assert_eq!(ticket.check_default(Some(&group), false), Ok(()));
    group.record.phase = record::Phase::Left;
    for group in [None, Some(&group)] {
        let refused = ticket.check_default(group, false);
        assert_eq!(refused, Err(GroupError::TakesDefault));
        assert_eq!(ticket.check_default(group, true), Ok(()));
    }
}
