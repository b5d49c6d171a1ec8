//! Listings and watches of this node's own replica.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use hoarder_proto::wire::{Ask, Piece, Question, Refusal};
use kvdb::{
    Database, ListItem, ReadError, WatchCursor, WatchCursors, WatchError, WatchEvent, WatchFrom,
    WatchOptions, WatchStream,
};
use tokio::time::timeout;

use super::Found;
use crate::fleet::{Fleet, FleetError};
use crate::limits::{WATCH_CATCH_UP, WATCH_REPLICATION_TIMEOUT};

/// How often an idle watch reports its position, which would otherwise fall out of the history.
const TOKEN_INTERVAL: Duration = Duration::from_secs(15);

pub(super) async fn open(
    fleet: &Fleet,
    database: Database,
    ask: &Ask,
) -> Result<Found, FleetError> {
    let stale = ask.stale && !ask.confirmed;
    let events = match ask.question.clone() {
        Question::List(list) => {
            let found = blocking(move || database.list_stream(list).map_err(of_read)).await?;
            return Ok(found
                .map(|item| item.map(Piece::Item).map_err(cut_short))
                .boxed());
        }
        Question::Siblings(key) => {
            let found = blocking(move || database.siblings(&key).map_err(of_read)).await?;
            return Ok(stream::iter(found)
                .map(|entry| Ok(Piece::Item(ListItem::Entry(entry))))
                .boxed());
        }
        Question::Watch(options) => watch(database, options, None, ask).await?,
        Question::PortableWatch(options, cursor) => {
            let cursors = WatchCursors::new(
                database.clone(),
                if stale {
                    Duration::ZERO
                } else {
                    WATCH_REPLICATION_TIMEOUT
                },
            );
            with_cursors(watch(database, options, cursor, ask).await?, cursors)
        }
    };
    if stale {
        return Ok(events);
    }
    let cause = format!(
        "holder {} no longer receives the writes to {}",
        fleet.me, ask.database
    );
    Ok(events
        .take_until(fleet.cut_off(&ask.database))
        .chain(stream::iter([Err(FleetError::CutShort { cause })]))
        .boxed())
}

async fn watch(
    database: Database,
    mut options: WatchOptions,
    cursor: Option<WatchCursor>,
    ask: &Ask,
) -> Result<Found, FleetError> {
    if let WatchFrom::Token(token) = &mut options.from {
        let cursor = cursor.unwrap_or_else(|| (*token).into());
        *token = database
            .translate(&cursor, WATCH_CATCH_UP.min(ask.patience))
            .await
            .map_err(of_watch)?;
    }
    let events = blocking(move || database.watch(options).map_err(of_watch)).await?;
    let next = async |mut events: WatchStream| loop {
        if let Ok(event) = timeout(TOKEN_INTERVAL, events.next()).await {
            return Some((event?.map(Piece::Event).map_err(cut_short), events));
        }
        if let Some(token) = events.token() {
            return Some((Ok(Piece::Token(token)), events));
        }
    };
    let start = stream::iter(events.token().map(|token| Ok(Piece::Token(token))));
    Ok(start.chain(stream::unfold(events, next)).boxed())
}

/// Precedes each new token with its cursor.
fn with_cursors(pieces: Found, cursors: WatchCursors) -> Found {
    let groups = stream::unfold(
        (pieces, cursors, None),
        async |(mut pieces, mut cursors, mut last)| {
            let piece = pieces.next().await?;
            let mut cursor = None;
            if let Ok(
                Piece::Token(token)
                | Piece::Event(WatchEvent {
                    token: Some(token), ..
                }),
            ) = piece
                && last.replace(token) != Some(token)
            {
                cursor = Some(Ok(Piece::Cursor(cursors.of(token).await)));
            }
            Some((
                stream::iter(cursor.into_iter().chain([piece])),
                (pieces, cursors, last),
            ))
        },
    );
    groups.flatten().boxed()
}

async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, FleetError> + Send + 'static,
) -> Result<T, FleetError> {
    tokio::task::spawn_blocking(read).await.map_err(cut_short)?
}

fn of_watch(error: WatchError) -> FleetError {
    match error {
        WatchError::TooOld { .. } => FleetError::TooOld,
        WatchError::Read(error) => of_read(error),
        error => FleetError::Refused(Refusal::Busy {
            cause: error.to_string(),
        }),
    }
}

fn cut_short(error: impl std::error::Error) -> FleetError {
    FleetError::CutShort {
        cause: error.to_string(),
    }
}

/// Why a reading does not begin.
fn of_read(error: ReadError) -> FleetError {
    match error {
        // Let go of between the look and the read.
        ReadError::Closed | ReadError::Dropped | ReadError::Reopened => FleetError::NotReady,
        ReadError::TooManyStreams { .. } => FleetError::Refused(Refusal::Busy {
            cause: error.to_string(),
        }),
        error => cut_short(error),
    }
}
