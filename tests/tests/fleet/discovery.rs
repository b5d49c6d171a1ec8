//! Fleets whose members are given one seed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use super::{Fleet, QUICK, Times, wait_for};
use crate::cluster::{PATIENCE, free_port};
use crate::discovery::wait_saved;

fn confirm(fleet: &Fleet, at: usize, key: &str) {
    wait_for(key, || {
        let response = fleet.put(at, key, "v", "?durability=require(2)")?;
        (response.status == 200).then_some(())
    });
}

#[test]
fn members_connect_from_one_seed_follow_new_addresses_and_restart_without_it() {
    let mut fleet = Fleet::new(3, QUICK);
    let seed = [fleet.nodes[0].peer];
    fleet.nodes.iter_mut().for_each(|node| node.spawn(&seed));
    fleet.wait_holders(3);
    let restart = |fleet: &mut Fleet, moving: bool| {
        wait_saved(&fleet.nodes[1], &fleet.nodes[2]);
        fleet.nodes[1..]
            .iter_mut()
            .for_each(crate::cluster::Node::kill);
        for node in &mut fleet.nodes[1..] {
            if moving {
                node.peer = free_port();
            }
            node.spawn(&seed);
        }
        wait_saved(&fleet.nodes[1], &fleet.nodes[2]);
    };
    // Both move, so neither has a valid address of the other.
    restart(&mut fleet, true);
    fleet.wait_holders(3);
    fleet.nodes[0].kill();
    confirm(&fleet, 1, "/without/seed");
    restart(&mut fleet, false);
    confirm(&fleet, 2, "/after/restart");
    assert_eq!(fleet.value(2, "/without/seed"), "v");
}

#[test]
#[ignore = "slow"]
fn all_512_forwarded_watches_fit_into_one_tcp_or_quic_connection() {
    for transport in ["tcp/PORT", "udp/PORT/quic-v1"] {
        let times = Times {
            dead: 20_000,
            quiet: 200,
        };
        let mut fleet = Fleet::new(2, times).with_holders(1);
        let address =
            format!("/ip4/127.0.0.1/{transport}").replace("PORT", &fleet.nodes[0].peer.to_string());
        fleet.nodes[0].listen = Some(address.clone());
        fleet.nodes[1]
            .env
            .push(("KVDB_P2P_BOOTSTRAP", address.into()));
        fleet.nodes.iter_mut().for_each(|node| node.spawn(&[]));
        let other = 1 - fleet.wait_settled(1)[0];
        let watch = |status: &str| {
            let mut socket = TcpStream::connect(("127.0.0.1", fleet.nodes[other].http)).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket
                .write_all(b"GET /v1/databases/demo/watch HTTP/1.1\r\nHost: localhost\r\n\r\n")
                .unwrap();
            let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
            let first = lines.next().unwrap();
            assert!(
                first.contains(status),
                "{transport}: {first}\n{}",
                fleet.logs()
            );
            lines
        };
        let watches: Vec<_> = (0..512).map(|_| watch("200")).collect();
        drop(watch("429"));
        assert_eq!(fleet.put(other, "/event", "v", "").unwrap().status, 200);
        for mut lines in watches {
            assert!(lines.any(|line| line.contains("/event")), "{transport}");
        }
        let (_, metrics) = fleet.nodes[other].get("/metrics").unwrap();
        assert!(metrics.contains("\"connections\"} 1\n"), "{metrics}");
    }
}
