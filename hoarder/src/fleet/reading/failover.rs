//! Moves a watch to another holder when its holder fails.

use crdt::DatabaseName;
use futures::stream::{self, BoxStream, StreamExt as _};
use hoarder_proto::wire::{Piece, Question};
use kvdb::{WatchChange, WatchCursor, WatchEvent, WatchFrom, WatchOptions, WatchToken};

use super::liveness::WeakFleet;
use super::{Begun, Source};
use crate::driver::{self, RETRY_DELAY};
use crate::fleet::{Fleet, FleetError, ReadOptions};
use crate::limits::{MAX_FORWARDS, WATCH_CHECK_INTERVAL};

pub(super) struct Failover {
    fleet: WeakFleet,
    database: DatabaseName,
    /// `from` is where to start over if the watch cannot resume: an unfinished listing, or else now.
    restart: WatchOptions,
    options: ReadOptions,
    current: Begun,
    /// The position after the last delivered piece.
    position: Option<WatchCursor>,
    /// Sent ahead of the pieces that carry its token.
    announced: Option<WatchCursor>,
    /// Immediate failures since the position last advanced.
    failures: u32,
}

impl Failover {
    pub(super) fn new(
        fleet: &Fleet,
        database: DatabaseName,
        watch: WatchOptions,
        options: ReadOptions,
        current: Begun,
    ) -> Self {
        let (position, restart) = match watch.from {
            WatchFrom::Token(token) => (Some(token.into()), watch.from(WatchFrom::Now)),
            WatchFrom::Now | WatchFrom::List => (None, watch),
        };
        Self {
            fleet: WeakFleet::new(fleet),
            database,
            restart,
            options,
            current,
            position,
            announced: None,
            failures: 0,
        }
    }

    pub(super) fn into_stream(self) -> BoxStream<'static, Result<(Source, Piece), FleetError>> {
        let pieces = stream::try_unfold(self, async |mut watch| {
            let piece = watch.next().await?;
            Ok(Some(((watch.current.source, piece), watch)))
        });
        pieces.boxed()
    }

    async fn next(&mut self) -> Result<Piece, FleetError> {
        loop {
            let waiting = driver::now();
            let cause = match self.current.found.next().await {
                Some(Ok(piece)) => {
                    self.track(&piece);
                    return Ok(piece);
                }
                Some(Err(FleetError::CutShort { cause })) => cause,
                Some(Err(error)) => return Err(error),
                None => "the holder ended the watch".to_owned(),
            };
            // An error that recurs at once, such as a corrupt block, must reach the caller.
            self.failures = if waiting.elapsed() < WATCH_CHECK_INTERVAL {
                self.failures + 1
            } else {
                0
            };
            if self.failures > MAX_FORWARDS {
                return Err(FleetError::CutShort { cause });
            }
            match self.reopen().await {
                Ok(Some(reset)) => return Ok(Piece::Event(reset)),
                Ok(None) => {}
                Err(error) => {
                    return Err(FleetError::CutShort {
                        cause: format!("{cause}; no holder took over: {error}"),
                    });
                }
            }
        }
    }

    fn track(&mut self, piece: &Piece) {
        match piece {
            Piece::Cursor(cursor) => self.announced = Some(cursor.clone()),
            Piece::Token(token) => self.advance(*token),
            Piece::Event(WatchEvent { change, token }) => {
                match change {
                    WatchChange::Listed => self.restart.from = WatchFrom::Now,
                    WatchChange::Reset => self.position = None,
                    WatchChange::Put(_) | WatchChange::Deleted(_) => {}
                }
                if let Some(token) = token {
                    self.advance(*token);
                }
            }
            Piece::Item(_) => {}
        }
    }

    fn advance(&mut self, token: WatchToken) {
        if self
            .position
            .as_ref()
            .is_some_and(|position| position.token().revision() < token.revision())
        {
            self.failures = 0;
        }
        self.position = Some(
            self.announced
                .clone()
                .filter(|cursor| cursor.token() == token)
                .unwrap_or_else(|| token.into()),
        );
    }

    /// Continues at any ready holder. Returns a reset if the watch had to start over.
    async fn reopen(&mut self) -> Result<Option<WatchEvent>, FleetError> {
        // Frees the stream's slot, and a local replica that is being handed off.
        self.current.found = stream::empty().boxed();
        tokio::time::sleep(RETRY_DELAY).await;
        let fleet = self.fleet.upgrade().ok_or(FleetError::Closed)?;
        if let Some(cursor) = &self.position {
            let question = Question::PortableWatch(
                self.restart.clone().from(WatchFrom::Token(cursor.token())),
                Some(cursor.clone()),
            );
            match fleet.reading(&self.database, question, self.options).await {
                Err(FleetError::TooOld) => self.position = None,
                resumed => {
                    self.current = resumed?;
                    return Ok(None);
                }
            }
        }
        self.current = fleet
            .reading(
                &self.database,
                Question::PortableWatch(self.restart.clone(), None),
                self.options,
            )
            .await?;
        Ok(Some(WatchEvent {
            change: WatchChange::Reset,
            token: None,
        }))
    }
}
