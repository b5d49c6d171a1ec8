use std::collections::BTreeMap;

use super::limits::*;
use super::machine::Change;
use super::reach::{HostNetwork, Interface, interleave};
use super::*;

fn id(n: usize) -> PeerId {
    PeerId::from_bytes(&[&[0, 8], &(n as u64).to_be_bytes()[..]].concat()).unwrap()
}

fn at(n: usize) -> Multiaddr {
    format!("/ip4/192.0.2.1/tcp/{n}").parse().unwrap()
}

const RARE: DatabaseId = DatabaseId([1; 32]);
const RESTRICTED: usize = 9_999;
const SLOW_SEED: usize = 9_997;
const STANDALONE: usize = 9_998;
const LARGE_GROUP: std::ops::Range<usize> = 20_000..20_039;

/// The peers that share [`RARE`].
struct Sharers(Vec<PeerId>);

impl Replication for Sharers {
    fn databases(&self) -> Vec<DatabaseId> {
        vec![RARE]
    }

    fn shared_with(&self, peer: &PeerId) -> Vec<DatabaseId> {
        Vec::from_iter(self.0.contains(peer).then_some(RARE))
    }

    fn is_full_peer(&self, peer: &PeerId) -> bool {
        *peer != id(RESTRICTED)
    }

    fn is_dialling(&self, address: &Multiaddr) -> bool {
        *address == at(SLOW_SEED)
    }

    fn groups_of(&self, peer: &PeerId) -> Vec<DatabaseId> {
        self.shared_with(peer)
    }

    fn may_sync(&self, _: &PeerId, database: &DatabaseId) -> bool {
        *database == RARE
    }

    fn is_subscriber(&self, peer: &PeerId) -> bool {
        *peer == id(STANDALONE)
    }

    fn is_standalone_link(&self, peer: &PeerId) -> bool {
        *peer == id(STANDALONE) || *peer >= id(LARGE_GROUP.start)
    }
}

/// A machine under virtual time. Dials to addresses without an outcome never finish.
struct Rig {
    machine: Discovery,
    node: Sharers,
    outcomes: BTreeMap<Multiaddr, Result<(), &'static str>>,
    now: Moment,
    connections: usize,
}

impl Rig {
    fn new() -> Self {
        Self::with(DiscoveryOptions::default(), Vec::new())
    }

    fn with(options: DiscoveryOptions, seeds: Vec<Multiaddr>) -> Self {
        Self {
            machine: Discovery::new(id(0), options, seeds),
            node: Sharers(Vec::new()),
            outcomes: BTreeMap::new(),
            now: Moment::ZERO,
            connections: 0,
        }
    }

    fn send(&mut self, event: Event) {
        self.machine.handle(event, &self.node, self.now);
    }

    fn change(&mut self, change: Change) {
        self.machine.apply_change(change, &self.node, self.now);
    }

    fn connection(&mut self) -> ConnectionId {
        self.connections += 1;
        ConnectionId::new_unchecked(self.connections)
    }

    fn connect(&mut self, n: usize, route: Route) -> ConnectionId {
        let connection = self.connection();
        self.send(Event::Connected(id(n), connection, route));
        self.send(Event::Identified {
            peer: id(n),
            addresses: vec![at(n)],
            routes: true,
            relays: true,
        });
        connection
    }

    fn run(&mut self, millis: u64) -> Vec<Action> {
        let end = self.now + Moment::from_millis(millis);
        let mut all = Vec::new();
        while let Some(now) = self.machine.wake().filter(|now| *now <= end) {
            self.now = now;
            let actions = self.machine.poll(&self.node, now);
            assert!(self.machine.wake().is_none_or(|next| next > now));
            for action in &actions {
                if let Action::Dial(peer, address) = action {
                    self.dial(*peer, address.clone());
                }
            }
            all.extend(actions);
        }
        self.now = end;
        all
    }

    fn dial(&mut self, peer: PeerId, address: Multiaddr) {
        let connection = self.connection();
        self.send(Event::Dialling(peer, address.clone(), Ok(connection)));
        match self.outcomes.get(&address).copied() {
            Some(Ok(())) => self.send(Event::Connected(peer, connection, Route::Dialled(address))),
            Some(Err(cause)) => self.send(Event::DialFailed(connection, cause.to_owned())),
            None => {}
        }
    }

    fn dials(&mut self, millis: u64) -> Vec<Multiaddr> {
        let address = |action| match action {
            Action::Dial(_, address) => Some(address),
            _ => None,
        };
        self.run(millis).into_iter().filter_map(address).collect()
    }
}

#[test]
fn retried_peer_is_dialled_despite_backoff_or_looked_up() {
    let mut rig = Rig::new();
    rig.connect(1, Route::Accepted(at(1)));
    rig.outcomes = [(at(2), Err("refused"))].into();
    rig.send(Event::Saved(vec![(id(2), vec![at(2)])]));
    rig.run(40_000);
    assert_eq!(rig.dials(0), []);
    rig.machine.retry(id(2), rig.now);
    assert_eq!(rig.dials(0), [at(2)]);
    rig.machine.retry(id(3), rig.now);
    assert!(rig.run(0).contains(&Action::Lookup(id(3))));
}

#[test]
fn kept_peer_is_looked_up_and_followed_to_a_new_address_despite_backoff() {
    let mut rig = Rig::new();
    rig.connect(1, Route::Accepted(at(1)));
    rig.outcomes = [(at(2), Err("refused")), (at(3), Ok(()))].into();
    rig.send(Event::Keep(id(2), vec![at(2)]));
    assert!(rig.run(0).contains(&Action::Lookup(id(2))));
    assert!((12..20).contains(&rig.dials(60_000).len()));
    let failure = rig.machine.failures().next().unwrap();
    assert_eq!((failure.address, &*failure.cause), (Some(at(2)), "refused"));
    rig.send(Event::Reported(id(2), vec![at(3)]));
    assert_eq!(rig.dials(0), [at(3)]);
    assert_eq!(rig.dials(60_000), []);
    assert_eq!(rig.machine.failures().count(), 0);
}

#[test]
fn only_a_standalone_kept_peer_is_dialled_rarely_after_a_long_absence() {
    for (peer, dials_an_hour) in [(1, 720), (STANDALONE, 12)] {
        let mut rig = Rig::new();
        rig.outcomes.insert(at(1), Err("refused"));
        rig.send(Event::Keep(id(peer), vec![at(1)]));
        for _absence in 0..2 {
            assert!(rig.dials(60_000).len() >= 16);
            rig.run(3_600_000);
            assert_eq!(rig.dials(3_600_000).len(), dials_an_hour);
            let connection = rig.connection();
            rig.send(Event::Connected(
                id(peer),
                connection,
                Route::Accepted(at(1)),
            ));
            rig.run(60_000);
            rig.send(Event::Closed(id(peer), connection));
        }
    }
}

#[test]
fn released_peer_is_no_longer_dialled() {
    let mut rig = Rig::new();
    rig.outcomes.insert(at(1), Err("refused"));
    rig.send(Event::Keep(id(1), vec![at(1)]));
    assert_eq!(rig.dials(0), [at(1)]);
    rig.send(Event::Release(id(1)));
    assert_eq!(rig.dials(60_000), []);
}

#[test]
fn circuit_is_tried_after_the_best_direct_addresses_stay_silent() {
    let mut rig = Rig::new();
    let circuit = address::circuit(id(9), &at(9));
    let hints = vec![circuit.clone(), at(1), at(2), at(3), at(4)];
    rig.send(Event::Keep(id(1), hints));
    assert_eq!(rig.dials(100), [at(1)]);
    assert_eq!(rig.dials(9_000), [at(2), at(3), circuit, at(4)]);
}

#[test]
fn new_connection_evicts_only_a_silent_older_one() {
    for answers in [true, false] {
        let mut rig = Rig::new();
        let old = rig.connect(1, Route::Accepted(at(1)));
        assert!(!rig.run(60_000).contains(&Action::Disconnect(id(1))));
        rig.connect(1, Route::Accepted(at(2)));
        if answers {
            rig.send(Event::Pong(id(1), old));
        }
        assert_eq!(
            rig.run(5_000).contains(&Action::Disconnect(id(1))),
            !answers
        );
    }
}

#[test]
fn young_connection_is_evicted_only_when_another_outpaces_it() {
    let mut rig = Rig::new();
    let [_, new] = [1, 2].map(|n| rig.connect(1, Route::Accepted(at(n))));
    for _ in 0..3 {
        assert!(!rig.run(5_000).contains(&Action::Disconnect(id(1))));
        rig.send(Event::Pong(id(1), new));
    }
    assert!(rig.run(0).contains(&Action::Disconnect(id(1))));
}

#[test]
fn burst_of_pongs_evicts_no_connection_that_responds_a_moment_later() {
    let mut rig = Rig::new();
    let [old, new] = [1, 2].map(|n| rig.connect(1, Route::Accepted(at(n))));
    for _ in 0..3 {
        rig.send(Event::Pong(id(1), new));
    }
    assert!(!rig.run(500).contains(&Action::Disconnect(id(1))));
    rig.send(Event::Pong(id(1), old));
    assert!(!rig.run(60_000).contains(&Action::Disconnect(id(1))));
}

#[test]
fn direct_connection_replaces_a_relayed_one() {
    let mut rig = Rig::new();
    let relayed = rig.connect(1, Route::Relayed);
    rig.outcomes.insert(at(1), Ok(()));
    rig.send(Event::Keep(id(1), Vec::new()));
    assert!(!rig.run(1_000).contains(&Action::Close(relayed)));
    assert!(rig.run(2_000).contains(&Action::Close(relayed)));
}

#[test]
fn reservations_use_dialled_full_peers_and_move_when_a_relay_is_lost() {
    let mut rig = Rig::new();
    rig.connect(RESTRICTED, Route::Dialled(at(9)));
    rig.connect(1, Route::Accepted(at(1)));
    let relays = |rig: &mut Rig| {
        let mut actions = rig.run(1);
        actions.retain(|action| matches!(action, Action::Reserve(..)));
        actions
    };
    assert_eq!(relays(&mut rig), []);
    let [first, ..] = [2, 3, 4].map(|n| rig.connect(n, Route::Dialled(at(n))));
    let reserve = |n| Action::Reserve(id(n), address::circuit(id(n), &at(n)));
    assert_eq!(relays(&mut rig), [reserve(2), reserve(3)]);
    rig.send(Event::Closed(id(2), first));
    assert_eq!(relays(&mut rig), [reserve(4)]);
}

#[test]
fn restricted_peer_is_neither_dialled_nor_routed() {
    let mut rig = Rig::new();
    let peer = id(RESTRICTED);
    rig.send(Event::Saved(vec![(peer, vec![at(1)])]));
    rig.send(Event::Reported(peer, vec![at(2)]));
    assert_eq!(rig.run(1_000), [Action::Skip(peer)]);
    rig.connect(RESTRICTED, Route::Accepted(at(1)));
    assert_eq!(rig.run(1_000), []);
}

#[test]
fn disabled_discovery_only_redials_saved_peers() {
    let mut rig = Rig::with(DiscoveryOptions::disabled(), Vec::new());
    rig.connect(1, Route::Dialled(at(1)));
    rig.send(Event::Saved(vec![(id(2), vec![at(2)])]));
    assert_eq!(rig.run(60_000), [Action::Dial(id(2), at(2))]);
}

#[test]
fn discovered_peers_are_bounded_and_pruning_spares_those_with_a_shared_database() {
    let mut rig = Rig::new();
    let sharer = id(MAX_DISCOVERED_PEERS);
    rig.node.0.push(sharer);
    for n in 1..1_000 {
        rig.outcomes.insert(at(n), Ok(()));
        rig.send(Event::Reported(id(n), vec![at(n)]));
    }
    assert_eq!(rig.dials(1_000).len(), MAX_DISCOVERED_PEERS);
    let pruned = rig.run(60_000);
    assert_eq!(pruned.len(), MAX_DISCOVERED_PEERS - DISCOVERED_PEERS);
    assert!(!pruned.contains(&Action::Disconnect(sharer)));
}

#[test]
fn large_group_that_starts_at_once_is_dialled_without_a_storm() {
    // The smallest id dials first, and the largest waits to be dialled.
    for (me, expected) in [(0, [4, 35, 0]), (LARGE_GROUP.end, [4, 0, 35])] {
        let mut rig = Rig::new();
        rig.machine = Discovery::new(id(me), DiscoveryOptions::default(), Vec::new());
        for n in LARGE_GROUP {
            rig.outcomes.insert(at(n), Err("refused"));
            rig.send(Event::Keep(id(n), vec![at(n)]));
        }
        assert_eq!([900; 3].map(|millis| rig.dials(millis).len()), expected);
    }
}

#[test]
fn reservation_does_not_make_a_newcomer_dial_its_whole_group_at_once() {
    let mut rig = Rig::new();
    rig.connect(1, Route::Dialled(at(1)));
    for n in LARGE_GROUP {
        rig.send(Event::Keep(
            id(n),
            vec![at(n), super::address::circuit(id(1), &at(1))],
        ));
    }
    assert_eq!(rig.dials(100).len(), 4);
    rig.change(Change::Reserved(id(1)));
    assert_eq!(rig.dials(100).len(), 4);
}

#[test]
fn concurrent_dials_are_bounded() {
    let mut rig = Rig::new();
    (1..200).for_each(|n| rig.send(Event::Keep(id(n), vec![at(n)])));
    assert_eq!(rig.dials(5_000).len(), MAX_DIALS);
}

#[test]
fn large_network_is_searched_by_database() {
    let mut rig = Rig::new();
    for n in 1..=8 {
        assert!(!rig.run(1_000).contains(&Action::Search(RARE)));
        rig.connect(n, Route::Accepted(at(n)));
    }
    assert!(rig.run(0).contains(&Action::Search(RARE)));
    rig.send(Event::Providers(RARE, vec![id(0), id(1), id(50)]));
    assert_eq!(rig.run(0), [Action::Lookup(id(50))]);
}

#[test]
fn idle_node_with_enough_peers_for_its_databases_refreshes_hourly() {
    let mut rig = Rig::new();
    for n in 1..40 {
        rig.connect(n, Route::Accepted(at(n)));
    }
    rig.node.0.extend((1..=PEERS_PER_DATABASE).map(id));
    rig.run(60_000);
    let hourly = [Action::Refresh, Action::Search(RARE)];
    assert_eq!(rig.run(3_600_000), hourly);
    rig.node.0.pop();
    assert_eq!(rig.run(300_000), hourly);
}

#[test]
fn dns_seed_yields_every_record_and_keeps_them_through_an_outage() {
    let name: Multiaddr = "/dns4/seed.test/tcp/1".parse().unwrap();
    let mut rig = Rig::with(DiscoveryOptions::default(), vec![name.clone()]);
    let resolve = Action::Resolve(name.clone());
    assert_eq!(rig.run(0), std::slice::from_ref(&resolve));
    let ips = ["192.0.2.1", "192.0.2.2", "2001:db8::1"].map(|ip| ip.parse().unwrap());
    let records = Action::SeedRecords(vec![at(1), "/ip4/192.0.2.2/tcp/1".parse().unwrap()]);
    for (result, failures) in [(Ok(ips.into()), 0), (Err("timeout".to_owned()), 1)] {
        rig.send(Event::Resolved(name.clone(), result));
        assert_eq!(rig.run(5_000), [records.clone(), resolve.clone()]);
        assert_eq!(rig.machine.failures().count(), failures);
    }
}

#[test]
fn websocket_addresses_rank_between_tcp_and_quic() {
    let all = [
        "/dns/kv.test/udp/1/quic-v1",
        "/dns/kv.test/tcp/443/tls/ws",
        "/dns/kv.test/tcp/443/wss",
        "/ip4/192.0.2.1/tcp/80/x-parity-ws/%2Fkv",
        "/dns/kv.test/tcp/1",
        "/dns/kv.test/tcp/443/tls",
        "/dns/kv.test/udp/443/ws",
        "/dns/kv.test/tcp/443/ws/tls",
    ]
    .map(|text| text.parse().unwrap());
    let expected = [4, 1, 2, 3, 0].map(|index| &all[index]);
    assert!(address::ranked(&all).iter().eq(expected));
}

#[test]
fn ranking_drops_unusable_addresses_and_bounds_the_rest() {
    let all = [
        "/ip4/127.0.0.1/tcp/1",
        "/ip4/192.0.2.1/udp/1/quic-v1",
        "/ip6/2001:db8::1/tcp/1",
        "/ip6/fe80::1/tcp/1",
        "/ip4/0.0.0.0/tcp/1",
        "/ip4/192.0.2.1/tcp/0",
        "/ip4/192.0.2.1",
    ]
    .map(|text| text.parse().unwrap());
    assert!(address::ranked(&all).iter().eq(all[..3].iter().rev()));
    let many: Vec<_> = (1..100).map(at).collect();
    assert_eq!(address::ranked(&many), many[..MAX_DIRECT_ADDRESSES]);
}

#[test]
fn saved_peer_is_not_dialled_during_the_handshake_with_its_seed() {
    let mut rig = Rig::new();
    rig.send(Event::Saved(vec![(id(1), vec![at(SLOW_SEED)])]));
    let dial = Action::Dial(id(1), at(SLOW_SEED));
    assert!(!rig.run(1_500).contains(&dial));
    assert!(rig.run(1_000).contains(&dial));
}

#[test]
fn direct_connection_cancels_the_pending_quic_dial() {
    let mut rig = Rig::new();
    let quic = "/ip4/192.0.2.1/udp/1/quic-v1".parse().unwrap();
    rig.send(Event::Keep(id(1), vec![at(1), quic]));
    rig.run(1_000);
    let cancel = Action::Close(ConnectionId::new_unchecked(rig.connections));
    for (route, expected) in [
        (Route::Relayed, vec![]),
        (Route::Accepted(at(1)), vec![cancel]),
    ] {
        rig.connect(1, route);
        let mut actions = rig.run(0);
        actions.retain(|action| matches!(action, Action::Close(_)));
        assert_eq!(actions, expected);
    }
}

#[test]
fn restart_of_a_saved_peer_causes_a_refresh_only_at_a_node_without_other_peers() {
    for has_other_peer in [true, false] {
        let mut rig = Rig::new();
        rig.send(Event::Saved(vec![(id(1), vec![at(1)])]));
        let connection = rig.connect(1, Route::Accepted(at(1)));
        if has_other_peer {
            rig.connect(2, Route::Accepted(at(2)));
        }
        rig.run(70_000);
        rig.send(Event::Closed(id(1), connection));
        assert!(!rig.run(5_000).contains(&Action::Refresh));
        rig.connect(1, Route::Accepted(at(1)));
        assert_eq!(rig.run(5_000).contains(&Action::Refresh), !has_other_peer);
    }
}

fn closed(actions: Vec<Action>) -> Vec<Action> {
    let closes = |action: &Action| matches!(action, Action::Close(_) | Action::Disconnect(_));
    actions.into_iter().filter(closes).collect()
}

#[test]
fn only_the_smaller_id_closes_a_duplicate_connection() {
    for me in [0, RESTRICTED] {
        let mut rig = Rig::new();
        rig.machine = Discovery::new(id(me), DiscoveryOptions::default(), Vec::new());
        let both = [1, 2].map(|n| rig.connect(STANDALONE, Route::Accepted(at(n))));
        for connection in both {
            rig.send(Event::Pong(id(STANDALONE), connection));
        }
        let expected = Vec::from_iter((me == 0).then_some(Action::Close(both[1])));
        assert_eq!(closed(rig.run(60_000)), expected);
    }
}

#[test]
fn moved_subscriber_keeps_its_new_connection() {
    let mut rig = Rig::new();
    let old = rig.connect(STANDALONE, Route::Accepted(at(1)));
    let new = rig.connect(STANDALONE, Route::Relayed);
    rig.send(Event::Pong(id(STANDALONE), new));
    assert_eq!(closed(rig.run(1_000)), [Action::Close(old)]);
    assert_eq!(closed(rig.run(60_000)), []);
}

fn relay() -> RelayAddress {
    RelayAddress {
        id: id(RESTRICTED),
        location: at(7),
        secret: [7; 16],
    }
}

#[test]
fn network_change_or_announcement_ends_a_days_backoff() {
    let mut rig = Rig::new();
    rig.outcomes = [(at(2), Err("unreachable"))].into();
    rig.send(Event::Keep(id(STANDALONE), vec![at(2)]));
    rig.run(86_400_000);
    rig.change(Change::Nearby(id(5), vec![at(5)]));
    assert_eq!(rig.dials(0), []);
    rig.change(Change::Network);
    assert_eq!(rig.dials(0), [at(2)]);
    rig.run(86_400_000);
    rig.change(Change::Nearby(id(STANDALONE), vec![at(3)]));
    assert_eq!(rig.dials(0)[0], at(3));
}

#[test]
fn peer_is_dialled_through_a_dedicated_relay_once_that_is_ready() {
    let options = DiscoveryOptions {
        relay_address: Some(relay().with_secret()),
        ..DiscoveryOptions::default()
    };
    let mut rig = Rig::with(options, Vec::new());
    rig.send(Event::Keep(
        id(STANDALONE),
        vec![relay().with_secret(), relay().circuit()],
    ));
    assert_eq!(rig.dials(60_000), [at(7)]);
    rig.connect(RESTRICTED, Route::Dialled(at(7)));
    assert!(
        rig.run(0)
            .contains(&Action::Reserve(relay().id, relay().with_secret()))
    );
    rig.change(Change::Reserved(relay().id));
    assert_eq!(rig.dials(0), [relay().circuit()]);
}

#[test]
fn tickets_relay_is_announced_without_its_secret_and_released() {
    let mut rig = Rig::new();
    rig.change(Change::Visit(relay()));
    rig.run(0);
    assert_eq!(
        rig.machine.relay_statuses()[0].dialable(),
        Some(relay().circuit())
    );
    rig.run(120_000);
    assert_eq!(rig.machine.relay_statuses(), []);
}

#[test]
fn lan_neighbours_do_not_displace_a_public_subscriber_as_relay() {
    let mut rig = Rig::new();
    for n in [1, 2] {
        rig.connect(n, Route::Dialled("/ip4/10.0.0.1/tcp/1".parse().unwrap()));
    }
    rig.run(1_000);
    rig.connect(STANDALONE, Route::Dialled(at(STANDALONE)));
    assert!(
        rig.run(0)
            .iter()
            .any(|action| matches!(action, Action::Reserve(..)))
    );
}

#[test]
fn public_lan_and_relay_addresses_come_before_any_number_of_bridges() {
    let private = |n| format!("/ip4/10.0.{n}.1/tcp/1").parse().unwrap();
    let mut addresses: Vec<Multiaddr> = (0..20).map(private).collect();
    let host = HostNetwork {
        defaults: [[10, 0, 19, 1].into()].into(),
        ..HostNetwork::default()
    };
    host.sort(&mut addresses);
    addresses.extend([relay().with_secret(), at(1)]);
    interleave(&mut addresses);
    assert_eq!(addresses[..3], [at(1), private(19), relay().with_secret()]);
}

#[test]
fn address_that_is_newer_than_the_known_interfaces_comes_before_bridges() {
    let private = |n| format!("/ip4/10.0.{n}.1/tcp/1").parse().unwrap();
    let bridge = |n: u8| {
        let interface = Interface {
            name: format!("docker{n}"),
            index: n.into(),
            is_up: true,
        };
        ([10, 0, n, 1].into(), interface)
    };
    let host = HostNetwork {
        addresses: (0..19).map(bridge).collect(),
        ..HostNetwork::default()
    };
    let mut addresses: Vec<Multiaddr> = (0..20).map(private).collect();
    host.sort(&mut addresses);
    assert_eq!(addresses[0], private(19));
}

#[test]
fn network_change_replaces_a_pending_dial_with_one_other() {
    let mut rig = Rig::new();
    let first = ConnectionId::new_unchecked(1);
    rig.send(Event::Keep(id(STANDALONE), vec![at(2)]));
    rig.run(100);
    rig.change(Change::Network);
    assert_eq!(
        rig.run(0),
        [Action::Close(first), Action::Dial(id(STANDALONE), at(2))]
    );
    rig.send(Event::DialFailed(first, "cancelled".to_owned()));
    assert_eq!(rig.dials(5_000), []);
}

#[test]
fn third_public_subscriber_is_a_relay_only_for_a_group_without_one() {
    for (group, is_used) in [([3, STANDALONE], true), ([1, STANDALONE], false)] {
        let mut rig = Rig::new();
        rig.node = Sharers(group.map(id).into());
        for n in [1, 2, STANDALONE] {
            rig.connect(n, Route::Dialled(at(n)));
        }
        let reserve = Action::Reserve(
            id(STANDALONE),
            address::circuit(id(STANDALONE), &at(STANDALONE)),
        );
        assert_eq!(rig.run(0).contains(&reserve), is_used);
    }
}

#[test]
fn failing_relay_is_redialled_announced_and_reported_for_a_week() {
    let mut rig = Rig::new();
    rig.outcomes.insert(at(7), Err("down"));
    for minute in 1..=7 * 24 * 60 + 1 {
        rig.change(Change::Visit(relay()));
        let dials = rig.dials(60_000).len();
        let status = &rig.machine.relay_statuses()[0];
        assert!(if minute == 1 {
            dials >= 30
        } else {
            minute < 10 || dials <= 7
        });
        if minute != 7 * 24 * 60 {
            assert_eq!(status.dialable().is_some(), minute < 7 * 24 * 60);
            assert_eq!(status.problem().is_some(), minute < 7 * 24 * 60);
        }
    }
}

/// A node that is connected to its relay, and through that to a subscriber.
fn relayed_subscriber() -> (Rig, ConnectionId) {
    let options = DiscoveryOptions {
        relay_address: Some(relay().with_secret()),
        ..DiscoveryOptions::default()
    };
    let mut rig = Rig::with(options, Vec::new());
    rig.run(0);
    rig.connect(RESTRICTED, Route::Dialled(at(7)));
    rig.run(0);
    rig.change(Change::Reserved(relay().id));
    rig.outcomes = [
        (at(STANDALONE), Err("refused")),
        (relay().circuit(), Err("refused")),
    ]
    .into();
    let circuit = rig.connect(STANDALONE, Route::Relayed);
    rig.send(Event::Keep(id(STANDALONE), vec![at(STANDALONE)]));
    (rig, circuit)
}

#[test]
fn circuit_that_admission_closes_is_redialled_at_once() {
    let (mut rig, circuit) = relayed_subscriber();
    assert_eq!(rig.dials(100), [at(STANDALONE)]);
    rig.send(Event::Closed(id(STANDALONE), circuit));
    assert!(rig.dials(0).contains(&relay().circuit()));
}

#[test]
fn hole_punching_is_retried_ever_more_rarely_until_a_path_is_direct() {
    let (mut rig, _) = relayed_subscriber();
    let circuits = |rig: &mut Rig, seconds: u64| {
        let dials = rig.dials(1_000 * seconds);
        dials.iter().filter(|it| address::is_relayed(it)).count()
    };
    let counts = [9, 1, 20, 40, 3_600, 3_600].map(|seconds| circuits(&mut rig, seconds));
    assert_eq!(counts, [0, 1, 1, 1, 5, 2]);
    let direct = rig.connection();
    rig.send(Event::Connected(
        id(STANDALONE),
        direct,
        Route::Accepted(at(1)),
    ));
    assert_eq!(circuits(&mut rig, 7_200), 0);
}

/// A node whose peers have been unreachable at `at(1)` for a day, 6 s after its last dial.
fn after_an_outage(peers: impl IntoIterator<Item = usize>) -> Rig {
    let mut rig = Rig::new();
    rig.outcomes.insert(at(1), Err("unreachable"));
    for peer in peers {
        rig.send(Event::Keep(id(peer), vec![at(1)]));
    }
    rig.run(86_400_000);
    while rig.dials(1_000).is_empty() {}
    rig.run(6_000);
    rig
}

#[test]
fn demand_dials_the_missing_peers_of_its_database_once() {
    let mut rig = after_an_outage([STANDALONE]);
    rig.change(Change::Demand(DatabaseId([2; 32])));
    assert_eq!(rig.dials(0), []);
    rig.change(Change::Demand(RARE));
    assert_eq!(rig.dials(0), [at(1)]);
    rig.change(Change::Demand(RARE));
    assert_eq!(rig.dials(4_999), []);
    assert_eq!(rig.dials(1), [at(1)]);
    assert_eq!(rig.dials(200_000), []);
}

#[test]
fn demand_outlasts_a_dial_that_began_during_the_outage() {
    let mut rig = after_an_outage([STANDALONE]);
    rig.outcomes.clear();
    rig.change(Change::Demand(RARE));
    assert_eq!(rig.dials(7_000), [at(1)]);
    rig.change(Change::Demand(RARE));
    assert_eq!(rig.dials(1_000), []);
    let hanging = ConnectionId::new_unchecked(rig.connections);
    rig.send(Event::DialFailed(hanging, "timeout".to_owned()));
    assert_eq!(rig.dials(0), [at(1)]);
}

#[test]
fn steady_writes_dial_a_large_absent_group_at_a_limited_rate() {
    let mut rig = after_an_outage(LARGE_GROUP);
    let second = |_| {
        rig.change(Change::Demand(RARE));
        rig.dials(1_000).len()
    };
    let dials: usize = (0..1_000).map(second).sum();
    assert!((700..=850).contains(&dials), "{dials}");
}

#[test]
fn demand_repeats_only_a_failed_lookup() {
    let seed: Multiaddr = "/dns4/seed.test/tcp/1".parse().unwrap();
    let found = BTreeSet::from([IpAddr::from([192, 0, 2, 1])]);
    for (result, is_repeated) in [(Ok(found), false), (Err("no server".to_owned()), true)] {
        let mut rig = Rig::with(DiscoveryOptions::default(), vec![seed.clone()]);
        for _ in 0..10 {
            rig.run(30_000);
            rig.send(Event::Resolved(seed.clone(), result.clone()));
        }
        rig.change(Change::Demand(RARE));
        let actions = rig.run(5_000);
        assert_eq!(
            actions.contains(&Action::Resolve(seed.clone())),
            is_repeated
        );
    }
}
