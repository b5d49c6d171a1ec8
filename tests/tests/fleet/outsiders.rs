//! Nodes that are not members, or that lack the network key.

#![expect(
    unreachable_code,
    reason = "`NetworkBehaviour` derives code for events that cannot occur"
)]

use std::time::Duration;

use futures::{AsyncReadExt as _, AsyncWriteExt as _, FutureExt as _, StreamExt as _};
use harness::embedded::{eventually, in_time};
use harness::{Node, loopback, wait_for};
use kvdb::{NetworkOptions, NodeOptions, PeerId};
use libp2p::{StreamProtocol, SwarmBuilder, identify, noise, ping, tcp, yamux};
use serde_json::Value;

use super::{DemoFleet, QUICK, holders_of, times};

fn members(fleet: &DemoFleet, at: usize) -> Vec<(String, String)> {
    let response = fleet[at].json("/v1/fleet/members").unwrap();
    let text = |member: &Value, field: &str| member[field].as_str().unwrap().to_owned();
    let members = response["members"].as_array().unwrap().iter();
    members
        .map(|member| (text(member, "peer_id"), text(member, "standing")))
        .collect()
}

#[test]
#[ignore = "slow"]
fn node_that_lists_itself_as_a_member_is_not_admitted() {
    let fleet = DemoFleet::start(3, 2, QUICK);
    // It lists the members and itself, but no member lists it.
    let mut stranger = Node::demo();
    let id = stranger.init();
    stranger.env = fleet[0].env.clone();
    let listed = format!("{},{id}", fleet.ids.join(","));

    stranger.set("KVDB_FLEET_MEMBERS", listed);
    stranger.spawn();
    stranger.wait_up();
    for n in 0..20 {
        let response = fleet[n % 3].confirm("/a", "1", "");
        assert!(!holders_of(&response).contains(&id), "{response:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
    wait_for("the outsider to be unready", || {
        stranger
            .get("/readyz")
            .filter(|response| response.status == 503)
    });
    for at in 0..3 {
        let members = members(&fleet, at);
        assert!(
            members.len() == 3 && members.iter().all(|(peer, _)| *peer != id),
            "{members:?}"
        );
        let peers = fleet[at].get("/v1/peers").unwrap().text();
        assert!(!peers.contains(&id), "{peers}");
    }
    // It cannot create a database.
    let made = stranger.request("PUT", "/v1/databases/mine", "").unwrap();
    assert_eq!(made.status, 503, "{made:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn allowed_peer_outside_the_fleet_gets_no_fleet_response() {
    let directory = tempfile::tempdir().unwrap();
    let open = |bootstrap, allow| {
        let network = NetworkOptions {
            listen: Vec::new(),
            bootstrap,
            allow,
            ..NetworkOptions::default()
        };
        kvdb::Node::open(NodeOptions::new(directory.path()).network(network))
    };
    // The allow list needs its peer id before the fleet starts.
    let named = open(Vec::new(), None).await.unwrap();
    let id = named.peer_id();
    named.close().await.unwrap();
    let mut fleet = DemoFleet::new(3, QUICK);
    let allow = format!("{},{id}", fleet.ids.join(","));
    fleet = fleet.with("KVDB_P2P_ALLOW", allow);
    fleet.spawn_all();
    fleet.wait_holders(2);
    let addresses = fleet
        .nodes
        .iter()
        .map(|node| loopback(node.peer).parse().unwrap())
        .collect();
    let ids = fleet.ids.iter().map(|id| id.parse().unwrap()).collect();
    let stranger = open(addresses, Some(ids)).await.unwrap();
    let peer: PeerId = fleet.ids[0].parse().unwrap();
    for protocol in ["/kvdb/fleet-read/1", "/kvdb/fleet/2"] {
        let mut streams = stranger.streams().unwrap();
        let mut stream = eventually("a stream", async || streams.open(peer, protocol).await).await;
        // The member may already have closed the stream.
        drop(
            stream
                .write_all(b"GET /v1/databases/demo/list HTTP/1.1\r\nhost: member\r\n\r\n")
                .await,
        );
        drop(stream.flush().await);
        let mut response = Vec::new();
        drop(in_time(stream.read_to_end(&mut response)).await);
        assert!(
            response.is_empty(),
            "{protocol}: {}",
            String::from_utf8_lossy(&response)
        );
    }
    assert_eq!(
        fleet[0].metric(r#"kvdb_fleet_member_requests_total{outcome="stranger"}"#),
        1
    );
    assert_eq!(members(&fleet, 0).len(), 3);
    let response = fleet[0].confirm("/a", "1", "");
    assert!(!holders_of(&response).contains(&id.to_string()));
    stranger.close().await.unwrap();
}

#[derive(libp2p::swarm::NetworkBehaviour)]
struct OldMember {
    identify: identify::Behaviour,
    ping: ping::Behaviour,
    stream: libp2p_stream::Behaviour,
}

#[tokio::test(flavor = "multi_thread")]
async fn member_before_0_5_0_exchanges_no_frames_and_is_told_to_upgrade() {
    const FLEET: StreamProtocol = StreamProtocol::new("/kvdb/fleet/2");
    const ADVICE: &str = "upgrade it to 0.5.0 or later";
    let mut swarm = SwarmBuilder::with_new_identity()
        .with_tokio()
        .with_tcp(
            tcp::Config::default(),
            noise::Config::new,
            yamux::Config::default,
        )
        .unwrap()
        .with_behaviour(|key| {
            let about = identify::Config::new("kvdb/1".into(), key.public());
            OldMember {
                identify: identify::Behaviour::new(about.with_agent_version("kvdb/0.3.0".into())),
                ping: ping::Behaviour::default(),
                stream: libp2p_stream::Behaviour::new(),
            }
        })
        .unwrap()
        .with_swarm_config(|config| config.with_idle_connection_timeout(Duration::from_secs(3_600)))
        .build();
    let old = *swarm.local_peer_id();
    let mut node = Node::demo();
    let peer: PeerId = node.init().parse().unwrap();
    node.set("KVDB_FLEET_MEMBERS", format!("{peer},{old}"));
    node.spawn();
    wait_for("the node to start", || node.get("/readyz"));
    let mut control = swarm.behaviour().stream.new_control();
    let mut frames = control.accept(FLEET).unwrap();
    let _sync = control.accept(StreamProtocol::new("/kvdb/sync/1"));
    let address: kvdb::Multiaddr = loopback(node.peer).parse().unwrap();
    swarm.dial(address).unwrap();
    tokio::spawn(swarm.count());

    let advice = format!("member {old} is too old for this node; {ADVICE}");
    wait_for("the advice in the log", || node.log().contains(&advice));
    wait_for("the advice in the health report", || {
        node.get("/v1/health")
            .is_some_and(|response| response.text().contains(&advice))
    });
    // A probe, and a get of release 0.1.0.
    let read = StreamProtocol::new("/kvdb/fleet-read/1");
    for (protocol, request) in [
        (FLEET, "00000003820001"),
        (read, "0000000e8801616400004000192710622f6b"),
    ] {
        let mut stream = control.open_stream(peer, protocol.clone()).await.unwrap();
        drop(stream.write_all(&hex::decode(request).unwrap()).await);
        let mut response = Vec::new();
        drop(in_time(stream.read_to_end(&mut response)).await);
        assert_eq!(response.ends_with(ADVICE.as_bytes()), protocol != FLEET);
    }
    assert!(frames.next().now_or_never().is_none());
}

#[test]
fn member_with_a_wrong_network_key_names_it_and_the_fleet_serves() {
    let mut fleet = DemoFleet::new(3, times(2_000, 500)).with("KVDB_FLEET_HOLDERS", 2);
    fleet = fleet.with("KVDB_P2P_NETWORK_KEY", "1".repeat(64));
    fleet.spawn_all();
    let holders = fleet.wait_settled(2);
    let wrong = (0..3).find(|at| !holders.contains(at)).unwrap();
    fleet[wrong].stop();

    fleet[wrong].set("KVDB_P2P_NETWORK_KEY", "2".repeat(64));
    fleet[wrong].spawn();
    wait_for("a log message about the key", || {
        fleet[wrong].log().contains("network_key")
    });
    wait_for("the member to be unready", || {
        fleet[wrong]
            .get("/readyz")
            .filter(|response| response.status == 503)
    });
    wait_for("the member to be declared dead", || {
        let members = members(&fleet, holders[0]);
        members
            .contains(&(fleet.ids[wrong].clone(), "dead".to_owned()))
            .then_some(())
    });
    let response = fleet[holders[1]].confirm("/a", "1", "");
    assert!(holders_of(&response).len() >= 2, "{response:?}");
}

#[test]
#[ignore = "slow"]
fn first_token_works_at_a_member_that_has_not_received_it() {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = harness::Links::install(&mut fleet);
    fleet.spawn_all();
    fleet.wait_settled(3);
    for from in [0, 1] {
        links.delay(from, 2, Duration::from_millis(200));
    }
    let root = r#"{"scopes": ["read", "write", "admin"], "require_tokens": true}"#;
    let root = fleet[0].request("POST", "/v1/tokens/root", root).unwrap();
    let bearer = format!("Bearer {}", root.json()["secret"].as_str().unwrap());
    let headers = [("authorization", &*bearer)];
    let body = br#"{"scopes": ["read"]}"#;
    let second = harness::http::request(&fleet[2].url(), "POST", "/v1/tokens/two", &headers, body);
    assert_eq!(second.as_ref().unwrap().status, 200, "{second:?}");
}
