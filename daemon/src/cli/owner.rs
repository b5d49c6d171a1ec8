//! Ties a node to the program that holds the other end of its standard input.
//!
//! The pipe closes however that program ends. Linux's parent-death signal would instead fire when the starting thread ends. The pipe
//! also works after the program has changed its user, and so may no longer send signals.

use std::io::{self, Read as _};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

/// Turns each byte of input into SIGTERM, and its end into SIGKILL, so that a restarted program finds the directory free.
pub(super) fn follow() -> io::Result<()> {
    let follow = || {
        // The other threads may have inherited a blocked SIGTERM. None of these calls can fail for this process.
        let _ = SigSet::from(Signal::SIGTERM).thread_unblock();
        for _ in io::stdin().lock().bytes().map_while(Result::ok) {
            let _ = kill(Pid::this(), Signal::SIGTERM);
        }
        let _ = kill(Pid::this(), Signal::SIGKILL);
    };
    let thread = std::thread::Builder::new().name("kvdb-owner".to_owned());
    thread.spawn(follow).map(drop)
}
