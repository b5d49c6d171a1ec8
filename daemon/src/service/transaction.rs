//! Optimistic transactions: read, compute, commit if nothing has changed, and otherwise start again.

use std::time::{Duration, Instant};

use hoarder::internal::has_expiry_level;
use hoarder::limits::DEFAULT_DEADLINE;
use kvdb::internal::clock_of;
use kvdb::{Key, WriteError};
use kvdb_client::ReadOptions;

use super::read::{Read, Values};
use super::snapshot::Found;
use super::workspace::Workspace;
use super::write::Write;
use crate::problem::{Code, Problem};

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
        let (end, clock) = (
            Instant::now() + timeout,
            clock_of(&self.caller.unauthenticated().node),
        );
        loop {
            let attempt = Instant::now();
            let found = match read.try_snapshot(reads, values).await? {
                Some(found) => found,
                // The commit's conditions reject values that did not exist together.
                None => read.each(reads, values).await?,
            };
            let trusted = clock.trusted();
            let now = trusted.unwrap_or_else(|| clock.now());
            let mut workspace = Workspace::new(reads.iter().zip(&found.entries), now);
            let result = body(&mut workspace);
            if workspace.time_used && trusted.is_none() {
                let wait = end.saturating_duration_since(attempt) / 4;
                clock.wait(wait).await.ok_or(WriteError::TimeUnknown)?;
                continue;
            }
            let check_expiry = match member.filter(|_| workspace.is_expiry_used()) {
                Some(member) => member.fleet.look(|it, _| has_expiry_level(it)).await?,
                None => true,
            };
            match self.ordered(workspace.into_batch(check_expiry)).await {
                Err(problem) if problem.code == Code::ConditionFailed => {}
                outcome => return outcome.map(|_| (result, found)),
            }
            if Instant::now() >= end {
                break;
            }
            back_off(attempt).await;
        }
        let detail = format!(
            "other writes kept changing the keys for {} ms",
            timeout.as_millis()
        );
        let mut problem = Problem::new(Code::ConditionFailed, detail);
        problem.retry = true;
        Err(problem)
    }
}

async fn back_off(attempt: Instant) {
    tokio::time::sleep(attempt.elapsed().min(MAX_BACKOFF).mul_f64(rand::random())).await;
}
