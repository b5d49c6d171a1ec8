//! Single-fault drills. Each seed draws the fleet size, the victim, and the start and length of the fault.

use crate::random::Random;
use crate::scenario::Scenario;
use crate::time::Time;

/// The longest transient fault outlasts the failure detector's timeout.
const MAX_FAULT_SECONDS: u64 = 9;

/// The fault to inject.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Drill {
    /// A process is killed and stays down.
    Kill,
    /// A process is suspended and resumed.
    Freeze,
    /// One link stalls, in one direction or both, and recovers.
    Cut,
    /// A process is killed or shut down, and started again.
    Restart,
    /// A process runs, but its fsyncs hang.
    Hang,
    /// A wall clock jumps by an hour or a year, while its process runs or is down.
    Clock,
}

impl Drill {
    pub(super) fn named(name: &str) -> Option<Self> {
        match name {
            "kill" => Some(Self::Kill),
            "freeze" => Some(Self::Freeze),
            "cut" => Some(Self::Cut),
            "hang" => Some(Self::Hang),
            "clock" => Some(Self::Clock),
            "restart" => Some(Self::Restart),
            _ => None,
        }
    }

    /// Makes the scenario a fleet of three or five and appends the fault to its script.
    pub(crate) fn draw(self, earliest: Time, scenario: &mut Scenario, random: &mut Random) {
        let holders = usize::from(scenario.fleet.holders);
        let members = holders.max(if random.below(2) == 0 { 3 } else { 5 });
        scenario.nodes = members;
        scenario.fleet.members = members;
        // The first holder receives forwarded calls and decides conditions, so it is the most frequent victim.
        let victim = if random.below(3) == 0 {
            0
        } else {
            random.index(members)
        };
        let peer = (victim + 1 + random.index(members - 1)) % members;
        let [victim, peer] = [victim, peer].map(|at| {
            if at < holders {
                format!("h{at}")
            } else {
                format!("o{}", at - holders)
            }
        });
        let start = earliest + Time::ms(random.below(1_000));
        let seconds = random.between(1, MAX_FAULT_SECONDS);
        let end = start + Time::ms(seconds * 1_000 - random.below(950));
        let lines = match (self, random.below(3)) {
            (Self::Kill, _) => format!("{start} down {victim}"),
            (Self::Freeze, _) => format!("{start} freeze {victim} {seconds}"),
            (Self::Hang, _) => format!("{start} hang {victim} {seconds}"),
            (Self::Clock, kind) => {
                let jump = random
                    .pick(&[3_600, -3_600, 31_536_000, -31_536_000])
                    .copied()
                    .unwrap_or(0);
                let restart = if kind == 0 {
                    format!("{start} down {victim}\n{end} up {victim}\n")
                } else {
                    String::new()
                };
                format!("{restart}{start} clock {victim} {jump}")
            }
            (Self::Cut, 0) => format!("{start} only {victim} {peer}\n{end} join {victim} {peer}"),
            (Self::Cut, _) => format!("{start} cut {victim} {peer}\n{end} join {victim} {peer}"),
            (Self::Restart, 0) => format!("{start} farewell {victim} {seconds}"),
            (Self::Restart, _) => format!("{start} down {victim}\n{end} up {victim}"),
        };
        scenario.script = format!("{}\n{lines}\n", scenario.script);
    }
}
