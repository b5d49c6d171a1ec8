//! Keeps a request from acting after its client has moved on.
//!
//! A request can wait in the socket of a frozen member for any time, while its client fails over and writes again. The member
//! cannot tell such a request from a new one, so after a pause it refuses all changes for a moment. A client can also set a bound
//! by the node's time, which covers delays in the network and in proxies.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::problem::{Code, Problem};

const TICK: Duration = Duration::from_millis(250);
/// A longer gap between two ticks is a pause. Clients leave a silent server after 1.6 s.
const PAUSE: Duration = Duration::from_millis(1_250);
/// The time that it may take to read the requests that arrived during a pause.
const BACKLOG: Duration = Duration::from_secs(1);

/// Detects the pauses of this process.
pub(super) struct Pauses(Mutex<Observed>);

struct Observed {
    running: Instant,
    /// The end and the length of the latest pause.
    pause: Option<(Instant, Duration)>,
}

impl Pauses {
    pub(super) fn start() -> Arc<Self> {
        let pauses = Arc::new(Self::since(Instant::now()));
        let weak = Arc::downgrade(&pauses);
        kvdb::task::spawn(async move {
            while weak.upgrade().map(|it| it.latest(Instant::now())).is_some() {
                tokio::time::sleep(TICK).await;
            }
        });
        pauses
    }

    fn since(running: Instant) -> Self {
        let pause = None;
        Self(Mutex::new(Observed { running, pause }))
    }

    fn latest(&self, now: Instant) -> Option<(Instant, Duration)> {
        let mut observed = self.0.lock();
        let gap = now.saturating_duration_since(observed.running);
        if gap > PAUSE {
            observed.pause = Some((now, gap));
        }
        observed.running += gap;
        observed.pause
    }
}

/// When a request may change something.
#[derive(Clone, Copy)]
pub(super) struct Window {
    pub(super) received: Instant,
    /// The client's bound.
    pub(super) end: Option<Instant>,
}

impl Window {
    /// `pauses` is `None` outside a fleet, where a client has no other server to move on to.
    pub(super) fn check(self, pauses: Option<&Pauses>, now: Instant) -> Result<(), Problem> {
        let detail = match pauses.and_then(|it| it.latest(now)) {
            _ if self.end.is_some_and(|end| now >= end) => {
                "the request's time limit (kvdb-not-after-ms) has passed".to_owned()
            }
            Some((end, length)) if self.received < end + BACKLOG => format!(
                "this node was paused for {length:.1?}, so the request's client may have moved on; send the request again"
            ),
            _ => return Ok(()),
        };
        Err(Problem::new(Code::NotReady, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_stops_the_requests_in_progress_and_those_that_may_have_waited() {
        let start = Instant::now();
        let (pauses, at) = (Pauses::since(start), |ms| start + Duration::from_millis(ms));
        let may_act = |received, now| {
            let (received, end) = (at(received), None);
            Window { received, end }
                .check(Some(&pauses), at(now))
                .is_ok()
        };
        assert!(may_act(0, 1_000) && may_act(0, 2_000));
        assert!(!may_act(5_000, 5_000) && !may_act(5_900, 5_900));
        assert!(may_act(6_000, 6_000));
        assert!(!may_act(0, 7_000));
    }
}
