//! The requests to stop a node: signals, or the input from the program that holds the other end of its standard input.
//!
//! The pipe closes however that program ends. Linux's parent-death signal would instead fire when the starting thread ends. The pipe
//! also works after the program has changed its user, and so may no longer send signals.

use std::io::{self, Read as _};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::sync::mpsc;

/// The first request stops a node, and the second aborts that.
const MAX_REQUESTS: usize = 2;

pub(super) enum StopRequests {
    Signals([unix::Signal; 2]),
    /// systemd signals all processes of a service, and the owner still needs its node while it shuts down.
    Owner(mpsc::Receiver<()>),
}

impl StopRequests {
    pub(super) fn listen(is_owned: bool) -> io::Result<Self> {
        // The handlers stay installed when these are dropped.
        let signals = [
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
        ];
        Ok(if is_owned {
            Self::Owner(follow()?)
        } else {
            Self::Signals(signals)
        })
    }

    pub(super) async fn next(&mut self) {
        match self {
            Self::Signals([terminate, interrupt]) => tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            },
            Self::Owner(requests) => {
                requests.recv().await;
            }
        }
    }
}

/// Turns each byte of input into a request, and its end into SIGKILL, so that a restarted program finds the directory free.
fn follow() -> io::Result<mpsc::Receiver<()>> {
    let (sender, requests) = mpsc::channel(MAX_REQUESTS);
    let follow = move || {
        for _ in io::stdin().lock().bytes().map_while(Result::ok) {
            let _ = sender.try_send(());
        }
        let _ = kill(Pid::this(), Signal::SIGKILL);
    };
    let thread = std::thread::Builder::new().name("kvdb-owner".to_owned());
    thread.spawn(follow).map(|_| requests)
}
