//! The requester's driver: runs a [`HolderSearch`] and reads responses from other members.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::io::{AsyncWriteExt as _, BufReader};
use futures::stream::{self, BoxStream, StreamExt as _};
use hoarder_proto::internal::{decode_marked, encode_keys};
use hoarder_proto::read::{HolderSearch, Query, Record, Request, Response, Step};
use hoarder_proto::registry::registry_name;
use hoarder_proto::wire::Operation;
use kvdb::internal::Marked;
use kvdb::net::Stream;
use kvdb::{DatabaseName, PeerId};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time;

use super::liveness::Silence;
use super::server::{BACKLOG_PROTOCOL, BUFFER_BYTES, PROTOCOL};
use super::{FailureKind, Only, Opened, ReadFailure, Served, channels, snapshot};
use crate::Fleet;
use crate::driver::{self, put, receive};
use crate::fleet::WeakFleet;
use crate::limits::{FORWARD_PATIENCE, LISTING_GRACE, MAX_FORWARDED_READS, WATCH_GRACE};

/// Attempts to send a request whose stream is reset.
const MAX_SENDS: usize = 4;

impl Fleet {
    /// As [`Fleet::drain`], for any member.
    ///
    /// # Errors
    /// If the peer is not a member, is unreachable or not upgraded, or cannot persist the setting.
    pub async fn drain_member(&self, peer: PeerId, draining: bool) -> Result<(), ReadFailure> {
        if peer == self.me {
            return Ok(self.drain(draining).await?);
        }
        if !self.has_member(peer).await? {
            return Err(FailureKind::NoMember
                .because(format!("{peer} is not a fleet member; see `kvdb members`")));
        }
        let request = Request::new(registry_name(), Query::Drain(draining));
        let abandon = time::sleep(FORWARD_PATIENCE);
        match self
            .open_at(peer, request, &Only::All, MAX_FORWARDED_READS, abandon)
            .await
        {
            Err(failure) if failure.kind == FailureKind::NotReady => {
                Err(failure.kind.because(format!(
                    "member {peer} is unreachable; it must be online to change its drain state"
                )))
            }
            opened => opened.map(drop),
        }
    }

    /// Opens a read on any holder. It is forwarded only while fewer than `limit` forwarded reads are in progress.
    pub(super) async fn open_read(&self, request: Request, limit: usize, only: &Only) -> Opened {
        let name = request.database.clone();
        match self.search(request, &name, limit, only).await {
            Err(failure) => Err(Box::pin(self.diagnosed(&name, failure)).await),
            opened => opened,
        }
    }

    async fn search(
        &self,
        request: Request,
        name: &DatabaseName,
        limit: usize,
        only: &Only,
    ) -> Opened {
        let read = Operation::Read {
            stale: !request.needs_quorum_check(),
            confirmed: request.confirmed && request.needs_quorum_check(),
            payload: Bytes::new(),
        };
        let advice = if request.allows_stale() {
            ""
        } else {
            ", or none has a read quorum; a stale read needs no quorum"
        };
        let started = driver::now();
        let mut search = HolderSearch::new(self.me, request, Duration::ZERO);
        loop {
            let step = search.next(started.elapsed());
            if matches!(step, Step::Remote { .. } | Step::Sleep(_)) && self.is_deserted().await {
                search.isolated();
                continue;
            }
            let attempt = match step {
                Step::Local { request, timeout } => {
                    let opened =
                        time::timeout(timeout, self.open_here(&request, only).boxed()).await;
                    if matches!(&opened, Ok(Err(it)) if it.kind == FailureKind::ReadFailed) {
                        let others = self.look(move |controller, _| {
                            let (id, _) = controller.registry().current(&request.database)?;
                            Some(controller.other_holders(&id))
                        });
                        search.failed(ReadFailure::not_holder(others.await?.unwrap_or_default()));
                    }
                    opened.ok()
                }
                Step::Remote {
                    holder,
                    request,
                    timeout,
                } => {
                    let abandon =
                        time::timeout(timeout, self.failover_due(holder, search.holders()));
                    Some(Box::pin(self.open_at(holder, request, only, limit, abandon)).await)
                }
                Step::Sleep(_) if self.is_futile(name, read.clone()).await => {
                    return Err(FailureKind::NotReady
                        .because(format!("{name} has no ready holder{advice}")));
                }
                Step::Sleep(delay) => {
                    time::sleep(delay).await;
                    None
                }
                Step::Fail(failure) => return Err(failure),
            };
            match attempt {
                Some(Ok(opened)) => return Ok(opened),
                Some(Err(failure)) => search.failed(failure),
                None => {}
            }
        }
    }

    /// Opens a read on another member, unless `abandon` resolves first.
    async fn open_at(
        &self,
        holder: PeerId,
        request: Request,
        only: &Only,
        limit: usize,
        abandon: impl Future,
    ) -> Opened {
        let opened = tokio::select! {
            biased;
            opened = self.exchange(holder, request, only, limit) => opened?,
            _ = abandon => None,
        };
        let mut stats = self.reads.stats.lock();
        let Some(opened) = opened else {
            stats.missed += 1;
            return Err(FailureKind::NotReady.because(format!("member {holder} did not respond")));
        };
        match opened.as_ref().map_err(|failure| &failure.kind) {
            Err(FailureKind::Legacy(_)) => {}
            Err(FailureKind::NotHolder(_) | FailureKind::NotReady) => stats.stale_view += 1,
            _ => stats.answered += 1,
        }
        opened
    }

    /// Whether the member runs a release before 0.5.0.
    pub(crate) fn predates_0_5(&self, member: PeerId) -> bool {
        let streams = self.reads.streams.as_ref();
        streams.is_some_and(|it| it.predates_0_5(member))
    }

    pub(super) fn forwarding_slot(
        &self,
        limit: usize,
    ) -> Result<OwnedSemaphorePermit, ReadFailure> {
        let slots = &self.reads.forwarded;
        match Arc::clone(slots).try_acquire_owned() {
            Ok(slot) if MAX_FORWARDED_READS - slots.available_permits() <= limit => Ok(slot),
            _ => Err(FailureKind::TooManyStreams(limit).because(format!(
                "reached the limit of {limit} concurrent forwarded requests; retry later"
            ))),
        }
    }

    /// Sends the request; `None` if there is no valid response. Fails if this member has no slot for it.
    async fn exchange(
        &self,
        holder: PeerId,
        request: Request,
        only: &Only,
        limit: usize,
    ) -> Result<Option<Opened>, ReadFailure> {
        if self.predates_0_5(holder) {
            return Ok(Some(Err(ReadFailure::legacy(holder))));
        }
        if let Only::Partition(shared)
        | Only::WithSiblings {
            streams: shared, ..
        } = only
        {
            let protocol = match only {
                Only::Partition(_) => channels::PROTOCOL,
                _ => channels::SIBLINGS_PROTOCOL,
            };
            let (mut frames, silence) =
                shared.open(self, holder, protocol, &request, limit).await?;
            let first = frames
                .next()
                .await
                .and_then(|frame| Response::decode(frame).ok());
            if first.is_none()
                && protocol == channels::SIBLINGS_PROTOCOL
                && let Some(mut streams) = self.reads.streams.clone()
                && streams.lacks_protocol(holder, protocol).await
            {
                return Ok(Some(Err(ReadFailure::legacy(holder))));
            }
            return Ok(first.and_then(|first| self.started(holder, first, frames, Some(silence))));
        }
        let slot = self.forwarding_slot(limit)?;
        Ok(match self.send_request(holder, &request, only).await {
            Some(Ok((stream, first))) => {
                let frames = stream::unfold((stream, slot), |(mut stream, slot)| async {
                    Some((receive(&mut stream).await?, (stream, slot)))
                });
                self.started(holder, first, frames.boxed(), None)
            }
            Some(Err(unsupported)) => Some(Err(unsupported)),
            None => None,
        })
    }

    /// The read that begins with this response; `None` if that is invalid.
    fn started(
        &self,
        holder: PeerId,
        first: Response,
        frames: BoxStream<'static, Bytes>,
        silence: Option<watch::Receiver<Silence>>,
    ) -> Option<Opened> {
        let stale = match first {
            Response::Started { stale } => stale,
            Response::Failed(failure) => return Some(Err(failure)),
            _ => return None,
        };
        let remote = RemoteRead {
            frames,
            silence,
            fleet: WeakFleet::new(self),
            holder,
            grace: LISTING_GRACE,
        };
        let records = stream::try_unfold(remote, |mut remote| async {
            Ok(remote.next().await?.map(|record| (record, remote)))
        });
        Some(Ok(Served {
            value: records.boxed(),
            served_by: holder,
            stale,
        }))
    }

    /// Fails with [`FailureKind::Legacy`] if the holder cannot take a request that is narrowed to these keys.
    async fn send_request(
        &self,
        holder: PeerId,
        request: &Request,
        only: &Only,
    ) -> Option<Result<(BufReader<Stream>, Response), ReadFailure>> {
        let (mut protocol, keys) = match only {
            Only::Keys(keys) => {
                let Some(keys) = encode_keys(keys) else {
                    let cause = "the keys do not fit in one request; read fewer at once";
                    return Some(Err(FailureKind::Legacy(vec![holder]).because(cause)));
                };
                (snapshot::PROTOCOL, Some(keys))
            }
            Only::Backlog => (BACKLOG_PROTOCOL, None),
            _ => (PROTOCOL, None),
        };
        let mut streams = self.reads.streams.clone()?;
        for _ in 0..MAX_SENDS {
            let Ok(stream) = streams.open_passive(holder, protocol).await else {
                if protocol != PROTOCOL && streams.lacks_protocol(holder, protocol).await {
                    if keys.is_some() {
                        return Some(Err(ReadFailure::legacy(holder)));
                    }
                    protocol = PROTOCOL;
                }
                continue;
            };
            let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
            let written = async {
                put(&mut stream, &request.encode()).await?;
                if let Some(keys) = &keys {
                    put(&mut stream, keys).await?;
                }
                stream.flush().await
            };
            if written.await.is_ok()
                && let Some(frame) = receive(&mut stream).await
            {
                return Some(Ok((stream, Response::decode(frame).ok()?)));
            }
        }
        None
    }
}

/// A read in progress on another member.
struct RemoteRead {
    /// The response frames. This stream holds the forwarding slot.
    frames: BoxStream<'static, Bytes>,
    /// Present if a shared stream probes the holder.
    silence: Option<watch::Receiver<Silence>>,
    fleet: WeakFleet,
    holder: PeerId,
    /// How long the holder may be unresponsive; short once the read can resume elsewhere.
    grace: Duration,
}

impl RemoteRead {
    async fn next(&mut self) -> Result<Option<Marked<Record>>, ReadFailure> {
        let unresponsive = async {
            match &mut self.silence {
                Some(silence) => drop(silence.wait_for(|it| *it >= Some(self.grace)).await),
                None => self.fleet.unresponsive_for(self.holder, self.grace).await,
            }
        };
        let frame = tokio::select! {
            biased;
            frame = self.frames.next() => frame,
            () = unresponsive => None,
        };
        let interrupted =
            |cause| FailureKind::Interrupted.because(format!("holder {} {cause}", self.holder));
        let invalid = || interrupted("sent an invalid response");
        let frame = frame.ok_or_else(|| interrupted("stopped responding"))?;
        let Marked { event, ends_batch } = decode_marked(frame).map_err(|_| invalid())?;
        match event {
            Response::Record(event) => {
                if matches!(&event, Record::Update(update) if update.cursor.is_some()) {
                    self.grace = WATCH_GRACE;
                }
                Ok(Some(Marked { event, ends_batch }))
            }
            Response::End => Ok(None),
            Response::Failed(failure) => Err(failure),
            Response::Started { .. } => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MAX_READINGS;

    #[test]
    fn forwarded_reads_are_refused_at_the_limit_until_one_ends() {
        let (fleet, _commands) = Fleet::detached();
        for limit in [MAX_READINGS, MAX_FORWARDED_READS] {
            let take = || fleet.forwarding_slot(limit);
            let mut slots: Vec<_> = (0..limit).map(|_| take().unwrap()).collect();
            assert_eq!(take().unwrap_err().kind, FailureKind::TooManyStreams(limit));
            slots.pop();
            assert!(take().is_ok());
        }
    }
}
