//! Lower bounds on the time that has passed, for an edge replica whose own time may be wrong.
//!
//! **The rule.** Only time measured by the boot clock counts. The replica's time can also jump: by an estimate of the downtime after a
//! reboot, and when it learns the fleet's time. No jump makes a value older.

use crdt::{Stamp, WallTime};

/// The latest jumps of a node's time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Jumps {
    /// The node's time just after its last jump to a trusted time.
    pub learnt: WallTime,
    /// The downtime estimates of the reboots since then. If there are any, the time is not trusted.
    pub guesses: Option<Guesses>,
}

/// Estimates of how long a machine was switched off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Guesses {
    /// The node's time just after the last estimate was added.
    pub resumed: WallTime,
    /// The sum of the estimates, in milliseconds.
    pub total_ms: u64,
}

impl Jumps {
    pub(super) fn learnt(learnt: WallTime) -> Self {
        let guesses = None;
        Self { learnt, guesses }
    }

    pub(super) fn with_guess(self, saved: WallTime, resumed: WallTime) -> Self {
        let earlier = self.guesses.map_or(0, |it| it.total_ms);
        let total_ms = earlier.saturating_add(resumed.0.saturating_sub(saved.0));
        let guesses = Some(Guesses { resumed, total_ms });
        Self { guesses, ..self }
    }
}

/// A node's time, with the jumps that have led to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Elapsed {
    pub(super) time: WallTime,
    pub(super) jumps: Jumps,
}

impl Elapsed {
    /// A time that has never jumped.
    pub fn until(time: WallTime) -> Self {
        let jumps = Jumps::default();
        Self { time, jumps }
    }

    /// Goes back to an earlier reading of the node's time.
    #[must_use]
    pub fn at_most(self, time: WallTime) -> Self {
        let time = self.time.min(time);
        Self { time, ..self }
    }

    /// A lower bound on the fleet's time: the node's time without the estimated downtime.
    pub(crate) fn reached(&self) -> WallTime {
        let guessed = self.jumps.guesses.map_or(0, |it| it.total_ms);
        WallTime(self.time.0.saturating_sub(guessed))
    }

    /// A lower bound on the milliseconds since the node issued this stamp.
    pub(crate) fn ms_since(&self, stamp: Stamp) -> u64 {
        let span = |from: WallTime, to: WallTime| to.0.saturating_sub(from.0.max(stamp.unix_ms()));
        let guesses = self.jumps.guesses;
        let in_this_boot = guesses.map_or(0, |it| span(it.resumed, self.time));
        in_this_boot.max(span(self.jumps.learnt, self.reached()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::internal::{Anchor, NodeTime, Reading, Terms};
    use super::*;

    const HOUR: u64 = 3_600_000;
    const YEAR: u64 = 365 * 24 * HOUR;

    #[derive(Debug, Clone, Copy)]
    enum Event {
        Run,
        Restart,
        Connect,
        /// A pause that the boot clock misses.
        Pause,
        /// After eight hours, the system clock has advanced by this much.
        Reboot(u64),
    }

    #[derive(Clone)]
    struct Device {
        real: u64,
        clocks: Reading,
        time: NodeTime,
        saved: Anchor,
        /// The stamp and the real time of a put after each event.
        puts: Vec<(Stamp, u64)>,
    }

    impl Device {
        fn new() -> Self {
            let system = WallTime(50 * YEAR);
            let mut time = NodeTime::default();
            let clocks = Reading { system, boot_us: 0 };
            time.set(Some(system), Terms::default(), clocks);
            Self {
                real: system.0,
                clocks,
                time,
                saved: time.to_save(clocks).unwrap(),
                puts: Vec::new(),
            }
        }

        fn advance(&mut self, real: u64, system: u64, boot: u64) {
            self.real += real;
            self.clocks.system.0 += system;
            self.clocks.boot_us += boot * 1_000;
        }

        fn after(mut self, event: Event) -> Self {
            match event {
                Event::Run => self.advance(HOUR, HOUR, HOUR),
                Event::Pause => self.advance(HOUR, HOUR, 0),
                Event::Restart => {
                    self.time = NodeTime::resume(self.saved, true, false, self.clocks);
                }
                Event::Connect => {
                    let time = Some(WallTime(self.real));
                    self.time.set(time, Terms::default(), self.clocks);
                }
                Event::Reboot(system) => {
                    self.clocks.boot_us = 0;
                    self.advance(8 * HOUR, system, 20_000);
                    self.time = NodeTime::resume(self.saved, false, false, self.clocks);
                }
            }
            self.saved = self.time.to_save(self.clocks).unwrap_or(self.saved);
            let stamp = Stamp(self.time.now(self.clocks).0 << 16);
            self.puts.push((stamp, self.real));
            self
        }

        fn elapsed(&self) -> Elapsed {
            self.time.elapsed(self.clocks).unwrap()
        }

        fn explore(&self, past: &[Event]) {
            assert!(self.elapsed().reached().0 <= self.real, "{past:?}");
            for (stamp, real) in &self.puts {
                assert!(
                    self.elapsed().ms_since(*stamp) <= self.real - real,
                    "{past:?}"
                );
            }
            let others = [Event::Run, Event::Restart, Event::Connect, Event::Pause];
            let events = others
                .into_iter()
                .chain([0, 8 * HOUR, YEAR].map(Event::Reboot));
            for event in events.filter(|_| past.len() < 6) {
                self.clone()
                    .after(event)
                    .explore(&[past, &[event]].concat());
            }
        }
    }

    #[test]
    fn no_sequence_of_six_events_makes_a_value_older_than_it_is() {
        Device::new().explore(&[]);
    }

    #[test]
    fn value_ages_while_the_machine_runs() {
        use Event::{Reboot, Restart, Run};
        for events in [
            [Reboot(YEAR), Run, Restart, Run],
            [Reboot(0), Run, Reboot(0), Run],
        ] {
            let device = events.into_iter().fold(Device::new(), Device::after);
            let age = device.elapsed().ms_since(device.puts[0].0);
            assert!(age > 2 * HOUR - 10_000, "{events:?}: {age}");
            assert_eq!(device.time.trusted(device.clocks), None);
        }
    }
}
