//! Listings and watches, served by the local replica or by another holder over a dedicated stream.

mod failover;
mod liveness;
mod local;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crdt::{DatabaseName, Dot, Key};
use futures::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter,
};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use futures::{FutureExt as _, Stream};
use hoarder_proto::wire::{Ask, Failure, Piece, Question, Refusal, Reply};
use kvdb::net::Streams;
use kvdb::{
    Database, Entry, ListItem, ListOptions, PeerId, WatchChange, WatchEvent, WatchOptions,
    WatchToken,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use self::failover::Failover;
use self::liveness::WeakFleet;
use super::{Fleet, FleetError, ReadOptions, Serving};
use crate::driver::{self, RETRY_DELAY, put, receive, send};
use crate::limits::{
    ANSWER_GRACE, DOT_PATIENCE, FORWARD_PATIENCE, LISTING_GRACE, MAX_DEADLINE, MAX_READERS,
    MAX_READINGS, READER_PAUSE, WATCH_GRACE,
};

/// The protocol: one stream for each reading.
const READ: &str = "/kvdb/fleet-read/1";
/// What is found waits here until there is so much of it, or nothing more just now.
const BUFFER_BYTES: usize = 64 << 10;

/// The stream of a listing or watch. An error is always the last item; the stream is complete only if it ends without one.
///
/// The holder reads about 400 KiB ahead of the consumer, and disconnects a consumer that stalls for an hour.
pub struct Reading<T> {
    pieces: BoxStream<'static, Result<(Source, Piece), FleetError>>,
    source: Source,
    wanted: fn(Piece) -> Option<T>,
    token: Option<WatchToken>,
}

/// A reading as it comes from the holder.
struct Begun {
    found: Found,
    source: Source,
}

/// The holder that serves a reading.
#[derive(Clone, Copy)]
struct Source {
    served_by: PeerId,
    stale: bool,
}

type Found = BoxStream<'static, Result<Piece, FleetError>>;

impl<T> Reading<T> {
    fn new(begun: Begun, wanted: fn(Piece) -> Option<T>) -> Self {
        let Begun { found, source } = begun;
        Self {
            pieces: found.map_ok(move |piece| (source, piece)).boxed(),
            source,
            wanted,
            token: None,
        }
    }

    /// The holder that serves the reading; it changes when a watch fails over.
    #[must_use]
    pub fn served_by(&self) -> PeerId {
        self.source.served_by
    }

    /// Whether the holder was not ready when the stream began, so confirmed writes may be missing.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.source.stale
    }
}

impl Reading<WatchEvent> {
    /// The token to resume from, available even if no event has arrived. `None` before the first poll, during a listing, and
    /// between a reset and the next change.
    #[must_use]
    pub fn token(&self) -> Option<WatchToken> {
        self.token
    }
}

impl<T> std::fmt::Debug for Reading<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reading")
            .field("served_by", &self.served_by())
            .field("stale", &self.is_stale())
            .finish_non_exhaustive()
    }
}

impl<T> Stream for Reading<T> {
    type Item = Result<T, FleetError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let piece = match std::task::ready!(self.pieces.poll_next_unpin(context)) {
                Some(Ok((source, piece))) => {
                    self.source = source;
                    piece
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
            match &piece {
                Piece::Event(event)
                    if event.token.is_some() || event.change == WatchChange::Reset =>
                {
                    self.token = event.token
                }
                Piece::Token(token) => self.token = Some(*token),
                _ => {}
            }
            if let Some(wanted) = (self.wanted)(piece) {
                return Poll::Ready(Some(Ok(wanted)));
            }
        }
    }
}

fn item(piece: Piece) -> Option<ListItem> {
    if let Piece::Item(item) = piece {
        Some(item)
    } else {
        None
    }
}

fn event(piece: Piece) -> Option<WatchEvent> {
    if let Piece::Event(event) = piece {
        Some(event)
    } else {
        None
    }
}

/// What the handles of a user share to read at other members.
#[derive(Debug)]
pub(super) struct Readings {
    /// `None` without a network.
    streams: Option<Streams>,
    places: Arc<Semaphore>,
}

impl Readings {
    pub(super) fn new(streams: Option<Streams>) -> Self {
        Self {
            streams,
            places: Arc::new(Semaphore::new(MAX_READINGS)),
        }
    }
}

impl Fleet {
    /// Lists a database from one snapshot of a ready holder, with the consistency of [`Fleet::get`]. The deadline applies only to
    /// opening the stream.
    ///
    /// # Errors
    /// [`FleetError::NotReady`], [`FleetError::Behind`], or [`FleetError::Refused`] if too many streams are open. An incomplete
    /// listing ends with [`FleetError::CutShort`].
    pub async fn list(
        &self,
        database: &DatabaseName,
        list: ListOptions,
        options: ReadOptions,
    ) -> Result<Reading<ListItem>, FleetError> {
        Ok(Reading::new(
            self.reading(database, Question::List(list), options)
                .await?,
            item,
        ))
    }

    /// All siblings at a key, winner first. Several siblings are a conflict, which a later write resolves.
    ///
    /// # Errors
    /// As [`Fleet::list`].
    pub async fn siblings(
        &self,
        database: &DatabaseName,
        key: &Key,
        options: ReadOptions,
    ) -> Result<Vec<Entry>, FleetError> {
        let found = async {
            let found = Reading::new(
                self.reading(database, Question::Siblings(key.clone()), options)
                    .await?,
                item,
            );
            let entry = |item| async {
                if let ListItem::Entry(entry) = item {
                    Ok(Some(entry))
                } else {
                    Ok(None)
                }
            };
            found.try_filter_map(entry).try_collect().await
        };
        timeout(options.deadline.min(MAX_DEADLINE) + ANSWER_GRACE, found)
            .await
            .map_err(|_| FleetError::NotReady)?
    }

    /// Watches a database at a ready holder, as [`Database::watch`] does. When the holder fails, is cut off or hands the
    /// database off, the watch resumes at another holder: it misses no change, but may repeat some. If it cannot resume there, it
    /// reports [`WatchChange::Reset`] and restarts an unfinished listing. The deadline applies to the start and to each failover;
    /// if no holder takes over in time, the watch ends with [`FleetError::CutShort`].
    ///
    /// # Errors
    /// As [`Fleet::list`], and [`FleetError::TooOld`].
    pub async fn watch(
        &self,
        database: &DatabaseName,
        watch: WatchOptions,
        options: ReadOptions,
    ) -> Result<Reading<WatchEvent>, FleetError> {
        let begun = self
            .reading(
                database,
                Question::PortableWatch(watch.clone(), None),
                options,
            )
            .await?;
        let source = begun.source;
        let pieces = Failover::new(self, database.clone(), watch, options, begun).into_stream();
        Ok(Reading {
            pieces,
            source,
            wanted: event,
            token: None,
        })
    }

    /// Waits until a ready holder has merged the write, and returns that holder.
    ///
    /// # Errors
    /// As [`Fleet::get`].
    pub async fn wait_for(
        &self,
        database: &DatabaseName,
        dot: Dot,
        deadline: Duration,
    ) -> Result<PeerId, FleetError> {
        let options = ReadOptions {
            at: Some(dot),
            deadline,
            ..ReadOptions::default()
        };
        Ok(self.get(database, &any_key()?, options).await?.served_by)
    }

    /// Begins to read, tried again until the deadline while nobody is ready.
    async fn reading(
        &self,
        database: &DatabaseName,
        question: Question,
        options: ReadOptions,
    ) -> Result<Begun, FleetError> {
        let ReadOptions {
            stale,
            confirmed,
            at,
            deadline,
        } = options;
        let (began, patience) = (driver::now(), deadline.min(MAX_DEADLINE));
        if patience.is_zero() {
            return Err(FleetError::NoTime);
        }
        let question = match question {
            Question::PortableWatch(watch, _)
                if !self.look(|fleet, _| fleet.is_upgraded()).await? =>
            {
                Question::Watch(watch)
            }
            question => question,
        };
        let mut ask = Ask {
            database: database.clone(),
            stale,
            confirmed,
            at,
            patience,
            question,
        };
        // What was said last by somebody who had something to say.
        let mut failed = FleetError::NotReady;
        loop {
            if let Ok(Some(begun)) = timeout(
                ask.patience + ANSWER_GRACE,
                self.at_a_holder(&ask, &mut failed),
            )
            .await
            {
                return Ok(begun);
            }
            ask.patience = patience.saturating_sub(began.elapsed() + RETRY_DELAY);
            if ask.patience.is_zero()
                || !matches!(failed, FleetError::NotReady | FleetError::Behind { .. })
                || self.is_deserted().await
            {
                return Err(failed);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn at_a_holder(&self, ask: &Ask, failed: &mut FleetError) -> Option<Begun> {
        let holders = match self.here(ask).await {
            Ok(Ok(begun)) => return Some(begun),
            Ok(Err(holders)) => holders,
            Err(error) => {
                note(failed, error);
                return None;
            }
        };
        // Each has a share of the time, of which its answer needs some.
        let share = (ask.patience / u32::try_from(holders.len()).unwrap_or(u32::MAX).max(1))
            .min(FORWARD_PATIENCE);
        let ask = Ask {
            patience: share / 2,
            ..ask.clone()
        };
        for &holder in &holders {
            let attempt = tokio::select! {
                biased;
                attempt = timeout(share, self.at(holder, &ask)) => attempt,
                () = self.failover_due(holder, &holders) => continue,
            };
            match attempt {
                Ok(Ok(begun)) => return Some(begun),
                Ok(Err(error)) => note(failed, error),
                Err(_) => {}
            }
        }
        None
    }

    /// Begins to read at another member.
    async fn at(&self, holder: PeerId, ask: &Ask) -> Result<Begun, FleetError> {
        let place = Arc::clone(&self.readings.places).try_acquire_owned().map_err(|_| {
            let cause = format!("reached the limit of {MAX_READINGS} listings and watches open on other members; retry later");
            FleetError::Refused(Refusal::Busy { cause })
        })?;
        let opened = self
            .readings
            .streams
            .clone()
            .ok_or(FleetError::Closed)?
            .open(holder, READ)
            .await;
        let mut stream = opened.map_err(|_| FleetError::NotReady)?;
        send(&mut stream, &ask.encode())
            .await
            .map_err(|_| FleetError::NotReady)?;
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let stale = match next(&mut stream).await {
            Some(Reply::Begun(stale)) => stale,
            Some(Reply::Failed(failure)) => return Err(error(failure, ask.at)),
            _ => return Err(FleetError::NotReady),
        };
        let remote = Remote {
            stream,
            fleet: WeakFleet::new(self),
            holder,
            grace: LISTING_GRACE,
            _place: place,
        };
        let found = stream::try_unfold(remote, async |mut remote| {
            Ok(remote.next().await?.map(|piece| (piece, remote)))
        });
        Ok(Begun {
            found: found.fuse().boxed(),
            source: Source {
                served_by: holder,
                stale,
            },
        })
    }

    /// Begins to read here, or says who may be asked instead.
    async fn here(&self, ask: &Ask) -> Result<Result<Begun, Vec<PeerId>>, FleetError> {
        let options = ReadOptions {
            stale: ask.stale,
            confirmed: ask.confirmed,
            at: None,
            deadline: ask.patience,
        };
        match self.readable(&ask.database, options).await? {
            Serving::Here(database) => self.begin(database, false, ask).await.map(Ok),
            Serving::Stale(database, _) if ask.stale && !ask.confirmed => {
                self.begin(database, true, ask).await.map(Ok)
            }
            Serving::There(holders) | Serving::Stale(_, holders) => Ok(Err(holders)),
        }
    }

    async fn begin(&self, database: Database, stale: bool, ask: &Ask) -> Result<Begun, FleetError> {
        if ask.at.is_some() {
            // A read of any key waits for the dot.
            let options = ReadOptions {
                stale: ask.stale,
                confirmed: false,
                at: ask.at,
                deadline: ask.patience,
            };
            if self
                .get(&ask.database, &any_key()?, options)
                .await?
                .served_by
                != self.me
            {
                return Err(FleetError::NotReady);
            }
        }
        let found = local::open(self, database, ask).await?;
        // After a pause in between, others may have more.
        if !stale && self.served(&ask.database).await?.is_none() {
            return Err(FleetError::NotReady);
        }
        Ok(Begun {
            found,
            source: Source {
                served_by: self.me,
                stale,
            },
        })
    }

    /// Answers what the other members ask, until the fleet has ended.
    pub(super) fn answer_readers(
        &self,
        ended: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), FleetError> {
        let incoming = self
            .readings
            .streams
            .clone()
            .and_then(|mut streams| streams.accept(READ));
        let incoming = incoming.ok_or_else(|| FleetError::Start {
            cause: "a fleet is already running on this node".to_owned(),
        })?;
        let fleet = WeakFleet::new(self);
        let places = Arc::new(Semaphore::new(MAX_READERS));
        tokio::spawn(async move {
            let mut incoming = Box::pin(incoming.take_until(ended));
            while let Some((peer, stream)) = incoming.next().await {
                // Those who read do not make this node a member for longer than its users do.
                let Some(fleet) = fleet.upgrade() else { return };
                let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
                    tracing::warn!(%peer, "reached the limit of {MAX_READERS} listings and watches served to other members; retry later");
                    continue;
                };
                tokio::spawn(async move {
                    // An error says that the reader has gone.
                    let _ = answer(fleet, peer, stream).await;
                    drop(place);
                });
            }
        });
        Ok(())
    }
}

/// A reading in progress at another member.
struct Remote {
    stream: BufReader<kvdb::net::Stream>,
    fleet: WeakFleet,
    holder: PeerId,
    /// How long the holder may be unresponsive; short once the reading can resume elsewhere.
    grace: Duration,
    _place: OwnedSemaphorePermit,
}

impl Remote {
    async fn next(&mut self) -> Result<Option<Piece>, FleetError> {
        let reply = tokio::select! {
            biased;
            reply = next(&mut self.stream) => reply,
            () = self.fleet.unresponsive_for(self.holder, self.grace) => None,
        };
        match reply {
            Some(Reply::Piece(piece)) => {
                if matches!(
                    piece,
                    Piece::Token(_) | Piece::Event(WatchEvent { token: Some(_), .. })
                ) {
                    self.grace = WATCH_GRACE;
                }
                Ok(Some(piece))
            }
            Some(Reply::End) => Ok(None),
            Some(Reply::Failed(failure)) => Err(error(failure, None)),
            _ => Err(FleetError::CutShort {
                cause: format!("holder {} stopped responding", self.holder),
            }),
        }
    }
}

/// Keeps what says more than that nobody is ready.
fn note(failed: &mut FleetError, error: FleetError) {
    if error != FleetError::NotReady {
        *failed = error;
    }
}

fn any_key() -> Result<Key, FleetError> {
    Key::parse("/-").map_err(|error| FleetError::CutShort {
        cause: error.to_string(),
    })
}

async fn next(stream: &mut (impl AsyncRead + Unpin)) -> Option<Reply> {
    Reply::decode(receive(stream).await?).ok()
}

/// Answers one reader, until all is said or he goes.
async fn answer(fleet: Fleet, peer: PeerId, stream: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let (mut reader, writer) = stream.split();
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    let asked = timeout(FORWARD_PATIENCE, receive(&mut reader))
        .await
        .ok()
        .flatten();
    let Some(Ok(mut ask)) = asked.map(Ask::decode) else {
        return Ok(());
    };
    if !fleet
        .look(move |fleet, _| fleet.membership().is_member(&peer))
        .await
        .unwrap_or(false)
    {
        tracing::warn!(%peer, "rejecting a read from a non-member");
        return Ok(());
    }
    // He is to hear that a dot is lacking here, not nothing.
    ask.patience = ask.patience.min(DOT_PATIENCE);
    let begun = fleet
        .here(&ask)
        .await
        .and_then(|here| here.map_err(|_| FleetError::NotReady));
    // Whoever reads for long does not make this node a member for longer.
    drop(fleet);
    let saying = async {
        let mut found = match begun {
            Ok(Begun { found, source }) => {
                send(&mut writer, &Reply::Begun(source.stale).encode()).await?;
                found
            }
            Err(error) => return send(&mut writer, &Reply::Failed(failure(error)).encode()).await,
        };
        loop {
            let found = match found.next().now_or_never() {
                Some(found) => found,
                None => {
                    timeout(READER_PAUSE, writer.flush()).await??;
                    found.next().await
                }
            };
            let (reply, last) = match found {
                Some(Ok(piece)) => (Reply::Piece(piece), false),
                Some(Err(error)) => (Reply::Failed(failure(error)), true),
                None => (Reply::End, true),
            };
            timeout(READER_PAUSE, put(&mut writer, &reply.encode())).await??;
            if last {
                return timeout(READER_PAUSE, writer.flush()).await?;
            }
        }
    };
    // He says nothing more: whatever comes is that he has gone.
    let mut nothing = [0];
    tokio::select! {
        said = saying => said?,
        _ = reader.read(&mut nothing) => return Ok(()),
    }
    writer.close().await
}

fn failure(error: FleetError) -> Failure {
    match error {
        FleetError::Behind { .. } => Failure::Behind,
        FleetError::NoDatabase => Failure::NoDatabase,
        FleetError::TooOld => Failure::TooOld,
        FleetError::Refused(refusal) => Failure::Busy(refusal.to_string()),
        FleetError::CutShort { cause } => Failure::Broken(cause),
        _ => Failure::NotReady,
    }
}

fn error(failure: Failure, at: Option<Dot>) -> FleetError {
    match (failure, at) {
        (Failure::Behind, Some(dot)) => FleetError::Behind { dot },
        (Failure::NoDatabase, _) => FleetError::NoDatabase,
        (Failure::TooOld, _) => FleetError::TooOld,
        (Failure::Busy(cause), _) => FleetError::Refused(Refusal::Busy { cause }),
        (Failure::Broken(cause), _) => FleetError::CutShort { cause },
        (Failure::NotReady | Failure::Behind, _) => FleetError::NotReady,
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::driver::Command;

    #[tokio::test]
    async fn so_many_readings_at_others_are_open_and_the_next_is_told_the_number() {
        let (commands, mut asked) = mpsc::channel(1);
        let readings = Arc::new(Readings::new(None));
        let fleet = Fleet {
            commands,
            lost: Arc::default(),
            cache_stats: Arc::default(),
            me: PeerId::random(),
            readings: Arc::clone(&readings),
        };
        let driver = tokio::spawn(async move {
            while let Some(Command::Readable(_, _, reply)) = asked.recv().await {
                drop(reply.send(Ok(Serving::There(vec![PeerId::random()]))));
            }
        });
        let list = async || {
            let list = ListOptions::new(kvdb::Prefix::root());
            fleet
                .list(&"a".parse().unwrap(), list, ReadOptions::default())
                .await
                .unwrap_err()
        };
        let most = u32::try_from(MAX_READINGS).unwrap();
        let places = Arc::clone(&readings.places)
            .try_acquire_many_owned(most)
            .unwrap();
        let FleetError::Refused(Refusal::Busy { cause }) = list().await else {
            panic!("not refused")
        };
        assert!(cause.contains("128"), "{cause}");
        drop(places);
        assert_eq!(list().await, FleetError::Closed, "there is no network here");
        drop(fleet);
        driver.await.unwrap();
    }
}
