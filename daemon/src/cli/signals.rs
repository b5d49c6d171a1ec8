//! Signals for commands that must clean up before they end.

use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use nix::sys::signal::{SigSet, Signal, raise};

/// The first Ctrl-C, `SIGTERM` or `SIGHUP`, which is recorded instead of ending the process. A second one ends it at once.
pub(super) struct Interruption(Arc<OnceLock<Signal>>);

impl Interruption {
    /// Call this before starting any thread: only later threads inherit the signal mask.
    pub(super) fn defer() -> io::Result<Self> {
        let ignored = ignored()?;
        let signals: SigSet = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM]
            .into_iter()
            .filter(|signal| !ignored.contains(*signal))
            .collect();
        signals.thread_block()?;
        let first = Arc::new(OnceLock::new());
        let recorded = Arc::clone(&first);
        thread::Builder::new().spawn(move || {
            while let Ok(signal) = signals.wait() {
                if recorded.set(signal).is_err() {
                    die_of(signal);
                }
            }
        })?;
        Ok(Self(first))
    }

    pub(super) fn signal(&self) -> Option<Signal> {
        self.0.get().copied()
    }
}

/// Makes Ctrl-C print a note before it ends the process. As for [`Interruption::defer`], no other thread may be running.
pub(super) fn note_on_interrupt(message: String) {
    let signals = SigSet::from(Signal::SIGINT);
    if !ignored().is_ok_and(|it| !it.contains(Signal::SIGINT)) || signals.thread_block().is_err() {
        return;
    }
    let waiter = thread::Builder::new().spawn(move || {
        if let Ok(signal) = signals.wait() {
            super::output::note(message);
            die_of(signal);
        }
    });
    if waiter.is_err() {
        let _ = signals.thread_unblock();
    }
}

/// Ends this process with a signal, which tells a calling script to stop too.
pub(super) fn die_of(signal: Signal) -> ExitCode {
    let _ = SigSet::from(signal)
        .thread_unblock()
        .and_then(|()| raise(signal));
    // The first process of a container survives that.
    ExitCode::from(128 + signal as u8)
}

/// The signals that the caller ignores, as under `nohup`. Linux still queues them while they are blocked.
pub(super) fn ignored() -> io::Result<SigSet> {
    let status = match std::fs::read_to_string("/proc/self/status") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        status => status?,
    };
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = u128::from_str_radix(mask.unwrap_or("0").trim(), 16).map_err(io::Error::other)?;
    Ok(Signal::iterator()
        .filter(|signal| mask >> (*signal as i32 - 1) & 1 == 1)
        .collect())
}
