//! Fleets whose members are given one seed.

use std::io::{BufRead as _, BufReader};

use harness::{Node, free_port, http};

use super::{DemoFleet, QUICK, times};

#[test]
fn members_connect_from_one_seed_follow_new_addresses_and_restart_without_it() {
    let mut fleet = DemoFleet::new(3, QUICK);
    let seed = [fleet[0].peer];
    fleet
        .nodes
        .iter_mut()
        .for_each(|node| node.spawn_with(&seed));
    fleet.wait_holders(3);
    let restart = |fleet: &mut DemoFleet, moving: bool| {
        fleet[1].wait_saved(&fleet[2]);
        fleet.nodes[1..].iter_mut().for_each(Node::kill);
        for node in &mut fleet.nodes[1..] {
            if moving {
                node.peer = free_port();
            }
            node.spawn_with(&seed);
        }
        fleet[1].wait_saved(&fleet[2]);
    };
    // Both move, so neither has a valid address of the other.
    restart(&mut fleet, true);
    fleet.wait_holders(3);
    fleet[0].kill();
    fleet[1].confirm("/without/seed", "v", "?durability=require(2)");
    restart(&mut fleet, false);
    fleet[2].confirm("/after/restart", "v", "?durability=require(2)");
    assert_eq!(fleet.value(2, "/without/seed"), "v");
}

#[test]
#[ignore = "slow"]
fn all_512_forwarded_watches_fit_into_one_tcp_or_quic_connection() {
    for transport in ["tcp/PORT", "udp/PORT/quic-v1"] {
        let mut fleet = DemoFleet::new(2, times(20_000, 200)).with("KVDB_FLEET_HOLDERS", 1);
        let address =
            format!("/ip4/127.0.0.1/{transport}").replace("PORT", &fleet[0].peer.to_string());
        fleet[0].bootstrap(&[]).set("KVDB_P2P_LISTEN", &address);
        fleet[1].set("KVDB_P2P_BOOTSTRAP", address);
        fleet.spawn_all();
        let other = 1 - fleet.wait_settled(1)[0];
        let watch = |status: &str| {
            let socket = http::stream(&fleet[other].url(), "/v1/databases/demo/watch", "").unwrap();
            let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
            let first = lines.next().unwrap();
            assert!(first.contains(status), "{transport}: {first}");
            lines
        };
        let watches: Vec<_> = (0..512).map(|_| watch("200")).collect();
        drop(watch("429"));
        assert_eq!(fleet[other].put("/event", "v", "").unwrap().status, 200);
        for mut lines in watches {
            assert!(lines.any(|line| line.contains("/event")), "{transport}");
        }
        let metrics = fleet[other].get("/metrics").unwrap().text();
        assert!(metrics.contains("\"connections\"} 1\n"), "{metrics}");
    }
}
