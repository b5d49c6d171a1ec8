//! The time limit of a call, across its attempts.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use crate::ClientError;
use crate::url::{parameter, route};

/// A server accepts no shorter deadline.
pub(crate) const MIN_DEADLINE: Duration = Duration::from_millis(100);
/// A server responds at the deadline, and only that response says whether the write exists.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// Runs from its creation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    limit: Duration,
    /// The time that a read may also wait for a write.
    wait: Duration,
    started: Instant,
}

impl Deadline {
    pub(crate) fn after(limit: Duration) -> Self {
        Self {
            limit,
            wait: Duration::ZERO,
            started: Instant::now(),
        }
    }

    /// The deadline in a URL. That of a prefix deletion limits only the confirmation, so it is left to the server.
    pub(crate) fn of(url: &str) -> Option<Self> {
        let time = |name| {
            parameter(url, name)?
                .parse()
                .ok()
                .map(Duration::from_millis)
        };
        let limit = time("deadline_ms").filter(|_| route(url) != Some("delete-prefix"))?;
        Some(Self {
            wait: time("wait").unwrap_or_default(),
            ..Self::after(limit)
        })
    }

    pub(crate) fn left(self) -> Duration {
        self.limit
            .saturating_add(self.wait)
            .saturating_sub(self.started.elapsed())
    }

    /// How much longer the client waits for a response.
    pub(crate) fn timeout(self) -> Duration {
        let wait = self.wait.saturating_add(RESPONSE_GRACE);
        Self { wait, ..self }.left()
    }

    /// The deadline to give a server now.
    pub(crate) fn for_server(self) -> Duration {
        // Rounds up to whole milliseconds.
        let left = self.left().saturating_add(Duration::from_nanos(999_999));
        left.max(MIN_DEADLINE).min(self.limit)
    }

    /// As [`Self::for_server`], for a further request of the call, unless the time is up.
    pub(crate) fn for_next_request(self) -> Result<Duration, ClientError> {
        if self.left().is_zero() {
            return Err(self.unsent());
        }
        Ok(self.for_server())
    }

    /// The URL of an attempt, with the time that is left.
    pub(crate) fn apply(deadline: Option<Self>, url: &str) -> Cow<'_, str> {
        let text = |time: Duration| format!("deadline_ms={}", time.as_millis());
        deadline.map_or(url.into(), |deadline| {
            url.replacen(&text(deadline.limit), &text(deadline.for_server()), 1)
                .into()
        })
    }

    pub(crate) fn passed(self) -> String {
        format!("the deadline of {} ms passed", self.limit.as_millis())
    }

    pub(crate) fn unsent(self) -> ClientError {
        ClientError::retry(format!("{} before the request was sent", self.passed()))
    }
}
