//! Kademlia over real sockets.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_finds_the_providers_of_a_database_through_a_node_without_it() {
    let start = |seed| {
        Network::new(
            &keypair(seed),
            &options(),
            &DiscoveryOptions::default(),
            &DialOptions::default(),
            &[],
        )
        .unwrap()
    };
    let id = |seed| keypair(seed).public().to_peer_id();
    let mut hub = start(1);
    let address = loop {
        if let Event::Listening(address) = hub.next().await {
            break address;
        }
    };
    tokio::spawn(async move {
        loop {
            hub.next().await;
        }
    });
    let (found, mut results) = mpsc::unbounded_channel();
    for (seed, name) in [(2, "other"), (3, "shared"), (4, "shared")] {
        let mut node = start(seed);
        let found = found.clone();
        let address = address.clone();
        node.dial(None, vec![address.clone()]).unwrap();
        node.route(|table| table.set_route(id(1), vec![address]));
        tokio::spawn(async move {
            loop {
                match tokio::time::timeout(Duration::from_millis(100), node.next()).await {
                    Ok(Event::Discovery(DiscoveryEvent::Providers(_, peers))) if seed == 4 => {
                        for peer in peers.into_iter().filter(|peer| *peer != id(4)) {
                            let _ = found.send(peer);
                        }
                    }
                    Ok(Event::Discovery(DiscoveryEvent::Reported(peer, _))) => {
                        node.route(|table| table.skip(peer));
                    }
                    Ok(_) => {}
                    Err(_) => node.route(|table| table.search(database(name))),
                }
            }
        });
    }
    let first = tokio::time::timeout(Duration::from_secs(30), results.recv()).await;
    assert_eq!(first, Ok(Some(id(3))));
}
