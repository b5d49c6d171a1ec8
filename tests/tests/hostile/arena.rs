//! A victim process, an honest peer, and the checks that must hold during an attack.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::embedded::eventually;
use harness::{Node, StopAtEnd, loopback, resident, wait_equal};
use kvdb::{DatabaseId, Multiaddr, PeerId};
use serde_json::Value;

use super::peer::{ORPHANS, SyncPeer, keypair};

pub(crate) struct Arena {
    pub(crate) victim: Node,
    pub(super) honest: Node,
    pub(crate) target: Target,
}

/// The node under attack.
pub(crate) struct Target {
    pub(crate) address: Multiaddr,
    pub(crate) peer: PeerId,
    pub(crate) database: DatabaseId,
    /// The node has [`harness::NETWORK_KEY`], and so admits every adversary.
    pub(crate) has_key: bool,
}

/// Measurements during an attack.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) p99: Duration,
    /// How much the victim's memory grew, in MiB.
    pub(crate) grown: u64,
}

impl Arena {
    pub(super) fn new() -> Self {
        Self::start(Node::demo().keyed(), Node::demo().keyed())
    }

    pub(crate) fn start(mut victim: Node, mut honest: Node) -> Self {
        honest.start();
        victim.start_with(&[honest.peer]);
        Self::of(victim, honest)
    }

    /// The arena of two running nodes that sync an empty `demo`.
    pub(super) fn of(victim: Node, honest: Node) -> Self {
        for node in [&victim, &honest] {
            assert_eq!(
                node.put(&format!("/of/{}", node.http), b"1", "")
                    .unwrap()
                    .status,
                200
            );
        }
        wait_equal(&[&victim, &honest], |keys| keys == 2);
        let address = loopback(victim.peer).parse().unwrap();
        let peer = victim.peer_id().parse().unwrap();
        let target = Target {
            address,
            peer,
            database: DatabaseId::of(&"demo".parse().unwrap(), 0),
            has_key: victim.env.contains_key("KVDB_P2P_NETWORK_KEY"),
        };
        Self {
            victim,
            honest,
            target,
        }
    }

    /// A statistic of the victim's database.
    pub(super) fn stat(&self, what: &str) -> u64 {
        self.victim.status()["databases"][0][what].as_u64().unwrap()
    }

    /// The number of pending blocks that can never be merged.
    pub(crate) fn orphans(&self) -> usize {
        let listed = self.victim.json("/v1/databases/demo/quarantine").unwrap();
        let seq = |block: &Value| {
            block["dot"]
                .as_str()
                .unwrap()
                .rsplit('-')
                .next()
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        listed["blocks"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|block| seq(block) > ORPHANS)
            .count()
    }

    /// Waits until the orphans are in the pool. Blocks that are dropped earlier would test nothing.
    pub(super) async fn wait_orphans(&self, least: usize) {
        eventually("orphans in the pool", async || self.orphans() >= least).await;
    }

    /// Waits until the victim has ended a peer's stream for a violation with these words. Reads them from the log, because a busy
    /// machine may close the connection before the error frame is sent.
    pub(super) async fn expect_ban(&self, peer: &SyncPeer, words: &str) {
        peer.wait_until(|received| received.ended).await;
        let id = keypair(peer.adversary.seed).public().to_peer_id();
        let start = format!("peer={id} reason=the peer violated the sync protocol: ");
        let reason = eventually(&format!("a ban for {words:?}"), async || {
            let log = self.victim.log();
            let (_, rest) = log.split_once(&start)?;
            Some(rest.split_once('\n')?.0.to_owned())
        })
        .await;
        assert!(reason.contains(words), "{reason:?} does not say {words:?}");
    }

    /// Requests the reports that compute with the numbers that peers claim.
    pub(super) fn read_reports(&self) {
        let subscribers = "/v1/databases/demo/subscribers";
        for path in ["/v1/status", "/v1/peers", "/metrics", subscribers] {
            assert_eq!(self.victim.get(path).unwrap().status, 200, "{path}");
        }
        assert!(self.victim.get("/v1/health").unwrap().json()["counts"].is_object());
    }

    /// Runs an attack while clients write to both nodes. Every put must succeed, memory may grow by
    /// at most `most_mib`, and the nodes must converge, keep their first keys and never panic.
    pub(crate) fn withstand(
        &self,
        name: &str,
        most_mib: u64,
        attack: impl Future<Output = ()>,
    ) -> Report {
        let before = resident(self.victim.pid());
        let stop = AtomicBool::new(false);

        let report = std::thread::scope(|scope| {
            let writers = [&self.victim, &self.honest].map(|node| {
                let stop = &stop;
                scope.spawn(move || write(node, name, stop))
            });
            let memory = scope.spawn(|| {
                let mut peak = before;
                while !stop.load(Ordering::Relaxed) {
                    peak = peak.max(resident(self.victim.pid()));
                    std::thread::sleep(Duration::from_millis(50));
                }
                peak
            });
            let stop_at_end = StopAtEnd(&stop);
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(attack));
            drop(stop_at_end);
            let [times, _] = writers.map(|writer| writer.join().unwrap());
            let peak = memory.join().unwrap();
            Report {
                p99: times[times.len() * 99 / 100],
                grown: peak.saturating_sub(before) >> 20,
            }
        });
        println!("{name}: {report:?}");
        assert!(
            report.grown <= most_mib,
            "{name}: memory grew by {} MiB, {most_mib} are allowed",
            report.grown
        );
        wait_equal(&[&self.victim, &self.honest], |_| true);
        for node in [&self.victim, &self.honest] {
            let first = self.victim.read(&format!("/of/{}", node.http));
            assert_eq!(first.unwrap().text(), "1", "{name}: a key was lost");
            // A process survives the panic of a task.
            assert!(!node.log().contains("panicked"), "{name}: a node panicked");
        }
        report
    }
}

/// Puts until stopped, and returns the sorted latencies.
fn write(node: &Node, name: &str, stop: &AtomicBool) -> Vec<Duration> {
    let mut times = Vec::new();
    let name = name.replace(' ', "-");
    while !stop.load(Ordering::Relaxed) || times.is_empty() {
        let key = format!("/honest/{}/{name}/{}", node.http, times.len() % 100);
        let start = Instant::now();
        let response = node.put(&key, "an honest value", "").unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        times.push(start.elapsed());
        std::thread::sleep(Duration::from_millis(5));
    }
    times.sort();
    times
}
