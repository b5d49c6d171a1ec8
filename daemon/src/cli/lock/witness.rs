//! Detects a stop signal that was sent to every process, as by systemd. The job then has it already, and many servers abort their
//! shutdown on a second one.
//!
//! The witness is an idle shell that only such a signal reaches. The supervisor cannot take that role, because a signal by program
//! or arguments, as from `kill $(pidof kvdb)`, reaches it but not the job.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;

/// The longest time between the signals of one broadcast. systemd begins with the main process.
const SPREAD: Duration = Duration::from_millis(500);

/// Ends with this process at the latest.
pub(super) struct Witness(Child);

impl Witness {
    /// Call this before blocking signals. Without a shell, there is no witness, and every signal is forwarded.
    pub(super) fn start() -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", "trap '' HUP QUIT USR1 USR2 ALRM; read -r _"])
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0);
        shell.spawn().ok().map(Self)
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_raw(self.0.id().cast_signed())
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        // This closes its input, and fails if it was reaped before.
        drop(self.0.wait());
    }
}

struct TimedSignal {
    signal: Signal,
    at: Instant,
}

/// Holds each stop signal for [`SPREAD`], and drops it if the witness dies of the same signal that soon before or after.
#[derive(Default)]
pub(super) struct StopSignals {
    held: Option<TimedSignal>,
    witnessed: Option<TimedSignal>,
}

impl StopSignals {
    /// Returns an earlier signal that must now be forwarded.
    pub(super) fn received(&mut self, signal: Signal, now: Instant) -> Option<Signal> {
        let is_same =
            |earlier: &mut TimedSignal| earlier.signal == signal && now < earlier.at + SPREAD;
        if self.witnessed.take_if(is_same).is_some() {
            return None;
        }
        self.held
            .replace(TimedSignal { signal, at: now })
            .map(|it| it.signal)
    }

    pub(super) fn witnessed(&mut self, signal: Signal, now: Instant) {
        if self.held.take_if(|it| it.signal == signal).is_none() {
            self.witnessed = Some(TimedSignal { signal, at: now });
        }
    }

    pub(super) fn due(&mut self, now: Instant) -> Option<Signal> {
        self.held
            .take_if(|it| now >= it.at + SPREAD)
            .map(|it| it.signal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_signal_that_the_witness_shares_is_dropped() {
        // `t` and `i` are signals for kvdb, `w` is the witness's SIGTERM, and `-` is a pause.
        for (events, expected) in [
            ("t-", 1),
            ("tw-", 0),
            ("wt-", 0),
            ("w-t-", 1),
            ("iw-", 1),
            ("wi-", 1),
            ("twt-", 1),
            ("wtt-", 1),
            ("tt-", 2),
        ] {
            let mut stops = StopSignals::default();
            let mut now = Instant::now();
            let mut sent = vec![];
            for event in events.chars() {
                match event {
                    't' => sent.extend(stops.received(Signal::SIGTERM, now)),
                    'i' => sent.extend(stops.received(Signal::SIGINT, now)),
                    'w' => stops.witnessed(Signal::SIGTERM, now),
                    _ => now += SPREAD,
                }
                sent.extend(stops.due(now));
            }
            assert_eq!(sent.len(), expected, "{events}");
        }
    }
}
