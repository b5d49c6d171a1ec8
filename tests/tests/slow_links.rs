//! Forwarded reads with slow readers and over long links.

use std::io::Read as _;
use std::time::Duration;

use harness::{Fleet, Links, http, program, wait_ok};

/// Starts a fleet of two in which one member holds `d`, and returns the other.
fn start(fleet: &mut Fleet) -> usize {
    fleet.start();
    fleet.create("d", r#"{"holders": 1}"#);
    1 - fleet.wait_converged("d")[0]
}

#[test]
fn unread_listings_do_not_block_a_quic_connection() {
    let mut fleet = Fleet::new(program(), 2);
    let quic = |port| format!("/ip4/127.0.0.1/udp/{port}/quic-v1");
    let all = [0, 1].map(|at| quic(fleet[at].peer));
    for (node, own) in fleet.nodes.iter_mut().zip(&all) {
        node.set("KVDB_P2P_LISTEN", own)
            .set("KVDB_P2P_BOOTSTRAP", all.join(","));
    }
    let other = start(&mut fleet);
    let node = &fleet[other];
    for n in 0..20 {
        let path = format!("/v1/databases/d/keys/{n}");
        wait_ok("a put", || {
            node.request("PUT", &path, vec![b'x'; 1_000_000])
        });
    }
    let open = || {
        let mut socket = http::stream(&node.url(), "/v1/databases/d/list", "").unwrap();
        socket.read_exact(&mut vec![0; 100_000]).unwrap();
        socket
    };
    let _unread = [(); 8].map(|()| open());
    assert!(http::tail(open()).contains(r#""count":20"#));
    assert_eq!(node.counter("disconnections"), 0);
}

#[test]
fn burst_of_forwarded_reads_succeeds_over_a_long_link() {
    let mut fleet = Fleet::new(program(), 2);
    let links = Links::install(&mut fleet);
    let other = start(&mut fleet);
    let node = &fleet[other];
    // One stream per round trip would take 40 s.
    links.delay(0, 1, Duration::from_millis(100));
    links.delay(1, 0, Duration::from_millis(100));
    std::thread::scope(|scope| {
        for _ in 0..200 {
            scope.spawn(|| {
                let response = node.request(
                    "POST",
                    "/v1/databases/d/get-many",
                    r#"{"keys": ["/a", "/b"]}"#,
                );
                assert_eq!(response.unwrap().status, 200);
            });
        }
    });
}
