//! Draws the faults of a seed, and injects them.
//!
//! Each fault has its own times and nodes, so that removing one leaves the others as they are. Faults of one series never overlap.

use std::fmt;

use super::Cluster;
use super::history::{names, seconds};
use super::traps::{Armed, Cut, Trap, Traps};
use crate::observe::{End, NodeId};
use crate::random::Random;
use crate::time::Time;

/// A class of random faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The network splits in two, in both directions or in one.
    Partition,
    /// A process is killed, at any time or between a commit and its response; or one or all machines lose power.
    Crash,
    /// A process stops, while its clocks run on.
    Pause,
    /// A wall clock steps forwards or backwards by up to an hour, and later steps back.
    Clock,
    /// A fault aims at a call. A write that can time out loses its request or response, also when it is retried, or its node is cut
    /// off as it begins. A watch misses changes, and is reset. A node pauses between two calls until its lease has expired.
    Call,
}

impl Fault {
    pub(super) const ALL: [Self; 5] = [
        Self::Partition,
        Self::Crash,
        Self::Pause,
        Self::Clock,
        Self::Call,
    ];
}

/// Faults that follow each other.
struct Series {
    class: Fault,
    /// The mean time between two faults.
    gap: Time,
    /// The mean time that one lasts, or that a trap is armed.
    lasts: Time,
    trap: Option<fn(&mut Random) -> Trap>,
}

const SERIES: [Series; 8] = [
    Series::timed(Fault::Partition, 3, 5),
    Series::timed(Fault::Crash, 6, 2),
    Series::timed(Fault::Pause, 15, 4),
    Series::timed(Fault::Clock, 12, 6),
    Series::traps(Trap::loss, 2, 3),
    Series::traps(Trap::cut, 15, 6),
    Series::traps(Trap::pause, 6, 8),
    Series::traps(Trap::lag, 1, 3),
];

impl Series {
    const fn timed(class: Fault, gap: u64, lasts: u64) -> Self {
        Self {
            class,
            gap: Time::secs(gap),
            lasts: Time::secs(lasts),
            trap: None,
        }
    }

    const fn traps(draw: fn(&mut Random) -> Trap, gap: u64, armed: u64) -> Self {
        Self {
            trap: Some(draw),
            ..Self::timed(Fault::Call, gap, armed)
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Partition,
    OneWay,
    Crash(End),
    CrashAtCommit,
    Pause,
    ClockStep(i64),
    Trap(Trap),
}

/// One planned fault. Its time counts from the start of the test.
#[derive(Debug, Clone)]
pub(super) struct Strike {
    at: Time,
    lasts: Time,
    kind: Kind,
    nodes: Vec<NodeId>,
}

impl fmt::Display for Strike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = seconds(self.at);
        let nodes = names(&self.nodes);
        write!(f, "{at:>8}  {nodes:<9} ")?;
        match self.kind {
            Kind::Partition => write!(f, "cut off from the others"),
            Kind::OneWay => write!(f, "unable to send to the others"),
            Kind::Crash(End::Power) => write!(f, "without power"),
            Kind::Crash(_) => write!(f, "killed, and down"),
            Kind::CrashAtCommit => write!(f, "killed at the next commit, and down at most"),
            Kind::Pause => write!(f, "paused"),
            Kind::ClockStep(ms) => write!(f, "with a clock that is off by {ms:+} ms"),
            Kind::Trap(trap) => return trap.fmt(f),
        }?;
        write!(f, " for {} s", seconds(self.lasts))
    }
}

/// The faults of a seed by time. All have ended after `window`.
pub(super) fn draw(seed: u64, nodes: usize, classes: &[Fault], window: Time) -> Vec<Strike> {
    let mut streams = Random::new(!seed);
    let mut strikes = Vec::new();
    for Series {
        class,
        gap,
        lasts,
        trap,
    } in SERIES
    {
        let random = &mut streams.split();
        if !classes.contains(&class) || (class == Fault::Partition && nodes < 2) {
            continue;
        }
        // Some begin with the test, which may be short.
        let mut at = Time(random.exponential(gap.0)).since(Time(gap.0 / 2));
        while at < window {
            let lasts = Time(1 + random.exponential(lasts.0)).min(window.since(at));
            let (kind, nodes) = match trap {
                Some(draw) => (Kind::Trap(draw(random)), Vec::new()),
                None => draw_kind(class, nodes, random),
            };
            strikes.push(Strike {
                at,
                lasts,
                kind,
                nodes,
            });
            at = at + lasts + Time(1 + random.exponential(gap.0));
        }
    }
    strikes.sort_by_key(|it| it.at);
    strikes
}

fn draw_kind(class: Fault, nodes: usize, random: &mut Random) -> (Kind, Vec<NodeId>) {
    let one = vec![random.index(nodes)];
    let variant = random.below(8);
    match class {
        Fault::Partition => {
            let side = random.between(1, (1 << nodes) - 2);
            let side = (0..nodes).filter(|id| side >> id & 1 == 1).collect();
            match variant {
                0 => (Kind::OneWay, side),
                _ => (Kind::Partition, side),
            }
        }
        Fault::Crash => match variant {
            0 => (Kind::Crash(End::Power), (0..nodes).collect()),
            1 | 2 => (Kind::Crash(End::Power), one),
            3 | 4 => (Kind::Crash(End::Process), one),
            _ => (Kind::CrashAtCommit, one),
        },
        Fault::Pause | Fault::Call => (Kind::Pause, one),
        Fault::Clock => {
            let ms = i64::try_from(random.between(1, 3_600_000 >> (2 * variant))).unwrap_or(0);
            let sign = if random.below(2) == 0 { 1 } else { -1 };
            (Kind::ClockStep(sign * ms), one)
        }
    }
}

/// The traps among the faults of a test that begins at `start`.
pub(super) fn arm(strikes: &[Strike], start: Time, window: Time) -> Traps {
    let armed = strikes.iter().enumerate().filter_map(|(number, strike)| {
        let Kind::Trap(trap) = strike.kind else {
            return None;
        };
        let during = start + strike.at..start + strike.at + strike.lasts;
        Some(Armed {
            number,
            during,
            trap,
        })
    });
    Traps::new(armed.collect(), start + window)
}

/// Injects the partition that a write has triggered.
pub(super) fn cut_off(cluster: &Cluster, id: NodeId, cut: Cut) {
    let strike = Strike {
        at: cut.delay,
        lasts: cut.lasts,
        kind: Kind::Partition,
        nodes: vec![id],
    };
    let target = cluster.clone();
    cluster.0.executor.spawn(async move {
        inject(&target, &[strike]).await;
        Ok(())
    });
}

/// Begins and ends each fault on time, until the cluster settles.
pub(super) async fn inject(cluster: &Cluster, strikes: &[Strike]) {
    let executor = &cluster.0.executor;
    let start = cluster.0.executor.now();
    let edges = strikes
        .iter()
        .filter(|strike| !matches!(strike.kind, Kind::Trap(_)))
        .flat_map(|strike| {
            [
                (strike.at, true, strike),
                (strike.at + strike.lasts, false, strike),
            ]
        });
    let mut edges: Vec<_> = edges.collect();
    edges.sort_by_key(|(at, ..)| *at);
    for (at, begins, strike) in edges {
        executor.sleep_until(start + at).await;
        if executor.world(|it| it.healed) {
            return;
        }
        strike.apply(cluster, begins);
    }
}

impl Strike {
    fn apply(&self, cluster: &Cluster, begins: bool) {
        let executor = &cluster.0.executor;
        if let Kind::Partition | Kind::OneWay = self.kind {
            let others = (0..cluster.size()).filter(|id| !self.nodes.contains(id));
            let is_mutual = matches!(self.kind, Kind::Partition);
            return cluster.set_links(&self.nodes, &others.collect::<Vec<_>>(), is_mutual, begins);
        }
        for &id in &self.nodes {
            match (self.kind, begins) {
                (Kind::Crash(how), true) => executor.world(|it| it.end_process(id, how)),
                (Kind::Crash(_) | Kind::CrashAtCommit, _) => executor.world(|world| {
                    if let Some(node) = world.nodes.get_mut(id) {
                        node.end_after_turn = begins.then_some(End::Process);
                    }
                    if !begins {
                        world.boot(id);
                    }
                }),
                (Kind::Pause, true) => cluster.pause(id, self.lasts.duration()),
                (Kind::ClockStep(ms), _) => cluster.step_clock(id, if begins { ms } else { -ms }),
                _ => {}
            }
        }
    }
}
