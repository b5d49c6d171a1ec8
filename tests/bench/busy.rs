//! What clients of the program wait for while others trouble it: adversaries in a process of their own, or a slow disk.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kvdb::DatabaseId;

use crate::crash::executor;
use crate::fleet::cpu_seconds;
use crate::helpers::hostile::arena::{Arena, Report as Seen, Target};
use crate::helpers::hostile::storms;
use crate::report::{Bound, Report, median, quantile};
use crate::rows::{Scale, runtime};

/// What an adversary is started with, in the place of rows; address and peer id follow.
pub(crate) const ARGUMENT: &str = "--attack";

/// The adversary's side.
pub(crate) fn attack_until_stopped(address: &str, peer: &str) {
    let address = address.parse().expect("an address");
    let target = Target {
        address,
        peer: peer.parse().expect("a peer"),
        database: DatabaseId::of(&"demo".parse().expect("a name"), 0),
    };
    runtime().block_on(storms::attack(&target));
}

/// Lets the main thread, and whatever it starts from now on, run on these processors only; says why where that cannot be.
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

/// Ends the adversary when it is dropped.
struct Adversary(Child);

impl Adversary {
    fn against(arena: &Arena, processors: &str) -> Self {
        let target = arena.target();
        let mut command = Command::new("taskset");
        command
            .args(["-c", processors])
            .arg(std::env::current_exe().expect("this program"));
        command
            .arg(ARGUMENT)
            .arg(target.address.to_string())
            .arg(target.peer.to_string());
        // It panics when its victim goes first.
        Self(command.stderr(Stdio::null()).spawn().expect("a child"))
    }
}

impl Drop for Adversary {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Puts over HTTP while three adversaries attack the node, against the same in peace. Adversaries have machines of their own:
/// half of the processors is theirs, and the node, an honest peer and the clients have the other half, in peace too.
pub(crate) fn attack(scale: &Scale, report: &mut Report) {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let (half, last) = (processors / 2, processors - 1);
    if !keep_to(&format!("0-{}", half.saturating_sub(1))) {
        return;
    }
    let time = Duration::from_secs(scale.seconds);
    let (mut calm, mut attacked, mut grown, mut busy, mut orphans) =
        (Vec::new(), Vec::new(), 0.0_f64, 0.0_f64, usize::MAX);
    runtime().block_on(async {
        let ms = |seen: &Seen| seen.p99.as_secs_f64() * 1e3;
        for _ in 0..scale.rounds.min(3) {
            // What cannot be merged stays for good: an attack on a node that is full of it already would be a weaker one.
            let arena = Arena::new();
            calm.push(ms(&arena.endures(
                "in peace",
                u64::MAX,
                tokio::time::sleep(time),
            )));
            let (start, before) = (Instant::now(), cpu_seconds(arena.process()));
            let adversary = Adversary::against(&arena, &format!("{half}-{last}"));
            let seen = arena.endures("three attacks", u64::MAX, tokio::time::sleep(time));
            busy =
                busy.max((cpu_seconds(arena.process()) - before) / start.elapsed().as_secs_f64());
            drop(adversary);
            orphans = orphans.min(arena.orphans());
            attacked.push(ms(&seen));
            #[expect(clippy::cast_precision_loss, reason = "a figure for people")]
            let more = seen.grown as f64;
            grown = grown.max(more);
        }
    });
    keep_to(&format!("0-{last}"));
    let (calm, attacked) = (median(calm), median(attacked));
    report.add("attack-p99", attacked / calm, "ratio", Bound::AtMost(2.0));
    report.add("attack-p99.in-peace", calm, "ms", Bound::None);
    // Tells a weak attack from a strong node.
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
    let busy = executor::busy(scale.listed);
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
