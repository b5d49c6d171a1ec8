//! Watches as server-sent events. The id of an event is the token to resume from.

use std::convert::Infallible;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse as _, Response};
use futures::future::{BoxFuture, OptionFuture};
use futures::{StreamExt as _, stream};
use hoarder::limits::{WATCH_CATCH_UP, WATCH_REPLICATION_TIMEOUT};
use kvdb::{
    Database, PeerId, Prefix, WatchChange, WatchCursor, WatchCursors, WatchError, WatchEvent,
    WatchFrom, WatchOptions, WatchStream, WatchToken,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use super::app::{App, Call};
use super::list::Values;
use super::stall::Place;
use super::terms::cover;
use crate::limits::WATCH_KEEP_ALIVE;
use crate::problem::{Code, Problem};

pub(super) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// The data of a `reset` event.
pub(super) const RESET_DATA: &str = r#"{"reason":"changes were missed; list again"}"#;
/// The data of an `end` event.
pub(super) const STOPPING_DATA: &str = r#"{"end":{"reason":"the node stops"}}"#;

/// The data of an `error` event.
#[derive(Serialize, Deserialize)]
pub(super) struct ErrorData {
    pub(super) error: Problem,
}

pub(super) fn error_data(error: Problem) -> String {
    json!(ErrorData { error }).to_string()
}

/// `GET …/watch`
pub(super) async fn watch(app: &App, database: Database, call: Call) -> Result<Response, Problem> {
    watch_until(app, database, call, None).await
}

/// With `cut_off`, the watch reports writes once another holder has them, and ends with `not_ready` when the future resolves.
pub(super) async fn watch_until(
    app: &App,
    database: Database,
    mut call: Call,
    cut_off: Option<BoxFuture<'static, ()>>,
) -> Result<Response, Problem> {
    let last_event = last_event(&call.headers)?;
    let prefix = Prefix::parse(&call.query.take("prefix").unwrap_or_default())?;
    let (start, from) = match call.query.take("from").as_deref() {
        None | Some("now") => (WatchFrom::Now, None),
        Some("list") => (WatchFrom::List, None),
        Some(text) => (WatchFrom::Now, Some(EventId::parse("from", text)?)),
    };
    let values = Values::of(&mut call.query)?;
    cover(&database, &mut call.query).await?;
    call.query.finish()?;
    let open = |from| {
        let (database, options) = (
            database.clone(),
            WatchOptions {
                prefix: prefix.clone(),
                from,
                keys_only: values == Values::None,
            },
        );
        app.open_stream(Place::Watch, move || Ok(database.watch(options.clone())?))
    };
    let opened = match last_event.as_ref().or(from.as_ref()) {
        Some(id) => {
            async { open(WatchFrom::Token(id.local_token(app, &database).await?)).await }.await
        }
        None => open(start).await,
    };
    let (stream, reset) = match opened {
        // A client that reconnects by itself, such as a browser, gives up for good on an error status.
        Err(problem) if problem.code == Code::TooOld && last_event.is_some() => {
            (open(start).await?, true)
        }
        opened => (opened?, false),
    };
    let replication_timeout = if cut_off.is_some() {
        WATCH_REPLICATION_TIMEOUT
    } else {
        Duration::ZERO
    };
    let issuer = app.member().map(|member| {
        (
            member.id(),
            WatchCursors::new(database, replication_timeout),
        )
    });
    let mut events = Events {
        stream,
        issuer,
        values,
        listed: 0,
    };
    let token = events.stream.token();
    let first = if reset {
        events
            .tell(WatchEvent {
                change: WatchChange::Reset,
                token,
            })
            .await
    } else {
        events.alive().await
    };
    let interruption = Box::pin(interruption(app.stopping(), cut_off));
    let following = stream::unfold(Some((events, interruption)), |state| async move {
        let (mut events, mut interruption) = state?;
        let next = tokio::select! {
            next = events.next() => next?.map_err(|error| record("error", &error_data(error.into()))),
            last = &mut interruption => Err(last),
        };
        Some(next.map_or_else(
            |last| (last, None),
            |event| (event, Some((events, interruption))),
        ))
    });
    Ok(Sse::new(
        stream::iter([first])
            .chain(following)
            .map(Ok::<_, Infallible>),
    )
    .into_response())
}

/// The last event of a watch that this node can no longer serve.
async fn interruption(
    mut stopping: watch::Receiver<bool>,
    cut_off: Option<BoxFuture<'static, ()>>,
) -> Event {
    tokio::select! {
        Some(()) = OptionFuture::from(cut_off) => {
            let detail = "this member no longer receives the database's writes; resume the watch at another member";
            record("error", &error_data(Problem::new(Code::NotReady, detail)))
        }
        _ = stopping.wait_for(|stopping| *stopping) => record("end", STOPPING_DATA),
    }
}

/// `<token>` on a standalone node and `<cursor>@<member>` in a fleet. Members that predate cursors take everything after the first
/// `@` for another member's name, and make the client list again.
#[derive(Debug, PartialEq, Eq)]
struct EventId {
    cursor: WatchCursor,
    from_fleet: bool,
}

impl EventId {
    fn parse(name: &str, text: &str) -> Result<Self, Problem> {
        let cursor = text.rsplit_once('@').map_or(text, |(cursor, _)| cursor);
        let malformed = |error| {
            Problem::new(
                Code::BadRequest,
                format!("{name} {text:?}: {error}; expected a watch token, now or list"),
            )
        };
        Ok(Self {
            cursor: cursor.parse().map_err(malformed)?,
            from_fleet: text.contains('@'),
        })
    }

    async fn local_token(&self, app: &App, database: &Database) -> Result<WatchToken, WatchError> {
        if self.from_fleet || app.member().is_some() {
            database.translate(&self.cursor, WATCH_CATCH_UP).await
        } else {
            Ok(self.cursor.token())
        }
    }
}

/// The last event that a reconnecting client received. It overrides `from`.
fn last_event(headers: &HeaderMap) -> Result<Option<EventId>, Problem> {
    headers
        .get(LAST_EVENT_ID)
        .map(|value| EventId::parse("Last-Event-ID", value.to_str().unwrap_or("?")))
        .transpose()
}

struct Events {
    stream: WatchStream,
    /// In a fleet: this member, and the source of portable ids.
    issuer: Option<(PeerId, WatchCursors)>,
    values: Values,
    listed: u64,
}

impl Events {
    async fn next(&mut self) -> Option<Result<Event, WatchError>> {
        Some(
            match tokio::time::timeout(WATCH_KEEP_ALIVE, self.stream.next()).await {
                Ok(None) => return None,
                Ok(Some(Ok(event))) => Ok(self.tell(event).await),
                Ok(Some(Err(error))) => Err(error),
                Err(_) => Ok(self.alive().await),
            },
        )
    }

    /// A keep-alive comment. Its id advances the position without an event.
    async fn alive(&mut self) -> Event {
        self.with_id(Event::default().comment("alive"), self.stream.token())
            .await
    }

    async fn tell(&mut self, event: WatchEvent) -> Event {
        let told = match event.change {
            // The empty id keeps the client from resuming at its previous one.
            WatchChange::Reset if event.token.is_none() => record("reset", RESET_DATA).id(""),
            WatchChange::Reset => record("reset", RESET_DATA),
            WatchChange::Deleted(key) => {
                record("delete", &json!({ "key": key.as_str() }).to_string())
            }
            WatchChange::Listed => record("listed", &json!({ "count": self.listed }).to_string()),
            WatchChange::Put(put) => {
                self.listed += 1;
                let mut data = json!({
                    "key": put.key.as_str(), "dot": put.dot.to_string(), "stamp": put.stamp.to_string(),
                    "siblings": put.siblings, "length": put.len,
                });
                if let (Some(value), Some(fields)) = (&put.value, data.as_object_mut()) {
                    self.values.add(value, fields);
                }
                record("put", &data.to_string())
            }
        };
        self.with_id(told, event.token).await
    }

    async fn with_id(&mut self, event: Event, token: Option<WatchToken>) -> Event {
        match (token, &mut self.issuer) {
            (None, _) => event,
            (Some(token), None) => event.id(token.to_string()),
            (Some(token), Some((member, cursors))) => {
                let cursor = cursors.of(token).await;
                event.id(format!("{cursor}@{member}"))
            }
        }
    }
}

fn record(kind: &str, data: &str) -> Event {
    Event::default().event(kind).data(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_ids_parse_with_and_without_writers_and_member() {
        let dot = format!("{}-3", "ab".repeat(16));
        let token = format!("7-{dot}-00000000000000ff");
        for (cursor, member) in [
            ("0", ""),
            (&token, ""),
            (&token, "@12D3Koo"),
            (&format!("{token}@{dot}_"), "@12D3Koo"),
        ] {
            let expected = EventId {
                cursor: cursor.parse().unwrap(),
                from_fleet: !member.is_empty(),
            };
            assert_eq!(
                EventId::parse("from", &format!("{cursor}{member}")),
                Ok(expected)
            );
        }
        assert!(EventId::parse("from", "7@12D3Koo").is_err());
    }
}
