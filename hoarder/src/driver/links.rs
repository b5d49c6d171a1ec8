//! Streams between members. Each member opens its own outbound stream.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use crdt::Backoff;
use futures::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter,
};
use futures::stream::StreamExt as _;
use hoarder_proto::controller::Input;
use hoarder_proto::internal::HOLD_PROTOCOL;
use hoarder_proto::wire::{DeltaCodec, Frame, frame_len, header};
use kvdb::PeerId;
use kvdb::internal::EventLoop;
use kvdb::net::{Stream, Streams};
use parking_lot::RwLock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::{Event, now};
use crate::limits::{MAX_WAITING_FRAME_BYTES, MAX_WAITING_FRAMES};

/// The protocol between members. Release 0.2.0 uses the same name, so both directions first check the peer's release.
const FLEET: &str = "/kvdb/fleet/2";
/// A stream that accepts no frame for this long is reopened.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff between attempts to open a stream.
const REOPEN: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));

/// Counts dropped outbound frames. Requesters retry.
#[derive(Debug, Default)]
pub(crate) struct DroppedFrames {
    full: AtomicU64,
    unreached: AtomicU64,
}

impl DroppedFrames {
    /// Frames dropped because the queue was full, and because the member was unreachable.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (
            self.full.load(Ordering::Relaxed),
            self.unreached.load(Ordering::Relaxed),
        )
    }

    fn unreached(&self) {
        self.unreached.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
enum Payload {
    Encoded(Bytes),
    /// Encoded once the stream is known. Its version vector shares the controller's memory.
    Deferred(Box<Frame>),
}

struct QueuedFrame {
    frame: Payload,
    since: Instant,
    /// The frame's share of the byte budget.
    budget: OwnedSemaphorePermit,
}

/// One member's outbound queue, bounded in frames and bytes.
#[derive(Debug)]
struct Outbox {
    queue: mpsc::Sender<QueuedFrame>,
    budget: Arc<Semaphore>,
    lost: Arc<DroppedFrames>,
}

impl Outbox {
    fn new(lost: Arc<DroppedFrames>) -> (Self, mpsc::Receiver<QueuedFrame>) {
        let (queue, frames) = mpsc::channel(MAX_WAITING_FRAMES);
        let outbox = Self {
            queue,
            budget: Arc::new(Semaphore::new(MAX_WAITING_FRAME_BYTES)),
            lost,
        };
        (outbox, frames)
    }

    fn offer(&self, frame: Payload) {
        let bytes = match &frame {
            Payload::Encoded(bytes) => u32::try_from(bytes.len()).unwrap_or(u32::MAX),
            Payload::Deferred(_) => 0,
        };
        let budget = Arc::clone(&self.budget).try_acquire_many_owned(bytes);
        let queued = |budget| QueuedFrame {
            frame,
            since: now(),
            budget,
        };
        if !budget.is_ok_and(|budget| self.queue.try_send(queued(budget)).is_ok()) {
            self.lost.full.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The outbound queues to all other members.
#[derive(Debug)]
pub(super) struct Links {
    queues: BTreeMap<PeerId, Outbox>,
    event_loop: EventLoop,
    streams: Streams,
    lost: Arc<DroppedFrames>,
    /// The peers whose inbound streams are accepted.
    members: Arc<RwLock<BTreeSet<PeerId>>>,
}

impl Links {
    /// Accepts members' streams. Outbound streams open on demand.
    pub(super) fn start(
        streams: Streams,
        event_loop: EventLoop,
        members: BTreeSet<PeerId>,
        events: mpsc::Sender<Event>,
        lost: &Arc<DroppedFrames>,
    ) -> Option<Self> {
        let ended = events.clone();
        let incoming = streams.accept_queued(FLEET)?;
        let mut incoming = Box::pin(incoming.take_until(async move { ended.closed().await }));
        let peers = streams.clone();
        let allowed = Arc::new(RwLock::new(members.clone()));
        let known = Arc::clone(&allowed);
        let parts = event_loop.clone();
        kvdb::task::spawn(async move {
            let mut readers: BTreeMap<PeerId, futures::future::AbortHandle> = BTreeMap::new();
            while let Some((peer, stream)) = incoming.next().await {
                if !known.read().contains(&peer) {
                    tracing::warn!(%peer, "rejecting a stream from a non-member");
                    continue;
                }
                // Keep only the newest stream of each member.
                let reader = parts.serve(peer, read(peer, peers.clone(), stream, events.clone()));
                if let Some(before) = readers.insert(peer, reader) {
                    before.abort();
                }
            }
        });
        let mut links = Self {
            queues: BTreeMap::new(),
            event_loop,
            streams,
            lost: Arc::clone(lost),
            members: allowed,
        };
        for peer in members {
            links.add(peer);
        }
        Some(links)
    }

    /// Starts sending to a member, and accepts its streams.
    pub(super) fn add(&mut self, peer: PeerId) {
        self.queues.entry(peer).or_insert_with(|| {
            let (outbox, frames) = Outbox::new(Arc::clone(&self.lost));
            let lost = Arc::clone(&self.lost);
            self.event_loop
                .serve(peer, write(peer, self.streams.clone(), frames, lost));
            outbox
        });
        self.members.write().insert(peer);
    }

    pub(super) fn send(&self, peer: PeerId, frame: &Frame) {
        if let Some(queue) = self.queues.get(&peer) {
            queue.offer(if DeltaCodec::compresses(frame) {
                Payload::Deferred(Box::new(frame.clone()))
            } else {
                Payload::Encoded(frame.encode())
            });
        }
    }

    pub(super) fn all(&self, frame: &Frame) {
        let bytes = frame.encode();
        for queue in self.queues.values() {
            queue.offer(Payload::Encoded(bytes.clone()));
        }
    }
}

/// Reads a frame; `None` at the end of the stream or on invalid framing.
pub(crate) async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> Option<Bytes> {
    let mut head = [0; 4];
    stream.read_exact(&mut head).await.ok()?;
    let len = frame_len(head).ok()?;
    // Grow the buffer as bytes arrive, so that a length prefix alone cannot cause a large allocation.
    let mut body = vec![0; len.min(8 << 10)];
    stream.read_exact(&mut body).await.ok()?;
    if body.len() < len {
        let mut rest = stream.take((len - body.len()) as u64);
        rest.read_to_end(&mut body).await.ok()?;
    }
    (body.len() == len).then(|| body.into())
}

/// Writes a frame, which may stay in the writer's buffer.
pub(crate) async fn put(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    stream
        .write_all(&header(frame).map_err(io::Error::other)?)
        .await?;
    stream.write_all(frame).await
}

/// Writes a frame and flushes it.
pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    put(stream, frame).await?;
    stream.flush().await
}

async fn read(peer: PeerId, streams: Streams, stream: Stream, events: mpsc::Sender<Event>) {
    if !streams.runs_0_5_or_later(peer, HOLD_PROTOCOL).await {
        return;
    }
    let mut stream = BufReader::new(stream);
    let mut codec = DeltaCodec::default();
    while let Some(body) = receive(&mut stream).await {
        match codec.decode(body) {
            Ok(None) => {}
            Ok(Some(frame)) => {
                if events.send(Input::Frame(peer, frame).into()).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::warn!(%peer, %error, "fleet protocol error on a member's stream");
                break;
            }
        }
    }
    let _ = events.send(Input::Down(peer).into()).await;
}

/// Whether a queued frame has expired. A late call could overwrite what its caller wrote after
/// timing out.
fn is_old(waited: Duration) -> bool {
    waited > WRITE_TIMEOUT
}

/// An open stream to a member.
struct Outbound {
    stream: BufWriter<Stream>,
    codec: DeltaCodec,
}

impl Outbound {
    /// Waits for discovery to connect the member.
    async fn open(streams: &Streams, peer: PeerId) -> Self {
        let mut backoff = REOPEN;
        loop {
            if streams.runs_0_5_or_later(peer, HOLD_PROTOCOL).await
                && let Some(stream) = streams.open_concurrently(peer, FLEET).await
            {
                let stream = BufWriter::new(stream);
                let codec = DeltaCodec::default();
                return Self { stream, codec };
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn send(&mut self, payload: Payload, flush: bool) -> io::Result<()> {
        let (encoded, compressed) = match payload {
            Payload::Encoded(bytes) => (Some(bytes), Vec::new()),
            Payload::Deferred(frame) => (None, self.codec.encode(*frame)),
        };
        for message in encoded.into_iter().chain(compressed) {
            timeout(WRITE_TIMEOUT, put(&mut self.stream, &message)).await??;
        }
        if flush {
            timeout(WRITE_TIMEOUT, self.stream.flush()).await??;
        }
        Ok(())
    }
}

async fn write(
    peer: PeerId,
    streams: Streams,
    mut frames: mpsc::Receiver<QueuedFrame>,
    lost: Arc<DroppedFrames>,
) {
    let mut stream: Option<Outbound> = None;
    while let Some(QueuedFrame {
        frame,
        since,
        budget: _budget,
    }) = frames.recv().await
    {
        if is_old(since.elapsed()) {
            lost.unreached();
            // Earlier frames that are still buffered have expired too, so drop the stream instead of flushing them later.
            stream.take_if(|open| !open.stream.buffer().is_empty());
            continue;
        }
        if stream.is_none() {
            let left = WRITE_TIMEOUT.saturating_sub(since.elapsed());
            stream = timeout(left, Outbound::open(&streams, peer)).await.ok();
        }
        let Some(open) = stream.as_mut() else {
            lost.unreached();
            continue;
        };
        if open.send(frame, frames.is_empty()).await.is_err() {
            lost.unreached();
            stream = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MAX_FRAME_BYTES;

    fn lost_of(frames: usize, bytes: usize) -> u64 {
        let lost = Arc::new(DroppedFrames::default());
        let (outbox, _frames) = Outbox::new(Arc::clone(&lost));
        (0..frames).for_each(|_| outbox.offer(Payload::Encoded(vec![0; bytes].into())));
        lost.counts().0
    }

    #[test]
    fn send_queue_is_bounded_in_frames_and_bytes_and_counts_drops() {
        assert_eq!(
            (
                lost_of(MAX_WAITING_FRAMES, 1),
                lost_of(MAX_WAITING_FRAMES + 1, 1)
            ),
            (0, 1)
        );
        let piece = MAX_WAITING_FRAME_BYTES / 8;
        assert_eq!((lost_of(8, piece), lost_of(9, piece)), (0, 1));
        assert_eq!(lost_of(1, MAX_FRAME_BYTES), 0, "one of the largest fits");
    }

    #[test]
    fn queued_frame_expires_after_the_write_timeout() {
        assert!(!is_old(WRITE_TIMEOUT) && is_old(WRITE_TIMEOUT + Duration::from_millis(1)));
    }

    #[test]
    fn room_is_given_back_once_a_frame_is_written() {
        let lost = Arc::new(DroppedFrames::default());
        let (outbox, mut frames) = Outbox::new(Arc::clone(&lost));
        for _ in 0..3 {
            outbox.offer(Payload::Encoded(vec![0; MAX_WAITING_FRAME_BYTES].into()));
            drop(frames.try_recv().unwrap());
        }
        assert_eq!(lost.counts().0, 0);
    }
}
