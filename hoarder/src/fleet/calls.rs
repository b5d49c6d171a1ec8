//! Calls, which the controller routes to a holder: their retries, and single-key reads.

use std::time::{Duration, Instant};

use crdt::{DatabaseName, Key, RequestId};
use futures::future::{BoxFuture, FutureExt as _};
use hoarder_proto::wire::{Answer, Code, Get, Operation, decode_entry};
use tokio::sync::SemaphorePermit;

use super::{Fleet, FleetError, ReadDone, ReadOptions};
use crate::Refusal;
use crate::driver::{self, Command, new_request};
use crate::limits::{ANSWER_GRACE, DOT_PATIENCE, MAX_DEADLINE, RETRY_DELAY, WAY_BACK};

/// The final response to a call, and the time that it took.
pub(super) type Response = (Code, Answer, Duration);

impl Fleet {
    /// As [`Fleet::get`], for a plain database or one partition.
    pub(crate) async fn get_plain(
        &self,
        database: &DatabaseName,
        key: &Key,
        options: ReadOptions,
    ) -> Result<ReadDone, FleetError> {
        let at = options.at;
        let operation = |left: Duration| {
            // End well before the holder's deadline, so that it can report the missing dot.
            let wait_ms = u64::try_from((left / 2).min(DOT_PATIENCE).as_millis()).unwrap_or(0);
            let key = key.clone();
            Operation::Read {
                stale: options.stale,
                confirmed: options.confirmed,
                payload: Get { key, at, wait_ms }.encode(),
            }
        };
        let call = Call::new(self, database, options.deadline)?;
        let (code, answer, took) = call.run(new_request(), operation).await?;
        let entry = match (code, at) {
            (Code::Done, _) => {
                Some(decode_entry(key, answer.payload).map_err(|_| FleetError::NotReady)?)
            }
            // The value may have expired while its renewal was undecided, which only the full read path settles.
            (Code::Absent, _) if options.confirmed => {
                let options = ReadOptions {
                    deadline: call.remaining().max(RETRY_DELAY),
                    ..options
                };
                let siblings: BoxFuture<'_, _> = Box::pin(self.siblings(database, key, options));
                siblings.await?.into_iter().next()
            }
            (Code::Absent, _) => None,
            (Code::Behind, Some(dot)) => return Err(FleetError::Behind { dot }),
            // A read without an answer has done nothing.
            (code, _) => return Err(failure(code, answer).unwrap_or(FleetError::NotReady)),
        };
        Ok(ReadDone {
            entry,
            served_by: answer.served_by,
            stale: answer.stale,
            took,
        })
    }
}

/// The target and deadline of one or more calls.
pub(super) struct Call<'a> {
    fleet: &'a Fleet,
    pub(super) database: &'a DatabaseName,
    began: Instant,
    timeout: Duration,
}

impl<'a> Call<'a> {
    pub(super) fn new(
        fleet: &'a Fleet,
        database: &'a DatabaseName,
        timeout: Duration,
    ) -> Result<Self, FleetError> {
        if timeout.is_zero() {
            return Err(FleetError::NoTime);
        }
        Ok(Self {
            fleet,
            database,
            began: driver::now(),
            timeout: timeout.min(MAX_DEADLINE),
        })
    }

    pub(super) fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.began.elapsed())
    }

    /// Waits for the driver, which never responds if its disk hangs.
    pub(super) async fn within<T>(&self, response: impl Future<Output = T>) -> Option<T> {
        let limit = self.began + self.timeout + ANSWER_GRACE;
        tokio::time::timeout_at(limit.into(), response).await.ok()
    }

    /// Waits until the member's write window admits these writes, for at most half of the remaining time.
    pub(super) async fn enter_window(
        &self,
        writes: &[&Operation],
    ) -> Result<Option<SemaphorePermit<'a>>, FleetError> {
        let bytes = writes.iter().map(|it| match it {
            // A proposal stores the values a second time.
            Operation::Write {
                payload,
                conditional,
                ..
            } => (payload.len() as u64) << u8::from(*conditional),
            Operation::Read { .. } => 0,
        });
        let Some(turn) = self.fleet.counters.window.enter(bytes.sum()) else {
            return Ok(None);
        };
        Box::pin(tokio::time::timeout(self.remaining() / 2, turn)).await.map_err(|_| {
            let cause = "too many large writes are in progress for this member's small disk; retry later".to_owned();
            FleetError::Refused(Refusal::Busy { cause })
        })
    }

    /// Runs a call, retrying with the same request id while no holder is ready. `operation` receives the remaining time.
    pub(super) async fn run(
        &self,
        request: RequestId,
        operation: impl Fn(Duration) -> Operation + Send + Sync,
    ) -> Result<Response, FleetError> {
        let first = self.attempt(request, &operation).await?;
        self.finish(request, operation, first).await
    }

    /// As [`Self::run`], given the response to the first attempt.
    pub(super) async fn finish(
        &self,
        request: RequestId,
        operation: impl Fn(Duration) -> Operation + Send + Sync,
        (code, answer): (Code, Answer),
    ) -> Result<Response, FleetError> {
        if code == Code::Done {
            return Ok((code, answer, self.began.elapsed()));
        }
        // Boxed to keep the future of a successful call small.
        self.retry(request, operation, (code, answer)).boxed().await
    }

    async fn attempt(
        &self,
        request: RequestId,
        operation: impl Fn(Duration) -> Operation + Send + Sync,
    ) -> Result<(Code, Answer), FleetError> {
        let left = self.remaining();
        let operation = operation(left);
        let silent = match operation {
            Operation::Write { .. } => FleetError::Unknown { request },
            Operation::Read { .. } => FleetError::NotReady,
        };
        let (database, guard) = (self.database.clone(), self.fleet.guard.clone());
        let command = |reply| Command::Call(database, request, operation, left, guard, reply);
        let response = self.fleet.ask_or(silent.clone(), command);
        self.within(response).await.ok_or(silent)?
    }

    async fn retry(
        &self,
        request: RequestId,
        operation: impl Fn(Duration) -> Operation + Send + Sync,
        (mut code, mut answer): (Code, Answer),
    ) -> Result<Response, FleetError> {
        let write = matches!(operation(self.timeout), Operation::Write { .. });
        // A write forwarded with no time left for its response would turn "not written" into "unknown".
        let reserve = if write {
            RETRY_DELAY + WAY_BACK.min(self.timeout / 4)
        } else {
            RETRY_DELAY
        };
        let (mut unknown, mut behind, mut compared) = (false, false, false);
        let mut was_futile = false;
        loop {
            // As in `ask_synced`, but for no longer than the caller waits.
            if code == Code::NoDatabase && !compared {
                compared = self.fleet.sync_registry(self.remaining()).await.is_ok();
                code = Code::NotReady;
            }
            unknown |= write && code == Code::Broken;
            behind |= code == Code::Behind;
            // The obstacle may be newer than the response, and one more attempt names it.
            let is_futile = code.is_retried()
                && self
                    .fleet
                    .is_futile(self.database, operation(self.timeout))
                    .await;
            let gives_up = std::mem::replace(&mut was_futile, is_futile) && is_futile;
            let retried = code == Code::Behind || (code.is_retried() && !gives_up);
            if !retried || self.remaining() <= reserve || !self.fleet.guard.allows() {
                let code = match code {
                    // An earlier attempt may have committed, unless this refusal is final.
                    code if unknown && code.is_unwritten() && answer.holders.is_empty() => {
                        Code::Broken
                    }
                    // A holder was reached, and lacked the dot.
                    code if behind && code.is_retried() => Code::Behind,
                    code => code,
                };
                return Ok((code, answer, self.began.elapsed()));
            }
            if !is_futile || code == Code::Behind {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            (code, answer) = self.attempt(request, &operation).await?;
        }
    }
}

/// The error for a response code; `None` if the outcome is unknown.
pub(super) fn failure(code: Code, answer: Answer) -> Option<FleetError> {
    match code {
        Code::NoDatabase => Some(FleetError::NoDatabase),
        Code::NotReady | Code::StaleView => Some(FleetError::NotReady),
        Code::Refused | Code::NotEnoughHolders => match Refusal::decode(answer.payload).ok()? {
            Refusal::NotEnoughHolders { ready, needed } => {
                Some(FleetError::NotEnoughHolders { ready, needed })
            }
            refusal => Some(FleetError::Refused(refusal)),
        },
        Code::Done
        | Code::Unconfirmed
        | Code::Absent
        | Code::Broken
        | Code::Behind
        | Code::Underway => None,
    }
}
