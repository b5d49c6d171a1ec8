//! Rate-limits logins at an HTTP proxy. Directory services lock an account after a few wrong passwords, and several devices may share the
//! account.
//!
//! When several logins are due together, the first gets a head start, so that a wrong password is usually tried only once. After a
//! rejection, no login is sent for minutes.

use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use crdt::Backoff;
use parking_lot::Mutex;

/// The pause after a rejection. It allows four failures before the gap exceeds half an hour, after which directory services commonly reset
/// their failure count.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(300), Duration::from_secs(3_600));
/// How long other logins wait for the first. The wait is bounded, because the proxy responds to a valid login only after it has reached the
/// target.
const HEAD_START: Duration = Duration::from_secs(3);
/// For this long after the first login of a burst, further logins need no head start of their own.
const BURST: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Logins {
    /// When the latest burst began. Locked during the head start.
    burst: tokio::sync::Mutex<Option<Instant>>,
    pause: Mutex<Pause>,
}

impl Logins {
    /// Runs `login`, which must report a rejection as [`io::ErrorKind::PermissionDenied`]. During a pause, returns the last rejection
    /// without running it.
    pub(super) async fn run<T>(&self, login: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut login = pin!(async {
            let outcome = login.await;
            self.pause.lock().record(&outcome, Instant::now());
            outcome
        });
        let mut burst = self.burst.lock().await;
        self.pause.lock().check(Instant::now())?;
        if burst.is_none_or(|began| began.elapsed() > BURST) {
            *burst = Some(Instant::now());
            if let Ok(outcome) = tokio::time::timeout(HEAD_START, &mut login).await {
                return outcome;
            }
        }
        drop(burst);
        login.await
    }
}

#[derive(Default)]
struct Pause {
    rejections: u32,
    latest: Option<RejectedLogin>,
}

/// A rejection that began a pause.
struct RejectedLogin {
    paused_until: Instant,
    cause: String,
}

impl Pause {
    fn check(&self, now: Instant) -> io::Result<()> {
        match &self.latest {
            Some(it) if now < it.paused_until => Err(io::Error::other(it.cause.clone())),
            _ => Ok(()),
        }
    }

    fn record<T>(&mut self, outcome: &io::Result<T>, now: Instant) {
        match outcome {
            Ok(_) => *self = Self::default(),
            Err(error) if is_rejection(error) && self.check(now).is_ok() => {
                self.latest = Some(RejectedLogin {
                    paused_until: now + PAUSE.after(self.rejections),
                    cause: error.to_string(),
                });
                self.rejections = self.rejections.saturating_add(1);
            }
            Err(_) => {}
        }
    }
}

/// Whether the proxy rejected the login. A local firewall also causes `PermissionDenied`, but with an OS error code.
fn is_rejection(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected() -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    #[test]
    fn pause_doubles_until_a_login_succeeds() {
        let mut pause = Pause::default();
        let start = Instant::now();
        let mut sent = Vec::new();
        for minute in 0..210 {
            let now = start + Duration::from_secs(60 * minute);
            if pause.check(now).is_ok() {
                sent.push(minute);
                let outcome = match minute {
                    195 => Err(io::ErrorKind::TimedOut.into()),
                    196 => Ok(()),
                    _ => rejected(),
                };
                // Two logins were on their way.
                pause.record(&outcome, now);
                pause.record(&outcome, now);
            }
        }
        assert_eq!(sent, [0, 5, 15, 35, 75, 135, 195, 196, 197, 202]);
    }

    #[tokio::test]
    async fn login_without_a_response_does_not_block_the_next() {
        let logins = Logins::default();
        let silent = || logins.run(std::future::pending::<io::Result<()>>());
        tokio::select! {
            biased;
            _ = silent() => panic!("no response was sent"),
            outcome = logins.run(async { Ok(()) }) => outcome.unwrap(),
        }
    }
}
