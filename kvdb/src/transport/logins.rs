//! Limits the logins at a proxy, because directories lock an account after a few wrong passwords, and devices may share one.
//!
//! Of the logins that are due together, the first has a head start. After a rejection, none is sent for minutes.

use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use crdt::Backoff;
use parking_lot::Mutex;

/// Allows four failures before the gap exceeds half an hour, after which directories commonly reset their count.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(300), Duration::from_secs(3_600));
/// Limited, because the proxy responds to a good login only when it has reached the target.
const HEAD_START: Duration = Duration::from_secs(3);
/// How long the logins after a first one need no head start of their own.
const BURST: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Logins {
    /// When the latest burst began. Locked during the head start.
    burst: tokio::sync::Mutex<Option<Instant>>,
    pause: Mutex<Pause>,
}

impl Logins {
    /// Runs a login that reports a rejection as [`io::ErrorKind::PermissionDenied`], or repeats the last rejection.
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
    /// The end of the latest pause, and its cause.
    latest: Option<(Instant, String)>,
}

impl Pause {
    fn check(&self, now: Instant) -> io::Result<()> {
        match &self.latest {
            Some((end, cause)) if now < *end => Err(io::Error::other(cause.clone())),
            _ => Ok(()),
        }
    }

    fn record<T>(&mut self, outcome: &io::Result<T>, now: Instant) {
        match outcome {
            Ok(_) => *self = Self::default(),
            Err(error) if is_rejection(error) && self.check(now).is_ok() => {
                self.latest = Some((now + PAUSE.after(self.rejections), error.to_string()));
                self.rejections = self.rejections.saturating_add(1);
            }
            Err(_) => {}
        }
    }
}

/// A local firewall causes the same kind of error.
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
        let (mut pause, start, mut sent) = (Pause::default(), Instant::now(), Vec::new());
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
