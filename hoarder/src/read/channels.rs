//! Multiplexes a *wide* watch, which spans all partitions of a database, over one stream to each holder.
//!
//! A wide watch thus takes one forwarding slot and at most one stream of each connection, like a plain one. Each partition has a
//! channel with its own credit, because a wide watch pauses the partitions that have finished their listing.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use crdt::internal::partition::MAX_PARTITIONS;
use futures::FutureExt as _;
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use futures::io::{BufReader, BufWriter};
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use hoarder_proto::internal::{CHANNEL_CREDIT, CHANNEL_WINDOW, ChannelFrame, channel_cost};
use hoarder_proto::read::{Query, Request};
use kvdb::{PeerId, Streams};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use super::liveness::Silence;
use super::server::{Outlet, respond};
use super::{Only, ReadFailure};
use crate::Fleet;
use crate::driver::{put, receive};
use crate::fleet::WeakFleet;

pub(super) const PROTOCOL: &str = "/kvdb/fleet-watches/1";
/// As [`PROTOCOL`], with [`Only::WithSiblings`]. A watch of a plain database uses it too, with one channel.
pub(super) const SIBLINGS_PROTOCOL: &str = "/kvdb/fleet-siblings/1";
/// Enough for each channel's request, two credits and close.
const MAX_QUEUED_REQUESTS: usize = 4 * MAX_PARTITIONS as usize;
/// The holder's queue of responses. Credit already limits them, so this size only sets how many are written together.
const MAX_QUEUED_RESPONSES: usize = 64;

/// Dropping the result aborts the task.
fn spawn_owned(task: impl Future + Send + 'static) -> JoinSet<()> {
    JoinSet::from_iter([task.map(drop).boxed()])
}

/// The streams of one wide watch. Each lasts as long as one of its channels.
#[derive(Debug, Default)]
pub(super) struct SharedStreams(Mutex<BTreeMap<PeerId, Weak<SharedStream>>>);

#[derive(Debug)]
struct SharedStream {
    requests: mpsc::Sender<ChannelRequest>,
    channels: AtomicU64,
    /// One probe of the holder serves all channels.
    silence: watch::Receiver<Silence>,
    /// The forwarding slot, which all streams of the watch share.
    slot: Arc<OwnedSemaphorePermit>,
    _task: JoinSet<()>,
}

/// A frame that is queued for the holder.
struct ChannelRequest {
    frame: ChannelFrame,
    /// Set if the frame opens a channel.
    inbox: Option<Inbox>,
}

impl From<ChannelFrame> for ChannelRequest {
    fn from(frame: ChannelFrame) -> Self {
        Self { frame, inbox: None }
    }
}

/// A channel's unread responses, and the credit that the holder may still spend.
#[derive(Debug)]
struct Inbox {
    responses: mpsc::UnboundedSender<Bytes>,
    credit: u32,
}

struct Channel {
    number: u64,
    stream: Arc<SharedStream>,
    responses: mpsc::UnboundedReceiver<Bytes>,
    /// The credit that is consumed and not yet returned.
    consumed: u32,
    close: Option<mpsc::OwnedPermit<ChannelRequest>>,
}

impl SharedStreams {
    /// Sends a request. Returns its responses, which end early if the stream fails, and how long the holder has been unresponsive.
    pub(super) async fn open(
        &self,
        fleet: &Fleet,
        holder: PeerId,
        protocol: &'static str,
        request: &Request,
        limit: usize,
    ) -> Result<(BoxStream<'static, Bytes>, watch::Receiver<Silence>), ReadFailure> {
        let stream = self.stream(fleet, holder, protocol, limit)?;
        let silence = stream.silence.clone();
        let (sender, responses) = mpsc::unbounded_channel();
        let channel = Channel {
            number: stream.channels.fetch_add(1, Relaxed),
            close: stream.requests.clone().reserve_owned().await.ok(),
            stream,
            responses,
            consumed: 0,
        };
        let inbox = Inbox {
            responses: sender,
            credit: CHANNEL_WINDOW,
        };
        let open = ChannelRequest {
            frame: ChannelFrame::Open(channel.number, request.encode()),
            inbox: Some(inbox),
        };
        drop(channel.stream.requests.send(open).await);
        Ok((stream::unfold(channel, Channel::next).boxed(), silence))
    }

    fn stream(
        &self,
        fleet: &Fleet,
        holder: PeerId,
        protocol: &'static str,
        limit: usize,
    ) -> Result<Arc<SharedStream>, ReadFailure> {
        let mut all = self.0.lock();
        let existing = all.get(&holder).and_then(Weak::upgrade);
        if let Some(stream) = existing.filter(|it| !it.requests.is_closed()) {
            return Ok(stream);
        }
        let slot = match all.values().find_map(Weak::upgrade) {
            Some(other) => Arc::clone(&other.slot),
            None => Arc::new(fleet.forwarding_slot(limit)?),
        };
        let (requests, queued) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (probed, silence) = watch::channel(None);
        let streams = fleet.reads.streams.clone();
        let fleet = WeakFleet::new(fleet);
        let task = async move {
            let probing = async {
                loop {
                    let before = *probed.borrow();
                    let now = fleet.probe(holder, before).await;
                    probed.send_if_modified(|it| std::mem::replace(it, now) != now);
                }
            };
            tokio::select! {
                ended = exchange(streams?, holder, protocol, queued) => ended,
                never = probing => never,
            }
        };
        let stream = Arc::new(SharedStream {
            silence,
            requests,
            channels: AtomicU64::new(0),
            slot,
            _task: spawn_owned(task),
        });
        all.insert(holder, Arc::downgrade(&stream));
        Ok(stream)
    }
}

impl Channel {
    async fn next(mut self) -> Option<(Bytes, Self)> {
        if let Some(rest) = self.consumed.checked_sub(CHANNEL_CREDIT) {
            self.consumed = rest;
            let credit = ChannelFrame::Credit(self.number);
            drop(self.stream.requests.send(credit.into()).await);
        }
        let response = self.responses.recv().await?;
        self.consumed += channel_cost(&response);
        Some((response, self))
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        if let Some(permit) = self.close.take() {
            permit.send(ChannelFrame::Close(self.number).into());
        }
    }
}

/// Runs the requester's end of a stream, until it fails or the holder exceeds its credit.
async fn exchange(
    mut streams: Streams,
    holder: PeerId,
    protocol: &'static str,
    mut requests: mpsc::Receiver<ChannelRequest>,
) -> Option<()> {
    let (reader, writer) = streams.open_passive(holder, protocol).await.ok()?.split();
    let inboxes = Mutex::new(BTreeMap::<u64, Inbox>::new());
    let requests = stream::poll_fn(|cx| requests.poll_recv(cx)).map(|request| {
        let ChannelRequest { frame, inbox } = request;
        let mut inboxes = inboxes.lock();
        match frame {
            ChannelFrame::Open(number, _) => inboxes.extend(inbox.map(|it| (number, it))),
            ChannelFrame::Credit(number) => {
                inboxes
                    .entry(number)
                    .and_modify(|it| it.credit += CHANNEL_CREDIT);
            }
            ChannelFrame::Close(number) => drop(inboxes.remove(&number)),
            ChannelFrame::Response(..) => {}
        }
        frame
    });
    let receiving = async {
        let mut reader = BufReader::new(reader);
        loop {
            match ChannelFrame::decode(receive(&mut reader).await?).ok()? {
                ChannelFrame::Response(number, response) => {
                    if let Some(inbox) = inboxes.lock().get_mut(&number) {
                        inbox.credit = inbox.credit.checked_sub(channel_cost(&response))?;
                        drop(inbox.responses.send(response));
                    }
                }
                ChannelFrame::Close(number) => drop(inboxes.lock().remove(&number)),
                _ => return None,
            }
        }
    };
    tokio::select! {
        sent = send_all(requests, writer) => sent.ok(),
        received = receiving => received,
    }
}

/// Flushes whenever no further frame is ready.
async fn send_all(
    frames: impl Stream<Item = ChannelFrame>,
    writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut batches = pin!(frames.ready_chunks(MAX_QUEUED_RESPONSES));
    let mut writer = BufWriter::new(writer);
    while let Some(batch) = batches.next().await {
        for frame in batch {
            put(&mut writer, &frame.encode()).await?;
        }
        writer.flush().await?;
    }
    Ok(())
}

/// The holder's end of a channel.
struct ChannelOutlet {
    number: u64,
    credit: Arc<Semaphore>,
    frames: mpsc::Sender<ChannelFrame>,
}

impl Outlet for ChannelOutlet {
    async fn put(&mut self, response: Bytes) -> io::Result<()> {
        let credit = self.credit.acquire_many(channel_cost(&response)).await;
        credit.map_err(io::Error::other)?.forget();
        let frame = ChannelFrame::Response(self.number, response);
        self.frames.send(frame).await.map_err(io::Error::other)
    }

    async fn flush_all(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs the holder's end of a stream, until the requester closes it or violates the protocol.
pub(super) async fn serve(
    fleet: WeakFleet,
    protocol: &str,
    peer: PeerId,
    stream: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let only = if protocol == SIBLINGS_PROTOCOL {
        Only::All.with_siblings()
    } else {
        Only::All
    };
    let (reader, writer) = stream.split();
    let (frames, mut queued) = mpsc::channel(MAX_QUEUED_RESPONSES);
    let receiving = async {
        let mut reader = BufReader::new(reader);
        let mut channels = BTreeMap::new();
        while let Some(frame) = receive(&mut reader).await {
            match ChannelFrame::decode(frame).map_err(io::Error::other)? {
                ChannelFrame::Open(number, request) if channels.len() < MAX_PARTITIONS as usize => {
                    let credit = Arc::new(Semaphore::new(CHANNEL_WINDOW as usize));
                    let mut outlet = ChannelOutlet {
                        number,
                        credit: Arc::clone(&credit),
                        frames: frames.clone(),
                    };
                    let fleet = fleet.clone();
                    let only = only.clone();
                    let task = spawn_owned(async move {
                        serve_watch(fleet, peer, request, &only, &mut outlet).await;
                        drop(outlet.frames.send(ChannelFrame::Close(number)).await);
                    });
                    channels.insert(number, (credit, task));
                }
                ChannelFrame::Credit(number) => {
                    let (credit, _) = channels.get(&number).ok_or(io::ErrorKind::InvalidData)?;
                    let spent = CHANNEL_WINDOW as usize - credit.available_permits();
                    credit.add_permits(spent.min(CHANNEL_CREDIT as usize));
                }
                ChannelFrame::Close(number) => drop(channels.remove(&number)),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        Ok(())
    };
    tokio::select! {
        sent = send_all(stream::poll_fn(|cx| queued.poll_recv(cx)), writer) => sent,
        received = receiving => received,
    }
}

async fn serve_watch(
    fleet: WeakFleet,
    peer: PeerId,
    request: Bytes,
    only: &Only,
    outlet: &mut ChannelOutlet,
) -> Option<()> {
    let fleet = fleet.upgrade()?;
    // Check again, because the peer may have been removed since it opened the stream.
    fleet.has_member(peer).await.ok()?.then_some(())?;
    fleet.reads.stats.lock().accepted += 1;
    // Decode on the blocking pool, because that compiles a listing's patterns.
    let request = kvdb::task::spawn_blocking(|| Request::decode(request)).await;
    let request = request.ok()?.ok()?;
    matches!(request.query, Query::Watch(..)).then_some(())?;
    respond(fleet, &request, only, outlet).await.ok()
}
