//! Keeps a request from acting after its client has moved on.
//!
//! A request can wait in the socket of a frozen member for any time, while its client fails over and writes again. The member
//! cannot tell such a request from a new one, so after a pause it refuses all changes for a moment. A client can also set a bound
//! by the node's time, which covers delays in the network and in proxies.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::internal::PlainAttempt;
use kvdb::DatabaseName;
use parking_lot::Mutex;

use super::credential::unix_ms;
use crate::problem::{Code, Problem};

const TICK: Duration = Duration::from_millis(250);
/// A longer gap between two ticks is a pause. Clients leave a silent server after 1.6 s.
const PAUSE: Duration = Duration::from_millis(1_250);
/// The time that it may take to read the requests that arrived during a pause.
const BACKLOG: Duration = Duration::from_secs(1);

/// The attempts of a request take effect once if they begin within this time.
pub(super) const RETRY_WINDOW: Duration = Duration::from_secs(3_600);

/// Detects the pauses of this process.
pub(super) struct Pauses(Mutex<Observed>);

#[derive(Clone, Copy)]
struct ProcessPause {
    end: Instant,
    length: Duration,
}

struct Observed {
    running: Instant,
    /// The latest pause.
    pause: Option<ProcessPause>,
}

impl Pauses {
    pub(super) fn start() -> Arc<Self> {
        let pauses = Arc::new(Self::since(Instant::now()));
        let weak = Arc::downgrade(&pauses);
        kvdb::task::spawn(async move {
            while weak
                .upgrade()
                .map(|pauses| pauses.latest(Instant::now()))
                .is_some()
            {
                tokio::time::sleep(TICK).await;
            }
        });
        pauses
    }

    fn since(running: Instant) -> Self {
        let pause = None;
        Self(Mutex::new(Observed { running, pause }))
    }

    fn latest(&self, now: Instant) -> Option<ProcessPause> {
        let mut observed = self.0.lock();
        let gap = now.saturating_duration_since(observed.running);
        if gap > PAUSE {
            observed.pause = Some(ProcessPause {
                end: now,
                length: gap,
            });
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
    /// When the client began the call, if an earlier attempt may have been written.
    pub(super) began: Option<Instant>,
    /// What the client says about the attempts of its request ids.
    pub(super) plain: PlainAttempt,
}

impl Window {
    pub(super) fn at(received: Instant) -> Self {
        Self {
            received,
            end: None,
            began: None,
            plain: PlainAttempt::Never,
        }
    }

    /// `pauses` is `None` if a client has no other server to move on to.
    pub(super) fn check(self, pauses: Option<&Pauses>, now: Instant) -> Result<(), Problem> {
        let detail = match pauses.and_then(|it| it.latest(now)) {
            _ if self.end.is_some_and(|end| now >= end) => {
                "the request's time limit (kvdb-not-after-ms) has passed".to_owned()
            }
            Some(ProcessPause { end, length }) if self.received < end + BACKLOG => format!(
                "this node was paused for {length:.1?}, so the request's client may have moved on; send the request again"
            ),
            _ => return Ok(()),
        };
        Err(Problem::new(Code::NotReady, detail))
    }
}

/// When a standalone node dropped each name, in Unix milliseconds, as long as a retry may need it. A fleet's registry has its own.
pub(super) struct Drops {
    path: PathBuf,
    times: Mutex<BTreeMap<String, u64>>,
}

impl Drops {
    pub(super) fn load(home: &Path) -> Self {
        let path = home.join("drops");
        let stored = std::fs::read(&path).ok();
        let times = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let times = Mutex::new(times.unwrap_or_default());
        Self { path, times }
    }

    /// A full disk must not prevent the drop, so the record may last only until the next restart.
    pub(super) async fn record(&self, name: &DatabaseName) {
        let json = {
            let mut times = self.times.lock();
            times.retain(|_, at| age(*at) < RETRY_WINDOW);
            times.insert(name.to_string(), unix_ms());
            serde_json::to_vec(&*times).unwrap_or_default()
        };
        let path = self.path.clone();
        if let Ok(Err(error)) = kvdb::task::spawn_blocking(move || std::fs::write(path, json)).await
        {
            tracing::warn!(%name, %error, "cannot record the drop; after a restart, a late retry may reach a new database of this name");
        }
    }

    pub(super) fn any_since(&self, name: &DatabaseName, began: Instant) -> bool {
        let at = self.times.lock().get(name.as_str()).copied();
        at.is_some_and(|at| at <= unix_ms() && age(at) < began.elapsed())
    }
}

fn age(at: u64) -> Duration {
    Duration::from_millis(unix_ms().saturating_sub(at))
}

/// The refusal of a retry that would take effect in a second generation.
pub(super) fn dropped(name: &DatabaseName) -> Problem {
    let detail = format!(
        "database {name} does not exist, or was dropped after the first attempt of this request"
    );
    Problem::new(Code::DatabaseNotFound, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_stops_the_requests_in_progress_and_those_that_may_have_waited() {
        let start = Instant::now();
        let pauses = Pauses::since(start);
        let at = |ms| start + Duration::from_millis(ms);
        let may_act = |received, now| {
            Window::at(at(received))
                .check(Some(&pauses), at(now))
                .is_ok()
        };
        assert!(may_act(0, 1_000) && may_act(0, 2_000));
        assert!(!may_act(5_000, 5_000) && !may_act(5_900, 5_900));
        assert!(may_act(6_000, 6_000));
        assert!(!may_act(0, 7_000));
    }
}
