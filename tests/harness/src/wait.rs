//! Polling with a timeout.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::http::Response;

/// Limits every wait. It is generous because test machines are often overloaded, and measures nothing.
pub const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of one poll. `true`, `Some` and `Ok` end the wait.
pub trait Attempt {
    type Value;

    /// # Errors
    /// With the text to show if this attempt was the last.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Attempt for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Attempt for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Debug> Attempt for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("; last result: {error:?}"))
    }
}

/// Repeats an attempt until it succeeds. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_for<A: Attempt>(goal: &str, mut attempt: impl FnMut() -> A) -> A::Value {
    let end = Instant::now() + TIMEOUT;
    loop {
        match attempt().into_result() {
            Ok(value) => return value,
            Err(last) => assert!(Instant::now() < end, "timed out waiting for {goal}{last}"),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Repeats a request until it gets a 2xx response.
#[track_caller]
pub fn wait_ok(goal: &str, mut request: impl FnMut() -> Option<Response>) -> Response {
    wait_for(goal, || match request() {
        Some(response) if (200..300).contains(&response.status) => Ok(response),
        other => Err(other),
    })
}

/// Sets a flag when dropped. Without it, a scope whose threads poll that flag would never end after a panic.
#[derive(Debug)]
pub struct StopAtEnd<'a>(pub &'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
