//! The two halves of a sync stream: one reads, decodes and verifies, one writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use crdt::snapshot::Chunk;
use futures::future::AbortHandle;
use futures::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter,
};
use kvdb_proto::replication::internal::catch_up::{AnyFrame, CatchUpFrame};
use kvdb_proto::replication::limits::{
    ALL_WRITE_QUEUES_BYTES, BLOCKS_FRAME_BYTES, FAREWELL, FRAME_TIMEOUT, HELLO_TIMEOUT,
    MAX_FRAME_ENTRIES, PEER_QUEUE_BYTES, PEER_UNMERGED_BYTES, WRITE_QUEUE_BYTES, WRITE_TIMEOUT,
};
use kvdb_proto::replication::wire::{Frame, SnapshotFrame, WireError, frame_len, header};
use libp2p::PeerId;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::EventLoop;
use super::slow_frames::{Progress, SlowFrames};
use super::verifier::BlockVerifier;

/// Written blocks are reported to the driver in steps of this size, because each report wakes it. The unreported remainder is too small to
/// fill the peer's queue.
const REPORT_BYTES: usize = PEER_QUEUE_BYTES / 8;

/// The part of a writer's buffer that is kept for the next frame.
const KEPT_BUFFER_BYTES: usize = 4 << 10;
/// Frames up to this size reuse the buffer of the last one, unless a block still refers to it.
const SMALL_FRAME_BYTES: usize = 1 << 10;
/// Initial buffer size for a frame; enough for a typical frame of small blocks.
const INITIAL_BUFFER_BYTES: usize = BLOCKS_FRAME_BYTES + (4 << 10);
/// Bytes that must arrive per [`FRAME_TIMEOUT`], since many peers may share 64 kbit/s. A per-frame timeout
/// would stop large blocks on slow links; a per-byte timeout would let a trickling peer hold a
/// stream and its buffer for days.
const PIECE_BYTES: usize = 16 << 10;

/// The least memory charged for a catch-up frame, whose positions grow when they are decoded.
const CATCH_UP_BYTES: usize = 256 << 10;

/// A stream event. Blocks hold part of their peer's memory budget until merged.
pub(super) type StreamEvent = kvdb_proto::replication::machine::StreamEvent<OwnedSemaphorePermit>;

/// Why reading ended.
#[derive(Debug, Error)]
enum ReadError {
    #[error("closed by the peer")]
    Closed,
    #[error("closed by the peer within a frame")]
    Cut,
    #[error("the peer stalled for {0:?} within a frame or before its Hello")]
    Slow(Duration),
    #[error("{0}")]
    Io(std::io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// The driver's handle to a stream. Dropping it flushes the queue and closes the stream.
#[derive(Debug)]
pub(super) struct Link {
    /// Bytes of multi-frame version vectors queued since the queue was last empty. They are queued at
    /// once, so only the limit for all links applies to them.
    vector_bytes: AtomicUsize,
    /// If set, the next frame is not written until this receiver resolves.
    pub(super) pause: parking_lot::Mutex<Option<oneshot::Receiver<()>>>,
    frames: mpsc::UnboundedSender<UnwrittenFrame>,
    queued: Arc<AtomicUsize>,
    /// Bytes queued on all links together.
    all: Arc<AtomicUsize>,
    reader: AbortHandle,
    pub(super) progress: Progress,
    /// Set this to grant a blocked write another [`WRITE_TIMEOUT`].
    pub(super) has_moved: Arc<AtomicBool>,
    /// Dropping this starts the writer's flush timeout.
    _alive: oneshot::Sender<()>,
}

/// The peer's write queue has reached its limit.
#[derive(Debug, Error)]
#[error(
    "{queued} bytes are queued for a peer that is not reading, the limit is {WRITE_QUEUE_BYTES}"
)]
pub(super) struct QueueFull {
    queued: usize,
}

/// A frame in a link's write queue.
#[derive(Debug)]
struct UnwrittenFrame {
    frame: AnyFrame,
    counted: Queued,
}

/// Counts a frame's bytes as queued until the frame is written or discarded.
#[derive(Debug)]
struct Queued {
    pause: Option<oneshot::Receiver<()>>,
    bytes: usize,
    in_link: Arc<AtomicUsize>,
    in_all: Arc<AtomicUsize>,
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.in_link.fetch_sub(self.bytes, Ordering::Relaxed);
        self.in_all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Carries stream events to the driver.
pub(super) type Reports = mpsc::Sender<StreamReport>;

/// Where a stream's events go, and how they are tagged.
pub(super) struct StreamReporter {
    pub(super) peer: PeerId,
    pub(super) epoch: u64,
    pub(super) reports: Reports,
}

/// A report, and the stream that it comes from.
#[derive(Debug)]
pub(super) struct StreamReport {
    pub(super) peer: PeerId,
    pub(super) epoch: u64,
    pub(super) report: Report,
}

#[derive(Debug)]
pub(super) enum Report {
    Sync(StreamEvent),
    /// A catch-up frame. The permit holds part of its peer's memory budget until the driver has handled the frame.
    CatchUp(crdt::DatabaseId, CatchUpFrame, OwnedSemaphorePermit),
}

impl Link {
    pub(super) fn start<S>(
        event_loop: &EventLoop,
        stream: S,
        reporter: StreamReporter,
        verifier: Arc<BlockVerifier>,
        all: Arc<AtomicUsize>,
    ) -> Self
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let StreamReporter {
            peer,
            epoch,
            reports,
        } = reporter;
        let (reading, writing) = stream.split();
        let (frames, queue) = mpsc::unbounded_channel();
        let has_moved = Arc::new(AtomicBool::new(false));
        let writer = Writer {
            has_moved: Arc::clone(&has_moved),
            reports: reports.clone(),
            peer,
            epoch,
        };
        let (alive, gone) = oneshot::channel();
        event_loop.serve(peer, writer.run(BufWriter::new(writing), queue, gone));
        let reading = SlowFrames::new(BufReader::with_capacity(64 << 10, reading));
        let progress = reading.progress();
        let reader = event_loop.serve(peer, async move {
            if let Err(error) = read(reading, peer, epoch, &reports, &verifier).await {
                let event = match error {
                    ReadError::Wire(error) => StreamEvent::Garbage(error.to_string()),
                    error => StreamEvent::Ended(error.to_string()),
                };
                let report = Report::Sync(event);
                // Fails only if the driver has stopped.
                let _ = reports
                    .send(StreamReport {
                        peer,
                        epoch,
                        report,
                    })
                    .await;
            }
        });
        Self {
            frames,
            queued: Arc::default(),
            vector_bytes: AtomicUsize::new(0),
            pause: None.into(),
            all,
            reader,
            progress,
            has_moved,
            _alive: alive,
        }
    }

    /// Bytes queued for the peer.
    pub(super) fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    /// Queues a frame; never waits.
    ///
    /// # Errors
    /// When the peer does not read.
    pub(super) fn send(&self, frame: impl Into<AnyFrame>) -> Result<(), QueueFull> {
        let frame = frame.into();
        let bytes = frame.size_hint();
        let queued = self.queued.fetch_add(bytes, Ordering::Relaxed);
        self.all.fetch_add(bytes, Ordering::Relaxed);
        let counted = Queued {
            pause: self.pause.lock().take(),
            bytes,
            in_link: Arc::clone(&self.queued),
            in_all: Arc::clone(&self.all),
        };
        if queued == 0 {
            self.vector_bytes.store(0, Ordering::Relaxed);
        }
        let entries = match &frame {
            AnyFrame::Sync(Frame::HaveList { entries, .. }) => entries.len(),
            AnyFrame::Sync(Frame::Ack { durable, .. }) => durable.len(),
            _ => 0,
        };
        if entries == MAX_FRAME_ENTRIES {
            self.vector_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        if queued > WRITE_QUEUE_BYTES + self.vector_bytes.load(Ordering::Relaxed) {
            return Err(QueueFull { queued });
        }
        // Fails only if the writer has ended, which it reports itself.
        let _ = self.frames.send(UnwrittenFrame { frame, counted });
        Ok(())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// The peer with the longest queue and its size, if all queues together exceed
/// [`ALL_WRITE_QUEUES_BYTES`]. `all` includes dropped links that are still flushing; to avoid
/// cascading disconnects, the live links must exceed the limit by themselves.
pub(super) fn longest_queue(links: &BTreeMap<PeerId, Link>, all: usize) -> Option<(PeerId, usize)> {
    // The first check avoids summing the queues for every frame.
    if all <= ALL_WRITE_QUEUES_BYTES
        || links.values().map(Link::queued).sum::<usize>() <= ALL_WRITE_QUEUES_BYTES
    {
        return None;
    }
    links
        .iter()
        .map(|(peer, link)| (*peer, link.queued()))
        .max_by_key(|(_, queued)| *queued)
}

struct Writer {
    has_moved: Arc<AtomicBool>,
    reports: Reports,
    peer: PeerId,
    epoch: u64,
}

impl Writer {
    async fn run<W: AsyncWrite + Unpin>(
        self,
        mut stream: W,
        mut frames: mpsc::UnboundedReceiver<UnwrittenFrame>,
        gone: oneshot::Receiver<()>,
    ) {
        let late = async {
            // The sender never sends, so this resolves when the link is dropped.
            let _ = gone.await;
            tokio::time::sleep(FAREWELL).await;
        };
        let end = tokio::select! {
            end = self.write(&mut stream, &mut frames) => end,
            () = late => return,
        };
        if let Err(error) = end {
            self.report(StreamEvent::Ended(error.to_string())).await;
        }
    }

    async fn report(&self, event: StreamEvent) {
        let report = StreamReport {
            peer: self.peer,
            epoch: self.epoch,
            report: Report::Sync(event),
        };
        let _ = self.reports.send(report).await;
    }

    async fn write<W: AsyncWrite + Unpin>(
        &self,
        stream: &mut W,
        frames: &mut mpsc::UnboundedReceiver<UnwrittenFrame>,
    ) -> std::io::Result<()> {
        let mut unreported = 0;
        let mut body = crdt::codec::cbor::Writer::default();
        while let Some(UnwrittenFrame { frame, mut counted }) = frames.recv().await {
            if let Some(pause) = counted.pause.take() {
                self.patiently(stream.flush()).await?;
                drop(pause.await);
            }
            let size = counted.bytes;
            if size > KEPT_BUFFER_BYTES {
                body = crdt::codec::cbor::Writer::with_capacity(size);
            }
            frame.write(&mut body);
            let header = header(body.as_slice()).map_err(std::io::Error::other)?;
            for mut left in [header.as_slice(), body.as_slice()] {
                while !left.is_empty() {
                    let written = self.patiently(stream.write(left)).await?;
                    if written == 0 {
                        return Err(std::io::ErrorKind::WriteZero.into());
                    }
                    left = left.get(written..).unwrap_or_default();
                }
            }
            body.reset(KEPT_BUFFER_BYTES);
            drop(counted);
            if frames.is_empty() {
                self.patiently(stream.flush()).await?;
            }
            if matches!(
                frame,
                AnyFrame::Sync(Frame::Blocks { .. }) | AnyFrame::Packed(_)
            ) {
                unreported += size;
            }
            if unreported >= REPORT_BYTES {
                let event = StreamEvent::Written(std::mem::take(&mut unreported));
                self.report(event).await;
            }
        }
        self.patiently(stream.close()).await
    }

    async fn patiently<T>(
        &self,
        io: impl Future<Output = std::io::Result<T>>,
    ) -> std::io::Result<T> {
        let mut io = std::pin::pin!(io);
        loop {
            self.has_moved.store(false, Ordering::Relaxed);
            if let Ok(result) = timeout(WRITE_TIMEOUT, &mut io).await {
                return result;
            }
            if !self.has_moved.load(Ordering::Relaxed) {
                return Err(std::io::Error::new(
                    std::io::ErrorKind::TimedOut,
                    format!("writing to the peer timed out after {WRITE_TIMEOUT:?}"),
                ));
            }
        }
    }
}

async fn read<R: AsyncRead + Unpin>(
    mut stream: SlowFrames<R>,
    peer: PeerId,
    epoch: u64,
    reports: &Reports,
    verifier: &BlockVerifier,
) -> Result<(), ReadError> {
    let room = Arc::new(Semaphore::new(PEER_UNMERGED_BYTES));
    let mut wait = Some(HELLO_TIMEOUT);
    let mut spare = BytesMut::new();
    loop {
        let body = read_body(&mut spare, &mut stream, wait.take(), FRAME_TIMEOUT).await?;
        stream.frame_ended();
        let permits = u32::try_from(body.len().max(CATCH_UP_BYTES)).unwrap_or(u32::MAX);
        let frame = match AnyFrame::decode(body)? {
            AnyFrame::Sync(frame) | AnyFrame::Packed(frame) => frame,
            AnyFrame::CatchUp(database, frame) => {
                let Ok(permit) = Arc::clone(&room).acquire_many_owned(permits).await else {
                    return Ok(());
                };
                let report = Report::CatchUp(database, frame, permit);
                if reports
                    .send(StreamReport {
                        peer,
                        epoch,
                        report,
                    })
                    .await
                    .is_err()
                {
                    return Ok(());
                }
                continue;
            }
        };
        let event = match frame {
            Frame::Snapshot(database, SnapshotFrame::Chunk { name, hash, bytes }) => {
                let permits = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
                let Ok(permit) = Arc::clone(&room).acquire_many_owned(permits).await else {
                    return Ok(());
                };
                let verdict =
                    crate::task::spawn_blocking(move || Chunk::verify(&database, hash, bytes))
                        .await;
                match verdict {
                    Ok(Ok(chunk)) => StreamEvent::Chunk(database, name, chunk, permit),
                    Ok(Err(error)) => StreamEvent::Garbage(format!("a bad snapshot: {error}")),
                    Err(error) => StreamEvent::Garbage(error.to_string()),
                }
            }
            Frame::Blocks { database, blocks } => {
                let bytes: usize = blocks.iter().map(Bytes::len).sum();
                let permits = u32::try_from(bytes.min(PEER_UNMERGED_BYTES)).unwrap_or(u32::MAX);
                // Backpressure: stop reading while the engine is behind.
                let Ok(permit) = Arc::clone(&room).acquire_many_owned(permits).await else {
                    return Ok(());
                };
                match verifier.verify(blocks).await {
                    Ok(blocks) => StreamEvent::Blocks(database, blocks, permit),
                    Err(error) => StreamEvent::Garbage(error),
                }
            }
            frame => StreamEvent::Frame(frame),
        };
        let report = Report::Sync(event);
        if reports
            .send(StreamReport {
                peer,
                epoch,
                report,
            })
            .await
            .is_err()
        {
            return Ok(());
        }
    }
}

async fn read_exact<R: AsyncRead + Unpin>(
    stream: &mut R,
    bytes: &mut [u8],
) -> Result<(), ReadError> {
    stream
        .read_exact(bytes)
        .await
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => ReadError::Cut,
            _ => ReadError::Io(error),
        })
}

async fn within<T>(
    limit: Duration,
    read: impl Future<Output = Result<T, ReadError>>,
) -> Result<T, ReadError> {
    timeout(limit, read)
        .await
        .unwrap_or(Err(ReadError::Slow(limit)))
}

/// The next buffer size: double the bytes received, so a peer must send half of the memory it
/// occupies.
fn buffer_size(come: usize, len: usize) -> usize {
    len.min(INITIAL_BUFFER_BYTES.max(2 * come))
}

/// Reads one frame. Idle time between frames is unlimited; within a frame, the header and each
/// [`PIECE_BYTES`] must arrive within `time_limit`.
async fn read_body<R: AsyncRead + Unpin>(
    spare: &mut BytesMut,
    stream: &mut R,
    first_byte: Option<Duration>,
    time_limit: Duration,
) -> Result<Bytes, ReadError> {
    let mut first = [0; 1];
    let mut others = [0; 3];
    let read = stream.read(&mut first);
    let read = match first_byte {
        Some(limit) => timeout(limit, read)
            .await
            .map_err(|_| ReadError::Slow(limit))?,
        None => read.await,
    };
    if read.map_err(ReadError::Io)? == 0 {
        return Err(ReadError::Closed);
    }
    let beginning = async {
        stream
            .read_exact(&mut others)
            .await
            .map_err(|_| ReadError::Cut)?;
        let [a] = first;
        let [b, c, d] = others;
        let len = frame_len([a, b, c, d])?;
        if len <= SMALL_FRAME_BYTES {
            if !spare.try_reclaim(len) {
                *spare = BytesMut::with_capacity(len);
            }
            spare.resize(len, 0);
            return read_exact(&mut *stream, spare).await.map(|()| None);
        }
        Ok(Some(len))
    };
    let Some(len) = within(time_limit, beginning).await? else {
        return Ok(spare.split().freeze());
    };
    let mut body: Vec<u8> = Vec::new();
    while body.len() < len {
        let come = body.len();
        let room = buffer_size(come, len);
        // `resize` alone might allocate twice as much.
        body.reserve_exact(room - come);
        body.resize(room, 0);
        for piece in body
            .get_mut(come..)
            .unwrap_or_default()
            .chunks_mut(PIECE_BYTES)
        {
            within(time_limit, read_exact(stream, piece)).await?;
        }
    }
    Ok(body.into())
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll};

    use futures::{StreamExt as _, TryStreamExt as _};
    use kvdb_proto::replication::limits::MAX_FRAME_BYTES;
    use kvdb_proto::replication::testing::{ToyEngine, database};
    use kvdb_proto::replication::wire::Hello;

    use super::*;

    fn framed(body: &[u8]) -> Vec<u8> {
        [&header(body).unwrap()[..], body].concat()
    }

    async fn from(bytes: &[u8]) -> Result<Bytes, ReadError> {
        read_body(
            &mut BytesMut::new(),
            &mut futures::io::Cursor::new(bytes.to_vec()),
            Some(HELLO_TIMEOUT),
            FRAME_TIMEOUT,
        )
        .await
    }

    /// A link that takes so long for each piece.
    fn link(pieces: Vec<Vec<u8>>, each: Duration) -> impl AsyncRead + Unpin {
        let pieces = futures::stream::iter(pieces).then(move |piece| async move {
            tokio::time::sleep(each).await;
            Ok::<_, std::io::Error>(piece)
        });
        Box::pin(pieces.into_async_read())
    }

    /// Says nothing and takes nothing.
    struct Mute;

    impl AsyncRead for Mute {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut [u8],
        ) -> Poll<std::io::Result<usize>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Mute {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &[u8],
        ) -> Poll<std::io::Result<usize>> {
            Poll::Pending
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
            Poll::Pending
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
            Poll::Pending
        }
    }

    #[tokio::test]
    async fn bad_lengths_and_cut_frames_end_the_stream() {
        let frame = Frame::Hello(Hello {
            version: 1,
            features: 0,
            max_frame_bytes: 1,
            credit_bytes: 1,
        })
        .encode();
        let framed = framed(&frame);
        assert_eq!(from(&framed).await.unwrap(), frame);
        assert!(matches!(from(&[]).await, Err(ReadError::Closed)));
        assert!(matches!(from(&framed[..3]).await, Err(ReadError::Cut)));
        assert!(matches!(
            from(&framed[..framed.len() - 1]).await,
            Err(ReadError::Cut)
        ));
        assert!(matches!(
            from(&(-1_i32).to_be_bytes()).await,
            Err(ReadError::Wire(_))
        ));
        assert!(matches!(from(&[0, 0, 0, 0]).await, Err(ReadError::Wire(_))));
        assert!(matches!(
            from(&[0x7f, 0, 0, 0]).await,
            Err(ReadError::Wire(_))
        ));
    }

    #[tokio::test]
    async fn frames_of_all_lengths_arrive_as_they_were() {
        for len in [
            1,
            INITIAL_BUFFER_BYTES,
            INITIAL_BUFFER_BYTES + 1,
            2 * INITIAL_BUFFER_BYTES + 1,
            MAX_FRAME_BYTES,
        ] {
            let body: Vec<u8> = (0..len).map(|n| n.to_le_bytes()[n % 3]).collect();
            assert!(from(&framed(&body)).await.unwrap() == body, "{len} bytes");
        }
    }

    #[tokio::test]
    async fn a_block_of_four_mib_gets_through_a_link_of_one_mbit_a_second() {
        // Everything goes so many times as fast.
        let faster = 5;
        let body = vec![7; 4 << 20];
        let pieces = framed(&body).chunks(64 << 10).map(<[u8]>::to_vec).collect();
        let each = Duration::from_secs(64 << 10) / 125_000 / faster;
        let read = read_body(
            &mut BytesMut::new(),
            &mut link(pieces, each),
            None,
            FRAME_TIMEOUT / faster,
        )
        .await;
        assert!(read.unwrap() == body);
    }

    #[tokio::test]
    async fn frame_gets_through_a_link_that_several_peers_share() {
        // A piece takes a seventh of the limit, so 128 KiB exceed it.
        let body = vec![7; 256 << 10];
        let each = Duration::from_millis(150);
        let pieces = framed(&body).chunks(16 << 10).map(<[u8]>::to_vec).collect();
        let read = read_body(
            &mut BytesMut::new(),
            &mut link(pieces, each),
            None,
            7 * each,
        )
        .await;
        assert!(read.unwrap() == body);
    }

    #[tokio::test]
    async fn trickling_peer_times_out_anywhere_in_a_frame() {
        let framed = framed(&vec![7; 1 << 20]);
        for at in [1, 1 << 19] {
            let (fast, slow) = framed.split_at(at);
            let pieces = std::iter::once(fast)
                .chain(slow.chunks(1).take(100))
                .map(<[u8]>::to_vec)
                .collect();
            let read = read_body(
                &mut BytesMut::new(),
                &mut link(pieces, Duration::from_millis(10)),
                None,
                Duration::from_millis(200),
            )
            .await;
            assert!(matches!(read, Err(ReadError::Slow(_))), "{read:?}");
        }
    }

    #[test]
    fn frame_buffer_is_at_most_twice_the_bytes_received() {
        assert_eq!(buffer_size(0, 100), 100);
        assert_eq!(buffer_size(0, 4 << 20), INITIAL_BUFFER_BYTES);
        assert_eq!(buffer_size(64 << 10, 4 << 20), 128 << 10);
        assert_eq!(buffer_size(3 << 20, 4 << 20), 4 << 20);
    }

    #[tokio::test]
    async fn write_queue_is_bounded_and_times_out() {
        let (reports, _events) = mpsc::channel(1);
        let all = Arc::new(AtomicUsize::new(0));
        let link = Link::start(
            &EventLoop::start(),
            Mute,
            StreamReporter {
                peer: PeerId::random(),
                epoch: 1,
                reports,
            },
            Arc::default(),
            Arc::clone(&all),
        );
        let frame = Frame::Blocks {
            database: database("d"),
            blocks: vec![Bytes::from(vec![0_u8; 1 << 20])],
        };
        for _ in 0..=WRITE_QUEUE_BYTES / frame.size_hint() {
            link.send(frame.clone()).unwrap();
            // What the writer has in its hands waits as well.
            tokio::task::yield_now().await;
        }
        let refused = link.send(frame).unwrap_err();
        assert!(
            refused.to_string().contains(&WRITE_QUEUE_BYTES.to_string()),
            "{refused}"
        );
        let mine = link.queued();
        let of_all = all.load(Ordering::Relaxed);
        assert!(mine > WRITE_QUEUE_BYTES && of_all == mine);
        drop(link);
        while all.load(Ordering::Relaxed) > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn global_queue_limit_disconnects_only_the_longest_queue() {
        let (reports, _events) = mpsc::channel(1);
        let all = Arc::new(AtomicUsize::new(0));
        let start = || {
            let peer = PeerId::random();
            (
                peer,
                Link::start(
                    &EventLoop::start(),
                    Mute,
                    StreamReporter {
                        peer,
                        epoch: 1,
                        reports: reports.clone(),
                    },
                    Arc::default(),
                    Arc::clone(&all),
                ),
            )
        };
        let mut links: BTreeMap<PeerId, Link> = (0..16).map(|_| start()).collect();
        // All frames share these bytes.
        let bytes = Bytes::from(vec![0_u8; 1 << 20]);
        let frame = |len| Frame::Blocks {
            database: database("d"),
            blocks: vec![bytes.slice(..len)],
        };
        let wrapping = frame(0).size_hint();
        for link in links.values() {
            (0..16).for_each(|_| link.send(frame((1 << 20) - wrapping)).unwrap());
        }
        let given_up =
            |links: &BTreeMap<PeerId, Link>| longest_queue(links, all.load(Ordering::Relaxed));
        assert_eq!(
            (all.load(Ordering::Relaxed), given_up(&links)),
            (ALL_WRITE_QUEUES_BYTES, None)
        );
        let (longest, link) = links.iter().nth(5).unwrap();
        let longest = *longest;
        link.send(frame(0)).unwrap();
        assert_eq!(
            given_up(&links),
            Some((longest, ALL_WRITE_QUEUES_BYTES / 16 + wrapping))
        );
        // Its writer has a little time for what is queued.
        drop(links.remove(&longest));
        tokio::task::yield_now().await;
        assert!(all.load(Ordering::Relaxed) > ALL_WRITE_QUEUES_BYTES);
        assert_eq!(given_up(&links), None);
    }

    #[tokio::test]
    async fn reading_pauses_at_the_unmerged_bytes_limit() {
        let mut engine = ToyEngine::new(1);
        let db = database("d");
        engine.open(db);
        let block = engine.put(db, "/k", &vec![7; 60_000]).0.bytes().clone();
        let room = PEER_UNMERGED_BYTES / block.len();
        let frame = Frame::Blocks {
            database: db,
            blocks: vec![block],
        }
        .encode();
        let stream = futures::io::Cursor::new(framed(&frame).repeat(room + 10));
        let (reports, mut events) = mpsc::channel(room + 10);
        let verifier = BlockVerifier::default();
        // Without tokio's budget it goes on until it has to wait.
        let reader = tokio::task::coop::unconstrained(read(
            SlowFrames::new(stream),
            PeerId::random(),
            1,
            &reports,
            &verifier,
        ));
        let mut reader = pin!(reader);
        assert!(futures::poll!(reader.as_mut()).is_pending());
        let mut waiting: Vec<_> = std::iter::from_fn(|| events.try_recv().ok()).collect();
        assert_eq!(waiting.len(), room);
        // One is merged, and one more is read.
        waiting.pop();
        assert!(futures::poll!(reader.as_mut()).is_pending());
        waiting.extend(std::iter::from_fn(|| events.try_recv().ok()));
        assert_eq!(waiting.len(), room);
        drop(waiting);
        assert!(matches!(reader.await, Err(ReadError::Closed)));
    }

    #[tokio::test]
    async fn forged_blocks_are_rejected() {
        let verifier = BlockVerifier::default();
        assert!(
            verifier
                .verify(vec![Bytes::from_static(b"no block")])
                .await
                .is_err()
        );
        let mut engine = ToyEngine::new(1);
        let db = database("d");
        engine.open(db);
        let good: Vec<Bytes> = (0..10)
            .map(|i| engine.put(db, &format!("/k{i}"), b"v").0.bytes().clone())
            .collect();
        assert_eq!(verifier.verify(good.clone()).await.unwrap().len(), 10);
        let mut bad = good;
        let mut last = bad[9].to_vec();
        *last.last_mut().unwrap() ^= 1;
        bad[9] = last.into();
        assert!(verifier.verify(bad).await.is_err());
    }

    #[tokio::test]
    async fn a_version_vector_may_exceed_the_queue_of_one_link() {
        let (reports, _events) = mpsc::channel(1);
        let link = Link::start(
            &EventLoop::start(),
            Mute,
            StreamReporter {
                peer: PeerId::random(),
                epoch: 1,
                reports,
            },
            Arc::default(),
            Arc::default(),
        );
        let part = Frame::Ack {
            database: database("d"),
            consumed: 0,
            durable: vec![(crdt::ReplicaId([1; 16]), 1); MAX_FRAME_ENTRIES],
        };
        while link.queued() <= WRITE_QUEUE_BYTES {
            link.send(part.clone()).unwrap();
        }
        assert!(link.send(Frame::Open(database("e"))).is_ok());
    }
}
