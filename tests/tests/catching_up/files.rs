//! A file's traffic and disk space follow its size.

use std::process::Command;

use harness::{TIMEOUT, stdout};

use super::Limits;
use super::lan::{Lan, Machine, poll};

/// A few chunks arrive twice before a peer becomes selective, which counts for more in a smaller file.
const FILE_BYTES: usize = 200_000_000;

fn disk_bytes(peer: &Machine) -> u64 {
    // `du` fails if the store deletes a file meanwhile, but still prints the total.
    let mut du = Command::new("sh");
    du.args(["-c", "du -sB1 \"$0\" | cut -f1"]);
    let text = stdout(du.arg(peer.node.path("data")));
    text.trim().parse().unwrap()
}

#[test]
#[ignore = "needs root for network namespaces"]
fn file_reaches_each_peer_once_and_its_space_returns_after_its_removal() {
    let size = FILE_BYTES as u64;
    let lan = Lan::new();
    let mut limits = Limits::default();
    let mut peers = [(); 4].map(|()| lan.machine());
    for peer in &mut peers {
        peer.start("peer");
    }
    let ticket = peers[0].run("share default --uses 3");
    peers[0].run("put /met 1");
    for peer in &peers[1..] {
        peer.run(&format!("subscribe {ticket} --merge"));
        peer.wait_equal(&peers[0]);
    }

    let mut content = vec![0_u8; FILE_BYTES];
    rand::fill(&mut content[..]);
    let source = peers[0].node.path("video");
    std::fs::write(&source, content).unwrap();
    peers[3].node.stop();
    peers[0].run(&format!("file put /video {}", source.display()));
    for peer in &peers[1..3] {
        peer.wait_equal(&peers[0]);
    }
    peers[3].start("peer");
    for (number, peer) in peers.iter().enumerate().skip(1) {
        peer.wait_equal(&peers[0]);
        peer.bytes_when_idle();
        let received = peer.bytes() - peer.bytes_sent();
        assert!(received > size, "{received}");
        // The interface also counts the headers of packets, which take at least a twenty-fifth.
        let what = format!("received by peer {number}");
        limits.measure(&what, received - size / 25, size * 11 / 10);
    }
    limits.check();

    assert!(peers.iter().all(|peer| disk_bytes(peer) > size));
    peers[0].run("file rm /video");
    for peer in &peers {
        peer.wait_equal(&peers[0]);
        peer.run("trash --empty");
    }
    for peer in &peers {
        peer.discard_history();
        poll("under 5 % of the space remains", TIMEOUT, || {
            disk_bytes(peer) < size / 20
        });
    }
}
