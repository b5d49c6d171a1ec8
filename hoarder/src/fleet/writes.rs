//! Writes: their validation, encoding and results.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use crdt::internal::WriteOp;
use crdt::internal::partition::is_partition;
use crdt::{DatabaseName, Key, RequestId, WallTime};
use futures::future::{FutureExt as _, MaybeDone, join_all, maybe_done};
use hoarder_proto::internal::encode_write;
use hoarder_proto::wire::{Code, Operation, decode_outcomes};
use kvdb::internal::write_of;
use kvdb::{Batch, Op, WriteRefusal};
use tokio::sync::oneshot;

use super::calls::{Call, Response, failure};
use super::{Fleet, FleetError, Unconfirmed, WriteDone, WriteOptions, older_members};
use crate::driver::{Command, new_request};
use crate::limits::{MAX_CALL_BYTES, MAX_GROUP_WRITES, MAX_HOLDERS, RETRY_DELAY};
use crate::local::route_batch;
use crate::{Durability, Refusal, UnconfirmedReason};

/// How a batch is submitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Plain,
    /// See [`Fleet::ordered_batch`].
    Ordered,
    /// An earlier call may have written it, so a failed condition counts only if it is final.
    Retry,
}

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
    /// retry is committed a second time, the holders remove the surplus copy as they merge it.
    ///
    /// With the database's durability, the holders agree on a batch with conditions, touches or kept expiries before it takes
    /// effect. Such batches and confirmed reads are linearizable for keys that nothing else writes.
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
        self.write(database, batch.into(), options.into(), Mode::Plain)
            .await
    }

    /// As [`Fleet::batch`], but the holders agree on the batch even if it has no conditions. It is then never concurrent with a
    /// conditional write or another ordered batch, and cannot become a sibling of one.
    ///
    /// # Errors
    /// As [`Fleet::batch`].
    pub async fn ordered_batch(
        &self,
        database: &DatabaseName,
        batch: impl Into<Batch>,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        self.write(database, batch.into(), options.into(), Mode::Ordered)
            .await
    }

    pub(crate) async fn write(
        &self,
        database: &DatabaseName,
        batch: Batch,
        options: WriteOptions,
        mode: Mode,
    ) -> Result<WriteDone, FleetError> {
        let (batch, options) = (&batch, &options);
        self.routed(database, FleetError::is_missing, |layout| async move {
            let call = Call::new(
                self,
                route_batch(database, layout.as_ref(), batch)?,
                options.deadline,
            )?;
            let (request, operation) = self
                .prepare(batch, options, mode == Mode::Ordered, &call)
                .await?;
            let _turn = call.enter_window(&[&operation]).await?;
            let response = call.run(request, |_| operation.clone()).await?;
            let is_unsettled = mode == Mode::Retry && response.1.holders.is_empty();
            match written(request, response) {
                Err(FleetError::Refused(Refusal::Write(WriteRefusal::Condition { .. })))
                    if is_unsettled =>
                {
                    Err(FleetError::Unknown { request })
                }
                result => result,
            }
        })
        .await
    }

    /// Encodes a write, with times to live counted from the fleet's time.
    async fn prepare(
        &self,
        batch: &Batch,
        options: &WriteOptions,
        ordered: bool,
        call: &Call<'_>,
    ) -> Result<(RequestId, Operation), FleetError> {
        let (ops, mut now) = (&write_of(batch).ops, WallTime(0));
        if ops.iter().any(|op| op.action.sets_expiry()) {
            now = match self.counters.clock.trusted() {
                Some(time) => time,
                None => self.await_time(options, call).boxed().await?,
            };
        }
        let ordered = ordered || ops.iter().any(WriteOp::depends_on_version);
        if ops.iter().any(older_members::may_refuse)
            && let Some(batch) = self.adapt(batch, call).await?
        {
            return encode(&batch, options, ordered, now);
        }
        encode(batch, options, ordered, now)
    }

    /// Only a write that needs no other member may count from a clock that no other member has confirmed.
    pub(super) async fn await_time(
        &self,
        options: &WriteOptions,
        call: &Call<'_>,
    ) -> Result<WallTime, FleetError> {
        let durability = match options.durability {
            Some(asked) => asked,
            None => call
                .within(self.durability(call.database))
                .await
                .ok_or(FleetError::NotReady)??,
        };
        let works_alone = options.attempt || !matches!(durability, Durability::Require(2..));
        let (clock, reserve) = (&self.counters.clock, call.remaining() / 2);
        while call.remaining() > reserve {
            let own =
                (works_alone && self.counters.has_own_time.load(Relaxed)).then(|| clock.now());
            if let Some(time) = clock
                .wait(own.map_or(RETRY_DELAY.min(reserve), |_| Duration::ZERO))
                .await
                .or(own)
            {
                return Ok(time);
            }
        }
        Err(FleetError::NotReady)
    }

    /// Gives the key's values a new time to live, or none; see [`Op::touch`]. The result has no dot if the key is absent.
    ///
    /// # Errors
    /// As [`Fleet::batch`].
    pub async fn touch(
        &self,
        database: &DatabaseName,
        key: &Key,
        ttl: Option<Duration>,
        options: impl Into<WriteOptions>,
    ) -> Result<WriteDone, FleetError> {
        self.batch(database, Op::touch(key.clone(), ttl), options)
            .await
    }

    /// Writes independent batches concurrently, in no particular order, and returns the result of each as [`Fleet::batch`] would.
    /// This is cheaper than a call for each. A batch's `took` may include up to 100 ms of waiting for the others.
    ///
    /// # Cancel safety
    /// As [`Fleet::batch`], for each.
    pub async fn batches(
        &self,
        database: &DatabaseName,
        batches: &[Batch],
        options: impl Into<WriteOptions>,
    ) -> Vec<Result<WriteDone, FleetError>> {
        let options = options.into();
        if self.layout(database) == Ok(None) && !is_partition(database) {
            let results = self.write_groups(database, batches, options).await;
            if !results
                .iter()
                .any(|it| it.as_ref().is_err_and(FleetError::is_missing))
                || self.latest_layout(database).await == Ok(None)
            {
                return results;
            }
            let retries =
                results
                    .into_iter()
                    .zip(batches.to_vec())
                    .map(|(result, batch)| async move {
                        match result {
                            Err(FleetError::NoDatabase) => {
                                self.batch(database, batch, options).await
                            }
                            result => result,
                        }
                    });
            return join_all(retries).await;
        }
        join_all(
            batches
                .iter()
                .map(|it| self.batch(database, it.clone(), options)),
        )
        .await
    }

    async fn write_groups(
        &self,
        database: &DatabaseName,
        batches: &[Batch],
        options: WriteOptions,
    ) -> Vec<Result<WriteDone, FleetError>> {
        let groups = batches.chunks(MAX_GROUP_WRITES);
        let groups = groups.map(|group| self.write_group(database, group, &options));
        join_all(groups).await.into_iter().flatten().collect()
    }

    /// Submits the first attempts in one command. Each write then retries on its own.
    async fn write_group(
        &self,
        database: &DatabaseName,
        batches: &[Batch],
        options: &WriteOptions,
    ) -> Vec<Result<WriteDone, FleetError>> {
        let call = match Call::new(self, database, options.deadline) {
            Ok(call) => call,
            Err(error) => return vec![Err(error); batches.len()],
        };
        let mut attempts = Vec::with_capacity(batches.len());
        let mut admitted = Vec::with_capacity(batches.len());
        for batch in batches {
            admitted.push(self.prepare(batch, options, false, &call).await);
        }
        let operations: Vec<_> = admitted.iter().flatten().map(|(_, it)| it).collect();
        let _turn = match call.enter_window(&operations).await {
            Ok(turn) => turn,
            Err(error) => return vec![Err(error); batches.len()],
        };
        let submit = |write: Result<(RequestId, Operation), FleetError>| {
            let (request, operation) = write?;
            let (reply, response) = oneshot::channel();
            attempts.push((request, operation.clone(), reply));
            Ok((request, operation, maybe_done(response)))
        };
        let mut writes: Vec<Result<_, FleetError>> = admitted.into_iter().map(submit).collect();
        let command = Command::Calls(
            database.clone(),
            call.remaining(),
            self.guard.clone(),
            attempts,
        );
        let unsent = match tokio::time::timeout(call.remaining(), self.commands.send(command)).await
        {
            Ok(sent) => sent.err().map(|_| FleetError::Closed),
            Err(_) => Some(FleetError::NotReady),
        };
        if let Some(error) = unsent {
            let fail = |write: Result<_, _>| write.and(Err(error.clone()));
            return writes.into_iter().map(fail).collect();
        }
        // Responses mostly arrive in order, so waiting for the last one first takes a single wakeup.
        let responses = async {
            for (_, _, response) in writes.iter_mut().flatten().rev() {
                response.await;
            }
        };
        // A slow write must not delay the retry of another for long.
        let _ = tokio::time::timeout(RETRY_DELAY.min(call.remaining() / 4), responses).await;
        let finish = |write: Result<(_, Operation, MaybeDone<oneshot::Receiver<_>>), _>| async {
            let (request, operation, mut response) = write?;
            let first = async {
                (&mut response).await;
                Pin::new(&mut response).take_output()?.ok()
            };
            let unknown = FleetError::Unknown { request };
            let first = call.within(first).await.flatten().ok_or(unknown)?;
            written(
                request,
                call.finish(request, |_| operation.clone(), first).await?,
            )
        };
        super::internal::join_group(writes.into_iter().map(finish)).await
    }
}

fn encode(
    batch: &Batch,
    options: &WriteOptions,
    conditional: bool,
    now: WallTime,
) -> Result<(RequestId, Operation), FleetError> {
    if let Some(refusal) = write_of(batch).exceeded_limit() {
        return Err(FleetError::Refused(refusal.into()));
    }
    let payload = encode_write(&write_of(batch).ops, now);
    if payload.len() > MAX_CALL_BYTES {
        let bytes = payload.len();
        let refusal = WriteRefusal::BatchTooLarge { bytes };
        return Err(FleetError::Refused(refusal.into()));
    }
    if let Some(needed) = options.durability.map(Durability::needed)
        && !(1..=MAX_HOLDERS).contains(&needed)
    {
        return Err(FleetError::Durability { needed });
    }
    let operation = Operation::Write {
        durability: options.durability,
        conditional,
        attempt: options.attempt,
        stale: options.stale,
        payload,
    };
    Ok((batch.request_id().unwrap_or_else(new_request), operation))
}

fn written(request: RequestId, (code, answer, took): Response) -> Result<WriteDone, FleetError> {
    match code {
        Code::Done => Ok(WriteDone {
            dot: answer.dot,
            ops: decode_outcomes(answer.payload).map_err(|_| FleetError::Unknown { request })?,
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

#[cfg(test)]
mod tests {
    use hoarder_proto::wire::{Answer, encode_outcomes};
    use kvdb::{OpOutcome, PeerId};

    use super::*;

    fn put(id: u8, bytes: usize) -> Batch {
        let op = Op::put(Key::parse("/k").unwrap(), vec![0; bytes]);
        Batch::from(op).request(RequestId([id; 16]))
    }

    fn response(code: Code) -> (Code, Answer) {
        let outcomes = encode_outcomes(&[OpOutcome::Put]);
        (code, Answer::plain(PeerId::random(), outcomes))
    }

    #[tokio::test]
    async fn grouped_writes_fail_and_retry_independently() {
        let (fleet, mut commands) = Fleet::detached();
        let driver = tokio::spawn(async move {
            let Some(Command::Calls(.., attempts)) = commands.recv().await else {
                panic!("the writes were not submitted together")
            };
            let attempts: Vec<_> = attempts.into_iter().map(|(.., reply)| reply).collect();
            let [done, retried, lost, slow] = attempts.try_into().unwrap();
            done.send(response(Code::Done)).unwrap();
            retried.send(response(Code::NotReady)).unwrap();
            drop(lost);
            // The slow write ends only after the other's retry.
            loop {
                if let Command::Call(_, request, .., reply) = commands.recv().await.unwrap() {
                    assert_eq!(request, RequestId([3; 16]));
                    reply.send(response(Code::Done)).unwrap();
                    return slow.send(response(Code::Unconfirmed)).unwrap();
                }
            }
        });
        let batches = [put(1, 1), put(2, 2 << 20), put(3, 1), put(4, 1), put(5, 1)];
        let name = "a".parse().unwrap();
        let results = fleet
            .batches(&name, &batches, WriteOptions::default())
            .await;
        let [
            Ok(done),
            Err(FleetError::Refused(_)),
            Ok(retried),
            Err(FleetError::Unknown { request }),
            Err(FleetError::Unconfirmed(slow)),
        ] = &results[..]
        else {
            panic!("{results:?}")
        };
        let requests = [done.request, retried.request, *request, slow.request];
        assert_eq!(requests, [1, 3, 4, 5].map(|id| RequestId([id; 16])));
        driver.await.unwrap();
    }

    #[tokio::test]
    async fn grouped_writes_end_at_the_deadline_if_the_driver_hangs() {
        let (fleet, _commands) = Fleet::detached();
        let options = WriteOptions {
            deadline: Duration::from_millis(10),
            ..WriteOptions::default()
        };
        let (name, request) = ("a".parse().unwrap(), RequestId([1; 16]));
        // The first command fills the queue, so the second is known not to be written.
        for error in [FleetError::Unknown { request }, FleetError::NotReady] {
            assert_eq!(
                fleet.batches(&name, &[put(1, 1)], options).await,
                [Err(error)]
            );
        }
    }
}
