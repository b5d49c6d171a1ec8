//! Calls, which the member routes to a holder: their deadlines, and single-key reads.

use std::time::{Duration, Instant};

use crdt::{DatabaseName, Key};
use futures::future::BoxFuture;
use hoarder_proto::internal::Submission;
use hoarder_proto::wire::{Answer, Code, Get, Operation, decode_entry};
use tokio::sync::SemaphorePermit;

use super::{Fleet, FleetError, ReadDone, ReadOptions};
use crate::Refusal;
use crate::driver::{self, CallResponse, Command, QueuedCall, new_request};
use crate::limits::{ANSWER_GRACE, DOT_PATIENCE, MAX_DEADLINE, RETRY_DELAY};

/// The final response to a call, and the time that it took.
pub(super) struct TimedResponse {
    pub(super) code: Code,
    pub(super) answer: Answer,
    pub(super) took: Duration,
}

impl Fleet {
    /// As [`Fleet::get`], for a plain database or one partition.
    pub(crate) async fn get_plain(
        &self,
        database: &DatabaseName,
        key: &Key,
        options: ReadOptions,
    ) -> Result<ReadDone, FleetError> {
        let at = options.at;
        let call = Call::new(self, database, options.deadline)?;
        // End well before the holder's deadline, so that it can report the missing dot.
        let wait = (call.timeout / 2).min(DOT_PATIENCE);
        let get = Get {
            key: key.clone(),
            at,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(0),
        };
        let read = Submission {
            name: database.clone(),
            request: new_request(),
            operation: Operation::Read {
                stale: options.stale,
                confirmed: options.confirmed,
                payload: get.encode(),
            },
            prefers_agreement: false,
            plain: crdt::internal::PlainAttempt::Never,
            age: None,
            is_revocable: false,
        };
        let TimedResponse { code, answer, took } = call.run(read).await?;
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
            // A read has no effect, so an unknown outcome is reported as `NotReady`.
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

    /// Awaits the driver's response until shortly after the deadline. The driver never responds if its disk hangs.
    pub(super) async fn within<T>(&self, response: impl Future<Output = T>) -> Option<T> {
        let limit = self.began + self.timeout + ANSWER_GRACE;
        tokio::time::timeout_at(limit.into(), response).await.ok()
    }

    /// Waits until the member's write window admits these writes, for at most half of the remaining time.
    pub(super) async fn enter_window(
        &self,
        writes: &[&Operation],
    ) -> Result<Option<SemaphorePermit<'a>>, FleetError> {
        let bytes = writes.iter().map(|operation| match operation {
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

    /// Passes a call to the member, which retries it while no holder is ready.
    pub(super) async fn run(&self, call: Submission) -> Result<TimedResponse, FleetError> {
        let silent = match call.operation {
            Operation::Write { .. } => FleetError::Unknown {
                request: call.request,
            },
            Operation::Read { .. } => FleetError::NotReady,
        };
        let left = self.remaining();
        let guard = self.fleet.guard.clone();
        let command = |reply| Command::Calls(left, guard, [QueuedCall { call, reply }].into());
        let response = self.fleet.ask_or(silent.clone(), command);
        Ok(self.ended(self.within(response).await.ok_or(silent)??))
    }

    pub(super) fn ended(&self, CallResponse { code, answer }: CallResponse) -> TimedResponse {
        let took = self.began.elapsed();
        TimedResponse { code, answer, took }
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
