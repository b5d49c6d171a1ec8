//! Catching up by rows, and spreading, over real sockets.

use super::*;

/// Gives the sender a compacted history, and waits until the receiver has caught up with it.
async fn catch_up(sender: &Node, receiver: &Node) {
    let db = database("d");
    sender.engine.open(db);
    receiver.engine.open(db);
    for i in 0..100 {
        sender.engine.put(db, &format!("/k{i}"), &[7; 3_000]);
    }
    sender.engine.truncate(db);
    receiver.engine.put(db, "/own", b"v");
    receiver.net.dial(sender.address()).await.unwrap();
    equal(&[sender, receiver], &db).await;
    assert_eq!(receiver.state(&db).0.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_below_the_floor_fetches_the_rows_that_differ() {
    let sender = Node::start(1, options()).await;
    let receiver = Node::start(2, options()).await;
    catch_up(&sender, &receiver).await;
    assert!(receiver.engine.has_mirrored());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backend_without_mirrors_sends_and_receives_whole_snapshots() {
    for is_sender in [true, false] {
        let current = Node::start(1, options()).await;
        let old = Node::without_mirrors(2, options()).await;
        if is_sender {
            catch_up(&old, &current).await;
        } else {
            catch_up(&current, &old).await;
        }
        assert!(!current.engine.has_mirrored() && !old.engine.has_mirrored());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn selective_hub_relays_between_its_spokes() {
    let db = database("d");
    let mut nodes = vec![Node::start(1, options()).await];
    for seed in 2..=7 {
        nodes.push(Node::start(seed, dialling(options(), &[&nodes[0]])).await);
    }
    for node in &nodes {
        node.engine.open(db);
    }
    let all: Vec<&Node> = nodes.iter().collect();
    for node in &nodes {
        node.engine.put(db, "/k", b"v");
        equal(&all, &db).await;
    }
    assert_eq!(nodes[0].state(&db).0.len(), nodes.len());
}
