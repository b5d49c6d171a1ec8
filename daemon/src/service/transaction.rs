//! Optimistic transactions: read, compute, commit if nothing has changed, and otherwise start again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hoarder::limits::DEFAULT_DEADLINE;
use kvdb::{Batch, Key, Op};
use kvdb_client::ReadOptions;

use super::read::Read;
use super::snapshot::Found;
use super::workspace::{Guards, Workspace};
use super::write::Write;
use crate::problem::{Code, Outcome, Problem};

/// Removes the guard of a transaction that never finished.
const GUARD_TTL: Duration = Duration::from_secs(60);
/// Attempts to put a guard before it is taken from another transaction, whose node may be dead. Waiting makes members take turns.
const GUARD_ATTEMPTS: usize = 16;
/// Upper bound of the random delay after a conflict.
const MAX_BACKOFF: Duration = Duration::from_millis(20);

impl Write<'_> {
    /// Runs `body` on the current values of `reads`, and commits its changes atomically. A result without changes is validated in
    /// the same way, so every result is linearizable in a fleet. Also returns the values, which hold their memory budget.
    pub(crate) async fn transact<T>(
        &self,
        reads: &[Key],
        body: impl Fn(&mut Workspace) -> T,
    ) -> Result<(T, Found), Problem> {
        let member = self.caller.unauthenticated().member();
        let timeout = member.map_or(DEFAULT_DEADLINE, |member| member.deadline);
        let read = Read {
            caller: self.caller,
            database: self.database.clone(),
            options: ReadOptions::default(),
        };
        let (began, mut guards) = (Instant::now(), Guards::new());
        while began.elapsed() < timeout {
            let attempt = Instant::now();
            let found = read.each(reads).await?;
            let mut workspace = Workspace::new(reads.iter().zip(&found.entries));
            let result = body(&mut workspace);
            let mut missing = workspace.needed_guards();
            missing.retain(|key| !guards.contains_key(key));
            if !missing.is_empty() {
                guards.extend(Box::pin(self.put_guards(missing)).await?);
                continue;
            }
            match self.ordered(workspace.into_batch(&guards)).await {
                Err(problem) if problem.code == Code::ConditionFailed => {}
                outcome => return outcome.map(|_| (result, found)),
            }
            if !guards.is_empty() {
                let keys: Vec<_> = guards.keys().cloned().collect();
                let standing = read.each(&keys).await?.entries;
                let mut dots = standing.iter().map(|entry| Some(entry.as_ref()?.dot));
                guards.retain(|_, dot| dots.next() == Some(Some(*dot)));
            }
            tokio::time::sleep(attempt.elapsed().min(MAX_BACKOFF).mul_f64(rand::random())).await;
        }
        let detail = format!(
            "other writes kept changing the keys for {} ms; nothing was written, so retry",
            timeout.as_millis()
        );
        Err(Problem::new(Code::QueueFull, detail))
    }

    async fn put_guards(&self, keys: BTreeSet<Key>) -> Result<Guards, Problem> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let ops =
                keys.iter().map(
                    |key| match Op::put_for(key.clone(), Bytes::new(), GUARD_TTL) {
                        op if attempts < GUARD_ATTEMPTS => op.if_absent(),
                        op => op,
                    },
                );
            match self.ordered(ops.fold(Batch::new(), Batch::op)).await {
                Ok(written) => {
                    let dot = written.dot.and_then(|dot| dot.parse().ok());
                    return Ok(keys
                        .into_iter()
                        .filter_map(|key| Some((key, dot?)))
                        .collect());
                }
                Err(problem) if problem.code == Code::ConditionFailed => {}
                Err(problem) if problem.outcome == Outcome::NotWritten => return Err(problem),
                // Only the guard may exist.
                Err(_) => {
                    let detail =
                        "the holders did not respond in time; nothing was written, so retry";
                    return Err(Problem::new(Code::NotReady, detail));
                }
            }
        }
    }
}
