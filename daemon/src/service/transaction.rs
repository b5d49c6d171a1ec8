//! Optimistic transactions: read, compute, commit if nothing has changed, and otherwise start again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hoarder::limits::DEFAULT_DEADLINE;
use kvdb::{Batch, Key, Op};
use kvdb_client::ReadOptions;

use super::read::{Read, Values};
use super::snapshot::Found;
use super::workspace::{Guards, Workspace};
use super::write::Write;
use crate::problem::{Code, Outcome, Problem};

/// Removes the guard of a transaction that never finished.
const GUARD_TTL: Duration = Duration::from_secs(60);
/// A transaction waits for another's guard, so that members take turns. It replaces one that has stood for this many attempts and
/// this long, since that node may be dead.
const STALE_GUARD: (usize, Duration) = (4, Duration::from_millis(250));
/// Upper bound of the random delay after a conflict.
const MAX_BACKOFF: Duration = Duration::from_millis(20);

impl Write<'_> {
    /// Runs `body` on the current values of `reads`, which ascend, and commits its changes atomically. A result without changes is
    /// validated in the same way, so every result is linearizable in a fleet. Also returns the values, which hold their memory budget.
    ///
    /// Conflicts are retried for `timeout`, by default the node's deadline, and then reported as [`Code::ConditionFailed`].
    pub(crate) async fn transact<T>(
        &self,
        (reads, values): (&[Key], Values),
        timeout: Option<Duration>,
        body: impl Fn(&mut Workspace) -> T,
    ) -> Result<(T, Found), Problem> {
        let member = self.caller.unauthenticated().member();
        let timeout = timeout.unwrap_or(member.map_or(DEFAULT_DEADLINE, |member| member.deadline));
        let read = Read {
            caller: self.caller,
            database: self.database.clone(),
            options: ReadOptions::default(),
        };
        let (end, mut guards) = (Instant::now() + timeout, Guards::new());
        loop {
            let attempt = Instant::now();
            let found = match read.try_snapshot(reads, values).await? {
                Some(found) => found,
                // The commit's conditions reject values that did not exist together.
                None => read.each(reads, values).await?,
            };
            let mut workspace = Workspace::new(reads.iter().zip(&found.entries));
            let result = body(&mut workspace);
            let mut missing = workspace.needed_guards();
            missing.retain(|key| !guards.contains_key(key));
            if !missing.is_empty() {
                let Some(put) = Box::pin(self.put_guards(missing, end)).await? else {
                    break;
                };
                guards.extend(put);
                continue;
            }
            match self.ordered(workspace.into_batch(&guards)).await {
                Err(problem) if problem.code == Code::ConditionFailed => {}
                Err(problem)
                    if problem.code == Code::DiskFull && problem.outcome == Outcome::NotWritten =>
                {
                    self.remove_guards(guards).await;
                    return Err(problem);
                }
                outcome => return outcome.map(|_| (result, found)),
            }
            if Instant::now() >= end {
                break;
            }
            let keys: Vec<_> = guards.keys().cloned().collect();
            let standing = read.each(&keys, Values::Omitted).await?.entries;
            let mut dots = standing.iter().map(|entry| Some(entry.as_ref()?.dot));
            guards.retain(|_, dot| dots.next() == Some(Some(*dot)));
            back_off(attempt).await;
        }
        self.remove_guards(guards).await;
        let detail = format!(
            "other writes kept changing the keys for {} ms",
            timeout.as_millis()
        );
        let mut problem = Problem::new(Code::ConditionFailed, detail);
        problem.retry = true;
        Err(problem)
    }

    async fn remove_guards(&self, guards: Guards) {
        if !guards.is_empty() {
            let removals = guards
                .into_iter()
                .map(|(key, dot)| Op::delete(key).seen([dot]));
            drop(Box::pin(self.ordered_guards(removals.fold(Batch::new(), Batch::op))).await);
        }
    }

    /// `None` if others held one of them until the end.
    async fn put_guards(
        &self,
        keys: BTreeSet<Key>,
        end: Instant,
    ) -> Result<Option<Guards>, Problem> {
        let (mut blocker, mut attempts, mut since) = (None, 0, Instant::now());
        loop {
            let attempt = Instant::now();
            let is_stale = attempts >= STALE_GUARD.0 && since.elapsed() >= STALE_GUARD.1;
            let puts = keys
                .iter()
                .map(|key| Op::put_for(key.clone(), Bytes::new(), GUARD_TTL));
            let puts = puts.map(|op| if is_stale { op } else { op.if_absent() });
            let Problem(problem) = match self
                .ordered_guards(puts.fold(Batch::new(), Batch::op))
                .await
            {
                Ok(written) => {
                    let dot = written.dot.and_then(|dot| dot.parse().ok());
                    let dot =
                        dot.ok_or_else(|| Problem::new(Code::Internal, "a put has no dot"))?;
                    return Ok(Some(keys.into_iter().map(|key| (key, dot)).collect()));
                }
                Err(problem) if problem.code == Code::ConditionFailed => problem,
                Err(problem) if problem.outcome == Outcome::NotWritten => return Err(problem),
                // Only a guard may exist.
                Err(_) => {
                    return Err(Problem::new(
                        Code::NotReady,
                        "the holders did not respond in time",
                    ));
                }
            };
            if Instant::now() >= end {
                return Ok(None);
            }
            if problem.current != blocker {
                (blocker, attempts, since) = (problem.current, 0, Instant::now());
            }
            attempts += 1;
            back_off(attempt).await;
        }
    }
}

async fn back_off(attempt: Instant) {
    tokio::time::sleep(attempt.elapsed().min(MAX_BACKOFF).mul_f64(rand::random())).await;
}
