use std::sync::Arc;

use super::*;
use crate::limits::replication::{GUEST_TIMEOUT, MAX_GUESTS, PIN_TIMEOUT};
use crate::moment::Moment;
use crate::replication::testing::database;

fn peer(n: usize) -> PeerId {
    PeerId::from_bytes(&[0, 1, u8::try_from(n).unwrap()]).unwrap()
}

/// A private node that admits guests and has a rule for peer 0.
fn policy(access: Access) -> Policy {
    let mut policy = Policy {
        allow: Allow::Listed([peer(0)].into()),
        guests: true,
        ..Policy::default()
    };
    policy.rules.peers.insert(peer(0), access);
    policy.rules.reserved.insert(database("reserved"));
    policy
}

fn connected_as(access: Access) -> Gatekeeper {
    let mut keeper = Gatekeeper::default();
    keeper.set_policy(Arc::new(policy(access)));
    keeper.connected(peer(0), keeper.admit(&peer(0)).unwrap(), Moment::ZERO);
    keeper
}

#[test]
fn rules_override_the_allow_list_per_database() {
    let replica = |read_only| Access::Replica {
        databases: ["granted", "reserved"].map(database).into(),
        read_only,
    };
    for (access, expected) in [
        (Access::Member, ["rwg", "rwg", "rwg"]),
        (Access::Peer, ["rwg", "rwg", ""]),
        (replica(false), ["rw", "", ""]),
        (replica(true), ["r", "", ""]),
        (Access::Guest, [""; 3]),
        (Access::Refused, [""; 3]),
    ] {
        let policy = policy(access);
        let rights = ["granted", "other", "reserved"].map(database).map(|db| {
            let checks = [Policy::may_read, Policy::may_write, Policy::may_gossip];
            let held = "rwg"
                .chars()
                .zip(checks)
                .filter(|(_, may)| may(&policy, &peer(0), &db));
            held.map(|(letter, _)| letter).collect::<String>()
        });
        assert_eq!(rights, expected, "{policy:?}");
    }
}

#[test]
fn only_a_network_key_admits_an_unlisted_peer() {
    let access = |list: Option<[PeerId; 1]>, has_network_key| {
        let policy = Policy {
            allow: Allow::new(list.map(BTreeSet::from), has_network_key),
            ..Policy::default()
        };
        policy.of(&peer(1)).clone()
    };
    assert_eq!(access(None, false), Access::Refused);
    assert_eq!(access(None, true), Access::Peer);
    for has_network_key in [false, true] {
        assert_eq!(access(Some([peer(0)]), has_network_key), Access::Refused);
        assert_eq!(access(Some([peer(1)]), has_network_key), Access::Peer);
    }
}

#[test]
fn replica_without_an_allow_list_refuses_strangers() {
    let mut policy = Policy::default();
    assert_eq!(policy.of(&peer(1)), &Access::Peer);
    policy.rules.role = LocalRole::Replica;
    assert_eq!(policy.of(&peer(1)), &Access::Refused);
}

#[test]
fn unlisted_protocols_need_full_access() {
    for protocol in [
        "/meshsub/1.2.0",
        "/kvdb/kad/1",
        "/kvdb/fleet-read/1",
        "/kvdb/joined/1",
    ] {
        assert!(Tier::Full.permits(protocol) && !Tier::Replica.permits(protocol));
    }
    for protocol in [
        "/kvdb/sync/1",
        "/kvdb/purge/1",
        "/libp2p/circuit/relay/0.2.0/hop",
    ] {
        assert!(Tier::Replica.permits(protocol) && !Tier::Guest.permits(protocol));
    }
}

#[test]
fn guest_times_out_despite_new_connections_and_pins() {
    let mut keeper = connected_as(Access::Guest);
    keeper.connected(peer(0), Tier::Guest, GUEST_TIMEOUT / 2);
    assert_eq!(keeper.wake(), Some(GUEST_TIMEOUT));
    keeper.pin(peer(0));
    assert_eq!(keeper.due(GUEST_TIMEOUT), []);
    assert_eq!(keeper.due(PIN_TIMEOUT), [peer(0)]);
    assert_eq!(keeper.wake(), None);
    assert!(!keeper.disconnected(&peer(0)));
}

#[test]
fn excess_guest_evicts_the_oldest_idle_guest() {
    let mut keeper = connected_as(Access::Member);
    let now = Moment::from_secs(1);
    keeper.pin(peer(1));
    for n in 1..=MAX_GUESTS + 1 {
        assert_eq!(keeper.due(now), []);
        keeper.connected(peer(n), Tier::Guest, Moment::from_millis(n as u64));
    }
    assert_eq!(keeper.due(now), [peer(2)]);
    (3..=MAX_GUESTS + 1).for_each(|n| keeper.pin(peer(n)));
    keeper.connected(peer(200), Tier::Guest, now);
    assert_eq!(
        keeper.due(now),
        [peer(1)],
        "busy guests cannot lock out a new one"
    );
}

#[test]
fn pins_defer_promotion_but_not_removal() {
    let mut keeper = connected_as(Access::Guest);
    (0..2).for_each(|_| keeper.pin(peer(0)));
    keeper.set_policy(Arc::new(policy(Access::Member)));
    for _ in 0..2 {
        assert_eq!(keeper.due(Moment::ZERO), []);
        keeper.unpin(peer(0));
    }
    assert_eq!(keeper.due(Moment::ZERO), [peer(0)]);
    assert!(keeper.disconnected(&peer(0)));
    assert_eq!(keeper.admit(&peer(0)), Some(Tier::Full));

    let mut keeper = connected_as(Access::Member);
    keeper.pin(peer(0));
    keeper.set_policy(Arc::new(policy(Access::Guest)));
    assert_eq!(keeper.admit(&peer(0)), Some(Tier::Guest));
    assert_eq!(keeper.due(Moment::ZERO), [peer(0)]);
}

#[test]
fn dedicated_relay_stays_connected_without_any_right() {
    let mut keeper = connected_as(Access::Relay);
    assert_eq!(keeper.wake(), None);
    assert!(!keeper.policy().may_read(&peer(0), &DatabaseId([1; 32])));
    assert!(!keeper.may_open_circuit(&peer(0)));
    for protocol in ["/kvdb/sync/1", "/kvdb/group/1", "/kvdb/kad/1"] {
        assert!(!relaying::Permit::Relay.permits(protocol));
    }
}

#[test]
fn guest_gets_a_few_circuits_and_only_from_a_subscriber() {
    let mut keeper = connected_as(Access::Guest);
    assert!(!keeper.may_open_circuit(&peer(0)));
    let mut policy = Policy::clone(keeper.policy());
    policy
        .rules
        .groups
        .share(DatabaseId([1; 32]), groups::Subscribers::default());
    keeper.set_policy(policy.into());
    let granted = (0..100).filter(|_| keeper.may_open_circuit(&peer(0)));
    assert_eq!(granted.count(), 16);
}
