//! Writes: their validation, encoding and results.

use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use crdt::internal::Action;
use crdt::{DatabaseName, Key, RequestId, WallTime};
use futures::future::{FutureExt as _, MaybeDone, OptionFuture, join_all, maybe_done};
use hoarder_proto::internal::{Ordering, Outcome, Submission, WriteMode, submit_write};
use hoarder_proto::wire::{Code, decode_outcomes};
use kvdb::{Batch, Op};
use tokio::sync::oneshot;

use super::calls::{Call, TimedResponse, failure};
use super::{Fleet, FleetError, Unconfirmed, WriteDone, WriteOptions};
use crate::driver::{CallResponse, Command, QueuedCall, new_request};
use crate::limits::{MAX_GROUP_WRITES, MAX_HOLDERS, RETRY_DELAY};
use crate::parts::Parts;
use crate::{Durability, UnconfirmedReason};

/// A failed write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteFailure {
    /// The cause.
    pub error: FleetError,
    /// Whether the write may exist. Unlike `error`, this also says whether a refusal is final.
    pub outcome: Outcome,
}

impl<E: Into<FleetError>> From<E> for WriteFailure {
    fn from(error: E) -> Self {
        let error = error.into();
        let outcome = match error {
            FleetError::Unconfirmed(_) => Outcome::Unconfirmed,
            FleetError::Unknown { .. } => Outcome::Unknown,
            _ => Outcome::NotWritten,
        };
        Self { error, outcome }
    }
}

impl WriteFailure {
    fn is_missing(&self) -> bool {
        self.error.is_missing()
    }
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

    /// Deletes the key's values. With default options, that includes all confirmed ones, and no conditional write undoes it.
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
    /// With the database's durability, the holders agree on a batch with several keys, conditions, deletes, touches or kept expiries
    /// before it takes effect. Such batches and confirmed reads are linearizable, except that a concurrent plain put can remain as a
    /// sibling.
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
        let written = self.write(database, batch.into(), options.into(), Ordering::Default);
        written.await.map_err(|it| it.error)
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
        let written = self.write(database, batch.into(), options.into(), Ordering::Agreed);
        written.await.map_err(|it| it.error)
    }

    pub(crate) async fn write(
        &self,
        database: &DatabaseName,
        batch: Batch,
        options: WriteOptions,
        ordering: Ordering,
    ) -> Result<WriteDone, WriteFailure> {
        let batch = &batch;
        let options = &options;
        self.routed(database, WriteFailure::is_missing, |parts| async move {
            let call = Call::new(self, parts.of_batch(batch)?, options.deadline)?;
            let write = self.prepare(batch, options, ordering, &call).await?;
            let _turn = call.enter_window(&[&write.operation]).await?;
            written(write.request, call.run(write).await?)
        })
        .await
    }

    /// Encodes a write, with times to live counted from the fleet's time.
    async fn prepare(
        &self,
        batch: &Batch,
        options: &WriteOptions,
        ordering: Ordering,
        call: &Call<'_>,
    ) -> Result<Submission, FleetError> {
        let ops = &batch.as_write().ops;
        let mut now = WallTime(0);
        if ops.iter().any(|op| op.action.sets_expiry()) {
            now = match self.counters.clock.trusted() {
                Some(time) => time,
                None => self.await_time(options, call).boxed().await?,
            };
        }
        // A touch needs format version 2. Until its first registry sync, the member does not know whether the fleet uses that version.
        if ops.iter().any(|op| matches!(op.action, Action::Touch(_))) {
            let is_synced = call.within(self.look(|it, _| it.has_synced_registry()));
            if !is_synced.boxed().await.ok_or(FleetError::NotReady)?? {
                return Err(FleetError::NotReady);
            }
        }
        encode(call.database, batch, options, ordering, now)
    }

    /// A handle whose writes fail with `NoDatabase` if their database was dropped and created again after `began`.
    pub(crate) fn continuing(mut self, began: Option<Instant>) -> Self {
        self.guard.began = self.guard.began.or(began);
        self
    }

    /// The time from which a write with the database's durability counts a time to live; `None` if it stays unknown.
    pub(crate) async fn write_time(
        &self,
        database: &DatabaseName,
        timeout: Duration,
    ) -> Option<WallTime> {
        let call = Call::new(self, database, timeout).ok()?;
        self.await_time(&WriteOptions::default(), &call).await.ok()
    }

    /// Waits until the member knows the fleet's time, for at most half of the call's remaining time.
    async fn await_time(
        &self,
        options: &WriteOptions,
        call: &Call<'_>,
    ) -> Result<WallTime, FleetError> {
        let options = WriteOptions {
            deadline: call.remaining() / 2,
            ..*options
        };
        let asked = self.ask(|reply| Command::Time(call.database.clone(), options, reply));
        match call.within(asked).await.transpose()? {
            Some(CallResponse {
                code: Code::Done, ..
            }) => Ok(self.counters.clock.current()),
            _ => Err(FleetError::NotReady),
        }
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
        let results = self.write_each(database, batches, options.into()).await;
        let results = results
            .into_iter()
            .map(|result| result.map_err(|it| it.error));
        results.collect()
    }

    pub(crate) async fn write_each(
        &self,
        database: &DatabaseName,
        batches: &[Batch],
        options: WriteOptions,
    ) -> Vec<Result<WriteDone, WriteFailure>> {
        let alone = |batch: &Batch| self.write(database, batch.clone(), options, Ordering::Default);
        let is_plain = |parts: Result<Parts, _>| parts.is_ok_and(|it| it.layout.is_none());
        if !is_plain(self.parts(database)) || database.is_partition() {
            return join_all(batches.iter().map(alone)).await;
        }
        let groups = batches.chunks(MAX_GROUP_WRITES);
        let groups = groups.map(|group| self.write_group(database, group, &options));
        let results: Vec<_> = join_all(groups).await.into_iter().flatten().collect();
        let is_missing =
            |result: &Result<_, _>| result.as_ref().is_err_and(WriteFailure::is_missing);
        if !results.iter().any(is_missing) || is_plain(self.latest_parts(database).await) {
            return results;
        }
        let retry = |(result, batch): (Result<WriteDone, WriteFailure>, &Batch)| {
            let again = is_missing(&result).then(|| alone(batch));
            async { OptionFuture::from(again).await.unwrap_or(result) }
        };
        let retries: Vec<_> = results.into_iter().zip(batches).map(retry).collect();
        join_all(retries).await
    }

    /// Submits the writes in one command.
    async fn write_group(
        &self,
        database: &DatabaseName,
        batches: &[Batch],
        options: &WriteOptions,
    ) -> Vec<Result<WriteDone, WriteFailure>> {
        let call = match Call::new(self, database, options.deadline) {
            Ok(call) => call,
            Err(error) => return vec![Err(error.into()); batches.len()],
        };
        let mut calls = Vec::with_capacity(batches.len());
        let mut admitted = Vec::with_capacity(batches.len());
        for batch in batches {
            admitted.push(self.prepare(batch, options, Ordering::Default, &call).await);
        }
        let operations: Vec<_> = admitted.iter().flatten().map(|it| &it.operation).collect();
        let _turn = match call.enter_window(&operations).await {
            Ok(turn) => turn,
            Err(error) => return vec![Err(error.into()); batches.len()],
        };
        let submit = |write: Result<Submission, FleetError>| {
            let write = write?;
            let (reply, response) = oneshot::channel();
            let request = write.request;
            calls.push(QueuedCall { call: write, reply });
            Ok((request, maybe_done(response)))
        };
        let mut writes: Vec<Result<_, FleetError>> = admitted.into_iter().map(submit).collect();
        let command = Command::Calls(call.remaining(), self.guard.clone(), calls.into());
        let unsent = match tokio::time::timeout(call.remaining(), self.commands.send(command)).await
        {
            Ok(sent) => sent.err().map(|_| FleetError::Closed),
            Err(_) => Some(FleetError::NotReady),
        };
        if let Some(error) = unsent {
            let fail = |write: Result<_, _>| Ok(write.and(Err(error.clone()))?);
            return writes.into_iter().map(fail).collect();
        }
        // Responses mostly arrive in order, so waiting for the last one first takes a single wakeup.
        let responses = async {
            for (_, response) in writes.iter_mut().flatten().rev() {
                response.await;
            }
        };
        // Limit this wait, so that one slow write adds little to the `took` of the others.
        let _ = tokio::time::timeout(RETRY_DELAY.min(call.remaining() / 4), responses).await;
        let finish = |write: Result<(_, MaybeDone<oneshot::Receiver<_>>), FleetError>| async {
            let (request, mut response) = write?;
            let reply = async {
                (&mut response).await;
                Pin::new(&mut response).take_output()?.ok()
            };
            let unknown = FleetError::Unknown { request };
            let reply = call.within(reply).await.flatten().ok_or(unknown)?;
            written(request, call.ended(reply))
        };
        join_group(writes.into_iter().map(finish)).await
    }
}

/// As `join_all`, for the writes of one request. Most are ready at once, so none gets a waker and an allocation of its own.
pub(crate) async fn join_group<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    /// `join_all` polls up to this many futures as a plain list, without an allocation for each.
    const CHUNK: usize = 30;
    let mut futures = futures.peekable();
    let chunks = std::iter::from_fn(|| {
        futures
            .peek()
            .is_some()
            .then(|| join_all(futures.by_ref().take(CHUNK)))
    });
    let chunks: Vec<_> = chunks.collect();
    // Tokio's cooperative scheduling would otherwise make the task yield in the middle of a large group.
    tokio::task::unconstrained(join_all(chunks))
        .await
        .into_iter()
        .flatten()
        .collect()
}

fn encode(
    database: &DatabaseName,
    batch: &Batch,
    options: &WriteOptions,
    ordering: Ordering,
    now: WallTime,
) -> Result<Submission, FleetError> {
    let mode = WriteMode {
        durability: options.durability,
        ordering,
        attempt: options.attempt,
        stale: options.stale,
    };
    let request = batch.request_id().unwrap_or_else(new_request);
    let submission = submit_write(database, request, batch.as_write(), mode, now)
        .map_err(|refusal| FleetError::Refused(refusal.into()))?;
    if let Some(needed) = options.durability.map(Durability::needed)
        && !(1..=MAX_HOLDERS).contains(&needed)
    {
        return Err(FleetError::Durability { needed });
    }
    Ok(submission)
}

fn written(request: RequestId, response: TimedResponse) -> Result<WriteDone, WriteFailure> {
    let TimedResponse { code, answer, took } = response;
    let outcome = Outcome::of(code, &answer);
    let unknown = FleetError::Unknown { request };
    match outcome {
        Outcome::Confirmed => Ok(WriteDone {
            dot: answer.dot,
            ops: decode_outcomes(answer.payload).map_err(|_| unknown)?,
            holders: answer.holders,
            confirmed: answer.reason.is_none(),
            served_by: answer.served_by,
            stale: answer.stale,
            request,
            took,
        }),
        Outcome::Unconfirmed => Err(FleetError::Unconfirmed(Box::new(Unconfirmed {
            dot: answer.dot,
            holders: answer.holders,
            served_by: answer.served_by,
            reason: answer.reason.unwrap_or(UnconfirmedReason::Deadline),
            request,
            took,
        }))
        .into()),
        Outcome::Unknown => Err(unknown.into()),
        Outcome::NotWritten | Outcome::Refused => {
            let error = failure(code, answer).ok_or(unknown)?;
            Err(WriteFailure { error, outcome })
        }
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

    fn response(code: Code) -> CallResponse {
        let outcomes = encode_outcomes(&[OpOutcome::Put]);
        let answer = Answer::plain(PeerId::random(), outcomes);
        CallResponse { code, answer }
    }

    #[tokio::test]
    async fn grouped_writes_end_independently() {
        let (fleet, mut commands) = Fleet::detached();
        let driver = tokio::spawn(async move {
            let Some(Command::Calls(.., calls)) = commands.recv().await else {
                panic!("the writes were not submitted together")
            };
            let replies: Vec<_> = calls.into_iter().map(|it| it.reply).collect();
            let [done, other, lost, slow] = replies.try_into().unwrap();
            done.send(response(Code::Done)).unwrap();
            drop(lost);
            tokio::time::sleep(2 * RETRY_DELAY).await;
            other.send(response(Code::Done)).unwrap();
            slow.send(response(Code::Unconfirmed)).unwrap();
        });
        let batches = [put(1, 1), put(2, 2 << 20), put(3, 1), put(4, 1), put(5, 1)];
        let name = "a".parse().unwrap();
        let results = fleet
            .batches(&name, &batches, WriteOptions::default())
            .await;
        let [
            Ok(done),
            Err(FleetError::Refused(_)),
            Ok(other),
            Err(FleetError::Unknown { request }),
            Err(FleetError::Unconfirmed(slow)),
        ] = &results[..]
        else {
            panic!("{results:?}")
        };
        let requests = [done.request, other.request, *request, slow.request];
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
        let name = "a".parse().unwrap();
        let request = RequestId([1; 16]);
        // The first command fills the queue, so the second is known not to be written.
        for error in [FleetError::Unknown { request }, FleetError::NotReady] {
            assert_eq!(
                fleet.batches(&name, &[put(1, 1)], options).await,
                [Err(error)]
            );
        }
    }
}
