//! Writes and single-key reads, which the controller routes to a holder.

use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseName, Key, RequestId};
use hoarder_proto::wire::{
    Answer, Code, Get, Operation, decode_entry, decode_outcomes, encode_ops,
};
use kvdb::{Batch, Op, WriteRefusal};

use super::{Fleet, FleetError, ReadDone, ReadOptions, Unconfirmed, WriteDone, WriteOptions};
use crate::driver::{self, Command, new_request};
use crate::limits::{
    ANSWER_GRACE, DOT_PATIENCE, MAX_CALL_BYTES, MAX_DEADLINE, MAX_HOLDERS, RETRY_DELAY, WAY_BACK,
};
use crate::{Durability, Refusal, UnconfirmedReason};

impl Fleet {
    /// Puts a value.
    ///
    /// # Errors
    /// As [`Fleet::batch`].
    pub async fn put(
        &self,
        database: &DatabaseName,
        key: &Key,
        value: impl Into<Bytes>,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        self.batch(database, Op::put(key.clone(), value), options)
            .await
    }

    /// Deletes the values that the serving holder has at the key. With default options, that includes all confirmed ones.
    ///
    /// # Errors
    /// As [`Fleet::batch`].
    pub async fn delete(
        &self,
        database: &DatabaseName,
        key: &Key,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        self.batch(database, Op::delete(key.clone()), options).await
    }

    /// Writes a batch or a single [`Op`] atomically. Each op carries its own condition, seen dots and expiry. Fleet writes are
    /// always synced, so the batch's own durability is ignored. A write that asks for at least the write quorum first catches up
    /// with a read quorum, so it observes earlier confirmed writes.
    ///
    /// A batch without a request id gets a random one. Any holder that has the first attempt returns its outcome to a retry. If a
    /// holder fails after committing but before replicating, a retry or failover can commit the write twice.
    ///
    /// Only the decider evaluates conditions, and only holders that agree on the decider confirm the write. A condition is not a
    /// lock: a partition with a different view may commit a write under the same condition.
    ///
    /// # Errors
    /// See [`FleetError`]; each variant says whether the write may exist.
    ///
    /// # Durability
    /// A write confirmed under `require(k)` is on the disks of k nodes and survives the loss of any k − 1.
    ///
    /// # Cancel safety
    /// Once the future is polled, the batch may be written even if the future is dropped. It is never written in part.
    pub async fn batch(
        &self,
        database: &DatabaseName,
        batch: impl Into<Batch>,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        let (batch, options): (Batch, WriteOptions) = (batch.into(), options.into());
        let request = batch.request_id().unwrap_or_else(new_request);
        if let Some(refusal) = WriteRefusal::of(batch.ops()) {
            return Err(FleetError::Refused(refusal.into()));
        }
        let payload = encode_ops(batch.ops());
        if payload.len() > MAX_CALL_BYTES {
            let bytes = payload.len();
            let refusal = WriteRefusal::BatchTooLarge { bytes };
            return Err(FleetError::Refused(refusal.into()));
        }
        let conditional = batch
            .ops()
            .iter()
            .filter_map(|op| op.terms.as_ref())
            .any(|terms| terms.condition.is_some());
        if let Some(needed) = options.durability.map(Durability::needed)
            && !(1..=MAX_HOLDERS).contains(&needed)
        {
            return Err(FleetError::Durability { needed });
        }
        let operation = |_| Operation::Write {
            durability: options.durability,
            conditional,
            attempt: options.attempt,
            stale: options.stale,
            payload: payload.clone(),
        };
        let (code, answer, took) = self
            .call(database, request, operation, options.deadline)
            .await?;
        match code {
            Code::Done => Ok(WriteDone {
                dot: answer.dot,
                ops: decode_outcomes(answer.payload)
                    .map_err(|_| FleetError::Unknown { request })?,
                holders: answer.holders,
                confirmed: answer.reason.is_none(),
                served_by: answer.served_by,
                stale: answer.stale,
                request,
                took,
            }),
            Code::Unconfirmed => Err(FleetError::Unconfirmed(Box::new(Unconfirmed {
                dot: answer.dot,
                holders: answer.holders,
                served_by: answer.served_by,
                reason: answer.reason.unwrap_or(UnconfirmedReason::Deadline),
                request,
                took,
            }))),
            code => Err(failure(code, answer).unwrap_or(FleetError::Unknown { request })),
        }
    }

    /// Reads a key. By default, the read observes every write that the write quorum confirmed before the call.
    ///
    /// # Errors
    /// If no holder can serve the read by the deadline. An absent key is not an error.
    pub async fn get(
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
        let (code, answer, took) = self
            .call(database, new_request(), operation, options.deadline)
            .await?;
        let entry = match (code, at) {
            (Code::Done, _) => {
                Some(decode_entry(key, answer.payload).map_err(|_| FleetError::NotReady)?)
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

    /// Runs a call, retrying with the same request id while no holder is ready. `operation`
    /// receives the remaining time.
    async fn call(
        &self,
        database: &DatabaseName,
        request: RequestId,
        operation: impl Fn(Duration) -> Operation,
        patience: Duration,
    ) -> Result<(Code, Answer, Duration), FleetError> {
        let began = driver::now();
        let patience = patience.min(MAX_DEADLINE);
        if patience.is_zero() {
            return Err(FleetError::NoTime);
        }
        let (mut unknown, mut behind, mut compared) = (false, false, false);
        loop {
            let left = patience.saturating_sub(began.elapsed());
            let operation = operation(left);
            let write = matches!(operation, Operation::Write { .. });
            let command = |reply| Command::Call(database.clone(), request, operation, left, reply);
            let silent = if write {
                FleetError::Unknown { request }
            } else {
                FleetError::NotReady
            };
            let answered =
                tokio::time::timeout(left + ANSWER_GRACE, self.ask_or(silent.clone(), command))
                    .await;
            let (mut code, answer) = answered.map_err(|_| silent)??;
            // As in `ask_synced`, but for no longer than the caller waits.
            if code == Code::NoDatabase && !compared {
                compared = self
                    .sync_registry(patience.saturating_sub(began.elapsed()))
                    .await
                    .is_ok();
                code = Code::NotReady;
            }
            unknown |= write && code == Code::Broken;
            behind |= code == Code::Behind;
            // A write forwarded with no time left for its response would turn "not written" into "unknown".
            let reserve = if write {
                RETRY_DELAY + WAY_BACK.min(patience / 4)
            } else {
                RETRY_DELAY
            };
            let retried = code == Code::Behind || (code.is_retried() && !self.is_deserted().await);
            if !retried || patience.saturating_sub(began.elapsed()) <= reserve {
                let code = match code {
                    // An earlier attempt may have committed, even though this one did not.
                    code if unknown && code.is_unwritten() => Code::Broken,
                    // A holder was reached, and lacked the dot.
                    code if behind && code.is_retried() => Code::Behind,
                    code => code,
                };
                return Ok((code, answer, began.elapsed()));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// The error for a response code; `None` if the outcome is unknown.
fn failure(code: Code, answer: Answer) -> Option<FleetError> {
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
