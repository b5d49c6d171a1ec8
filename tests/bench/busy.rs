//! Client latency under attack, or with a slow disk.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use harness::{Node, Process, cpu_seconds};
use kvdb::DatabaseId;

use crate::helpers::hostile::arena::{Arena, Report as Seen, Target};
use crate::helpers::hostile::storms;
use crate::helpers::slow_disk;
use crate::report::{Bound, Report, median, quantile};
use crate::rows::{Scale, runtime};

/// The argument that starts an adversary. The address and the peer id follow.
pub(crate) const ARGUMENT: &str = "--attack";

/// The adversary's side.
pub(crate) fn attack_until_stopped(address: &str, peer: &str) {
    let address = address.parse().expect("an address");
    let target = Target {
        address,
        peer: peer.parse().expect("a peer"),
        database: DatabaseId::of(&"demo".parse().expect("a name"), 0),
        has_key: true,
    };
    runtime().block_on(storms::attack(&target));
}

/// Pins this process and its future children to these processors. Returns whether that worked.
fn keep_to(processors: &str) -> bool {
    let mut taskset = Command::new("taskset");
    let kept = taskset
        .args(["-p", "-c", processors, &std::process::id().to_string()])
        .stdout(Stdio::null())
        .status();
    let kept = kept.is_ok_and(|status| status.success());
    if !kept {
        eprintln!("  left out: `taskset` cannot give this process the processors {processors}");
    }
    kept
}

fn spawn_adversary(target: &Target, processors: &str) -> Process {
    let mut command = Command::new("taskset");
    command
        .args(["-c", processors])
        .arg(std::env::current_exe().expect("this program"));
    command.args([
        ARGUMENT,
        &target.address.to_string(),
        &target.peer.to_string(),
    ]);
    // It panics if its victim exits first.
    Process::spawn(command.stderr(Stdio::null()))
}

/// Put latency under three attacks, relative to no attack. The adversary gets half of the
/// processors; the nodes and clients always use the other half.
pub(crate) fn attack(scale: &Scale, report: &mut Report) {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let half = processors / 2;
    let last = processors - 1;
    if !keep_to(&format!("0-{}", half.saturating_sub(1))) {
        return;
    }
    let time = Duration::from_secs(scale.seconds);
    let mut calm = Vec::new();
    let mut attacked = Vec::new();
    let mut grown = 0.0_f64;
    let mut busy = 0.0_f64;
    let mut orphans = usize::MAX;
    runtime().block_on(async {
        let ms = |seen: &Seen| seen.p99.as_secs_f64() * 1e3;
        for _ in 0..scale.rounds.min(3) {
            // Orphans stay in the pool, so each round needs a new node.
            let arena = Arena::start(Node::demo().keyed(), Node::demo().keyed());
            calm.push(ms(&arena.withstand(
                "in peace",
                u64::MAX,
                tokio::time::sleep(time),
            )));
            let start = Instant::now();
            let before = cpu_seconds(arena.victim.pid());
            let adversary = spawn_adversary(&arena.target, &format!("{half}-{last}"));
            let seen = arena.withstand("three attacks", u64::MAX, tokio::time::sleep(time));
            busy = busy
                .max((cpu_seconds(arena.victim.pid()) - before) / start.elapsed().as_secs_f64());
            drop(adversary);
            orphans = orphans.min(arena.orphans());
            attacked.push(ms(&seen));
            #[expect(clippy::cast_precision_loss, reason = "a figure for people")]
            let more = seen.grown as f64;
            grown = grown.max(more);
        }
    });
    keep_to(&format!("0-{last}"));
    let calm = median(calm);
    let attacked = median(attacked);
    report.add("attack-p99", attacked / calm, "ratio", Bound::AtMost(2.0));
    report.add("attack-p99.in-peace", calm, "ms", Bound::None);
    // Distinguishes a weak attack from a strong node.
    report.add(
        "attack-p99.victim-busy",
        busy * 100.0,
        "% core",
        Bound::None,
    );
    #[expect(clippy::cast_precision_loss, reason = "a figure for people")]
    report.add(
        "attack-p99.orphans",
        orphans as f64,
        "blocks",
        Bound::AtLeast(500.0),
    );
    report.add("attack-p99.memory", grown, "MiB more", Bound::AtMost(320.0));
}

/// Health, readiness and status of two nodes with disks of 5 MB a second: one is listed and written to, the other catches up.
pub(crate) fn health(scale: &Scale, report: &mut Report) {
    let busy = slow_disk::busy(scale.listed);
    let mut all: Vec<f64> = busy
        .times
        .iter()
        .flat_map(|(_, times)| times)
        .map(|time| time.as_secs_f64() * 1e3)
        .collect();
    report.add(
        "health-busy",
        quantile(&mut all, 0.99),
        "ms p99",
        Bound::AtMost(200.0),
    );
    report.add(
        "health-busy.worst",
        quantile(&mut all, 1.0),
        "ms",
        Bound::None,
    );
    let mut pings = busy.round_trips;
    report.add(
        "health-busy.peers",
        quantile(&mut pings, 1.0),
        "ms worst",
        Bound::AtMost(1_000.0),
    );
}
