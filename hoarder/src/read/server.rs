//! Accepts read requests from other members and streams the responses.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter};
use futures::stream::select;
use futures::{FutureExt as _, StreamExt as _};
use hoarder_proto::internal::{decode_keys, encode_marked};
use hoarder_proto::read::{Query, Request, Response};
use kvdb::PeerId;
use kvdb::internal::Marked;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::{FailureKind, Only, Served, StreamDemand, StreamKind, channels, complete, snapshot};
use crate::driver::{put, receive, send};
use crate::fleet::WeakFleet;
use crate::limits::{
    CONTENDED_LISTING_STALL, CONTENDED_WATCH_STALL, FORWARD_PATIENCE, MAX_DEADLINE, MAX_READERS,
    READER_PAUSE,
};
use crate::{Fleet, FleetError};

pub(super) const PROTOCOL: &str = "/kvdb/fleet-read/1";
/// As [`PROTOCOL`], with [`Only::Backlog`].
pub(super) const BACKLOG_PROTOCOL: &str = "/kvdb/fleet-backlog/1";
/// Records are sent when this buffer fills or no further record is ready.
pub(super) const BUFFER_BYTES: usize = 64 << 10;

/// Limits the large records that this process is sending in multi-key gets to 64 MiB, in units of [`BUFFER_BYTES`].
static SENDING: Semaphore = Semaphore::const_new(1_024);

impl Fleet {
    /// Serves the other members until `ended` resolves.
    pub(crate) fn serve_reads(
        &self,
        ended: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), FleetError> {
        let streams = self.reads.streams.clone();
        let incoming = streams.and_then(|streams| {
            let accept = |protocol| {
                let incoming = streams.accept_queued(protocol)?;
                Some(incoming.map(move |(peer, stream)| (protocol, peer, stream)))
            };
            let narrowed = select(accept(snapshot::PROTOCOL)?, accept(BACKLOG_PROTOCOL)?);
            let whole = select(accept(PROTOCOL)?, accept(channels::PROTOCOL)?);
            Some(select(
                whole,
                select(narrowed, accept(channels::SIBLINGS_PROTOCOL)?),
            ))
        });
        let incoming = incoming.ok_or_else(|| FleetError::Start {
            cause: "a fleet is already running on this node".to_owned(),
        })?;
        let fleet = WeakFleet::new(self);
        let slots = Arc::new(Semaphore::new(MAX_READERS));
        kvdb::task::spawn(async move {
            let mut incoming = Box::pin(incoming.take_until(ended));
            while let Some((protocol, peer, stream)) = incoming.next().await {
                let Some(fleet) = fleet.upgrade() else { return };
                let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
                    fleet.reads.stats.lock().overloaded += 1;
                    tracing::warn!(%peer, limit = MAX_READERS, "rejecting a read: too many are in progress");
                    continue;
                };
                kvdb::task::spawn(async move {
                    if let Err(error) = serve(fleet, protocol, peer, stream).await {
                        tracing::debug!(%peer, %error, "a member's read was interrupted");
                    }
                    drop(slot);
                });
            }
        });
        Ok(())
    }

    pub(super) async fn has_member(&self, peer: PeerId) -> Result<bool, FleetError> {
        self.look(move |fleet, _| fleet.membership().is_member(&peer))
            .await
    }
}

async fn serve(
    fleet: Fleet,
    protocol: &str,
    peer: PeerId,
    stream: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    if !fleet.has_member(peer).await.map_err(io::Error::other)? {
        fleet.reads.stats.lock().non_member += 1;
        tracing::warn!(%peer, "rejecting a read from a non-member");
        return Ok(());
    }
    if matches!(protocol, channels::PROTOCOL | channels::SIBLINGS_PROTOCOL) {
        let weak = WeakFleet::new(&fleet);
        drop(fleet);
        return channels::serve(weak, protocol, peer, stream).await;
    }
    fleet.reads.stats.lock().accepted += 1;
    let (mut reader, writer) = stream.split();
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    let frame = timeout(FORWARD_PATIENCE, receive(&mut reader)).await?;
    let frame = frame.ok_or(io::ErrorKind::UnexpectedEof)?;
    // Decode on the blocking pool, because that compiles a listing's patterns.
    let request = kvdb::task::spawn_blocking(|| Request::decode(frame)).await?;
    let request = request.map_err(io::Error::other)?;
    if fleet.predates_0_5(peer) {
        let cause =
            format!("member {peer} is too old for this fleet; upgrade it to 0.5.0 or later");
        let refusal = Response::Failed(FailureKind::Internal.because(cause));
        return send(&mut writer, &refusal.encode(request.version)).await;
    }
    let (only, limit) = if protocol == snapshot::PROTOCOL {
        let frame = timeout(FORWARD_PATIENCE, receive(&mut reader)).await?;
        let frame = frame.ok_or(io::ErrorKind::UnexpectedEof)?;
        let keys = decode_keys(frame).map_err(io::Error::other)?;
        // The requester of a snapshot read never pauses, so a timeout is safe, and releases the snapshot if the requester has stalled.
        (Only::Keys(keys), MAX_DEADLINE)
    } else if protocol == BACKLOG_PROTOCOL {
        (Only::Backlog, Duration::MAX)
    } else {
        (Only::All, Duration::MAX)
    };
    // The requester sends nothing more, so a completed read means that it has gone.
    let mut byte = [0];
    tokio::select! {
        sent = timeout(limit, respond(fleet, &request, &only, &mut writer)) => sent??,
        _ = reader.read(&mut byte) => return Ok(()),
    }
    writer.close().await
}

/// Where the responses to one request go.
pub(super) trait Outlet {
    /// The response may stay in a buffer.
    async fn put(&mut self, response: Bytes) -> io::Result<()>;
    async fn flush_all(&mut self) -> io::Result<()>;
}

impl<W: AsyncWrite + Unpin> Outlet for BufWriter<W> {
    async fn put(&mut self, response: Bytes) -> io::Result<()> {
        put(self, &response).await
    }

    async fn flush_all(&mut self) -> io::Result<()> {
        self.flush().await
    }
}

pub(super) async fn respond(
    fleet: Fleet,
    request: &Request,
    only: &Only,
    writer: &mut impl Outlet,
) -> io::Result<()> {
    let version = request.version;
    let demand = fleet.stream_demand();
    let opened = fleet.open_here(request, only).await;
    // A long read must not keep the member running after its last handle is dropped.
    drop(fleet);
    let (mut response, mut records) = match opened {
        Ok(Served { value, stale, .. }) => (complete(Response::Started { stale }), value),
        Err(mut failure) => {
            // Only this member has stopped, so the requester should keep trying.
            if failure.kind == FailureKind::Closed {
                failure.kind = FailureKind::NotReady;
            }
            writer
                .put(Response::Failed(failure).encode(version))
                .await?;
            return writer.flush_all().await;
        }
    };
    loop {
        let frame = encode_marked(&response, version);
        // Listings and watches have their own limits.
        let units = match request.query {
            Query::GetMany(_) => u32::try_from(frame.len() / BUFFER_BYTES).unwrap_or(u32::MAX),
            _ => 0,
        };
        let Ok(_memory) = SENDING.try_acquire_many(units) else {
            let busy = "the holder is sending too many large values; retry later";
            response = complete(Response::Failed(FailureKind::QueueFull.because(busy)));
            continue;
        };
        unless_stalled(writer.put(frame), request, &demand).await?;
        if matches!(response.event, Response::End | Response::Failed(_)) {
            return unless_stalled(writer.flush_all(), request, &demand).await;
        }
        let next = match records.next().now_or_never() {
            Some(next) => next,
            None => {
                unless_stalled(writer.flush_all(), request, &demand).await?;
                records.next().await
            }
        };
        response = match next {
            Some(Ok(record)) => Marked {
                event: Response::Record(record.event),
                ends_batch: record.ends_batch,
            },
            Some(Err(failure)) => complete(Response::Failed(failure)),
            None => complete(Response::End),
        };
    }
}

/// Fails a write that the requester blocks for too long, or while another read needs its slot.
async fn unless_stalled(
    write: impl Future<Output = io::Result<()>>,
    request: &Request,
    demand: &StreamDemand,
) -> io::Result<()> {
    let (kind, grace) = match request.query {
        Query::Watch(..) => (StreamKind::Watch, CONTENDED_WATCH_STALL),
        _ => (StreamKind::Listing, CONTENDED_LISTING_STALL),
    };
    let stalled = async {
        sleep(grace).await;
        timeout(READER_PAUSE.saturating_sub(grace), demand.wanted(kind)).await
    };
    tokio::select! {
        biased;
        written = write => written,
        _ = stalled => Err(io::ErrorKind::TimedOut.into()),
    }
}
