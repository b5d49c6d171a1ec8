//! Fair queueing for slow jobs, which exceed the [allowance](super::meter::Allowance) of a shared round.
//!
//! Slow jobs run on a few threads of their own, in which tokens take turns, and so do the scripts of each token.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use kvdb::DatabaseName;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::command::Command;
use super::job::Job;
use super::limits::MAX_WAIT_BEHIND_STOPPED;
use super::meter::stopped;
use crate::limits::MAX_COMPUTE_JOBS;
use crate::problem::{Code, Problem};
use crate::service::blocking;

type Token = Option<String>;
/// The sources of a job's scripts.
type Scripts = BTreeSet<Bytes>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    /// One at a time until its commit, because calls of one script tend to conflict.
    Writes(DatabaseName, Token, Scripts),
    Script(Token, Scripts),
    Token(Token),
    Node,
}

struct Queue {
    places: Arc<Semaphore>,
    /// The last job that ran from this queue was aborted.
    is_stopped: AtomicBool,
}

/// A job's place at the head of a queue.
pub(super) struct Place {
    queue: Arc<Queue>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// The right to evaluate one job.
pub(super) struct Turn {
    script: Place,
    _token: Place,
    _node: Place,
}

pub(super) struct SlowLane {
    threads: usize,
    queues: Mutex<BTreeMap<Level, Weak<Queue>>>,
}

fn scripts(job: &Job) -> Scripts {
    job.commands()
        .filter_map(Command::source)
        .cloned()
        .collect()
}

/// The error of a job that has not left the lane by its deadline.
pub(super) fn timed_out() -> Problem {
    let detail = "the script or transaction wrote nothing: it waited until its deadline for its token's share of CPU time, behind \
                  other slow or endless ones; look for `stopped a Redis script` in the log";
    Problem::new(Code::NotReady, detail)
}

impl SlowLane {
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            threads: (cores / 2).clamp(1, MAX_COMPUTE_JOBS),
            queues: Mutex::default(),
        }
    }

    fn queue(&self, level: Level, places: usize) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&level).and_then(Weak::upgrade) {
            return queue;
        }
        let queue = Arc::new(Queue {
            places: Semaphore::new(places).into(),
            is_stopped: AtomicBool::new(false),
        });
        queues.retain(|_, it| it.strong_count() > 0);
        queues.insert(level, Arc::downgrade(&queue));
        queue
    }

    /// A job that writes also gets a place, which it must keep until it has committed.
    pub(super) async fn turn(
        &self,
        job: &Job,
        writes_to: Option<&DatabaseName>,
    ) -> Result<(Turn, Option<Place>), Problem> {
        let began = Instant::now();
        let token = || job.token.clone();
        // Keeps the queue, and with it the last outcome, while this job waits elsewhere.
        let script = self.queue(Level::Script(token(), scripts(job)), self.threads);
        let writes = match writes_to {
            Some(name) => Some(
                self.queue(Level::Writes(name.clone(), token(), scripts(job)), 1)
                    .enter()
                    .await,
            ),
            None => None,
        };
        let script = script.enter().await;
        // Otherwise the calls of an endless script would queue until their deadline, whose error hides the cause.
        if script.queue.is_stopped.load(Relaxed) && began.elapsed() > MAX_WAIT_BEHIND_STOPPED {
            return Err(stopped(format!(
                "the script or transaction wrote nothing: it waited over {MAX_WAIT_BEHIND_STOPPED:?} behind other calls of it, which were stopped at a limit such as CPU time"
            )));
        }
        let turn = Turn {
            script,
            _token: self
                .queue(Level::Token(token()), self.threads)
                .enter()
                .await,
            _node: self.queue(Level::Node, self.threads).enter().await,
        };
        Ok((turn, writes))
    }
}

impl Queue {
    async fn enter(self: Arc<Self>) -> Place {
        Place {
            _permit: Arc::clone(&self.places).acquire_owned().await.ok(),
            queue: self,
        }
    }
}

impl Turn {
    /// The turn lasts until the work ends, even if this is cancelled.
    pub(super) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
        is_stopped: fn(&T) -> bool,
    ) -> Result<T, Problem> {
        blocking(move || {
            let turn = self;
            let result = work();
            turn.script
                .queue
                .is_stopped
                .store(is_stopped(&result), Relaxed);
            Ok(result)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::stream::{FuturesUnordered, StreamExt as _};

    use super::*;
    use crate::redis::command::Script;
    use crate::redis::job::Statement;
    use crate::redis::reply::Protocol;

    fn job(name: &'static str) -> Job {
        let (token, source) = name.split_at(1);
        let command = Command::Script(Script {
            source: source.into(),
            keys: Vec::new(),
            names: Vec::new(),
            arguments: Vec::new(),
        });
        Job {
            statements: vec![Statement {
                command,
                words: Vec::new(),
            }],
            watched: BTreeMap::new(),
            is_guarded: false,
            protocol: Protocol::Resp2,
            token: Some(token.into()),
        }
    }

    #[tokio::test]
    async fn tokens_take_turns_and_so_do_their_scripts() {
        let lane = &SlowLane {
            threads: 1,
            queues: Mutex::default(),
        };
        let wait = async |name| (name, lane.turn(&job(name), None).await.ok());
        let first = wait("a1").now_or_never();
        let mut waiting: FuturesUnordered<_> = ["a1", "a1", "a2", "a3", "b1"]
            .map(wait)
            .into_iter()
            .collect();
        assert!(waiting.next().now_or_never().is_none());
        drop(first);
        let order: Vec<_> = waiting.map(|(name, _)| name).collect().await;
        assert_eq!(order, ["b1", "a2", "a3", "a1", "a1"]);
    }
}
