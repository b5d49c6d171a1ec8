//! Relays a holder's event stream, and resumes it at another holder when that one fails.

use std::convert::Infallible;

use axum::body::{Body, BodyDataStream};
use axum::http::HeaderValue;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use hoarder::PeerId;
use hoarder::limits::WATCH_GRACE;

use super::super::watch::{ErrorData, LAST_EVENT_ID, RESET_DATA, STOPPING_DATA, error_data};
use super::SERVED_BY;
use super::read::Read;
use crate::limits::{FORWARD_AGAIN, MAX_EVENT_BYTES, MAX_JSON_BODY_BYTES, WATCH_FAILOVER_TIMEOUT};
use crate::problem::{Code, Problem};

/// Adds failover to the response to a watch, if another member serves it.
pub(super) fn with_failover(read: Read, response: Response) -> Response {
    let holder = remote_holder(&read, &response);
    if holder.is_none() || !response.status().is_success() {
        return response;
    }
    let (head, body) = response.into_parts();
    let from = read
        .call
        .query
        .peek("from")
        .filter(|from| !["now", "list"].contains(from));
    let id = read
        .call
        .headers
        .get(LAST_EVENT_ID)
        .cloned()
        .or_else(|| from?.parse().ok());
    let relay = Relay {
        read,
        holder,
        upstream: body.into_data_stream(),
        events: Events {
            id,
            ..Events::default()
        },
    };
    let chunks = futures::stream::unfold(Some(relay), async |relay| {
        let mut relay = relay?;
        let mut stopping = relay.read.app.stopping();
        let next = tokio::select! {
            next = relay.next() => next.map_err(|problem| format!("event: error\ndata: {}\n\n", error_data(problem))),
            _ = stopping.wait_for(|stopping| *stopping) => Err(format!("event: end\ndata: {STOPPING_DATA}\n\n")),
        };
        Some(next.map_or_else(|last| (last.into(), None), |chunk| (chunk, Some(relay))))
    });
    Response::from_parts(head, Body::from_stream(chunks.map(Ok::<Bytes, Infallible>)))
}

fn remote_holder(read: &Read, response: &Response) -> Option<PeerId> {
    response
        .headers()
        .get(SERVED_BY)?
        .to_str()
        .ok()?
        .parse()
        .ok()
        .filter(|peer| *peer != read.member.id())
}

struct Relay {
    read: Read,
    /// `None` once this node serves the watch itself.
    holder: Option<PeerId>,
    upstream: BodyDataStream,
    events: Events,
}

impl Relay {
    async fn next(&mut self) -> Result<Bytes, Problem> {
        loop {
            match self.events.next()? {
                Parsed::Event(event) => return Ok(event),
                Parsed::Incomplete if self.receive().await => {}
                Parsed::Incomplete | Parsed::HolderLeft => {
                    self.reopen().await?;
                    if self.events.id.is_none() {
                        return Ok(format!("event: reset\ndata: {RESET_DATA}\nid: \n\n").into());
                    }
                }
            }
        }
    }

    /// Reads more from the holder; `false` if it has failed.
    async fn receive(&mut self) -> bool {
        // A listing cannot resume, so it keeps the forwarder's longer grace period.
        let chunk = match self.holder.filter(|_| self.events.id.is_some()) {
            Some(holder) => tokio::select! {
                biased;
                chunk = self.upstream.next() => chunk,
                () = self.read.member.fleet().unresponsive_for(holder, WATCH_GRACE) => None,
            },
            None => self.upstream.next().await,
        };
        let Some(Ok(chunk)) = chunk else { return false };
        self.events.buffer.extend_from_slice(&chunk);
        true
    }

    async fn reopen(&mut self) -> Result<(), Problem> {
        self.upstream = Body::empty().into_data_stream();
        self.events.buffer.clear();
        self.read.call.headers.remove(LAST_EVENT_ID);
        if let Some(id) = &self.events.id {
            self.read.call.headers.insert(LAST_EVENT_ID, id.clone());
        }
        self.read.options.deadline = WATCH_FAILOVER_TIMEOUT;
        tokio::time::sleep(FORWARD_AGAIN).await;
        let response = self.read.answer().await?;
        let status = response.status();
        if !status.is_success() {
            let body = axum::body::to_bytes(response.into_body(), MAX_JSON_BODY_BYTES)
                .await
                .unwrap_or_default();
            let unknown = |_| {
                Problem::new(
                    Code::NotReady,
                    format!("the next holder refused the watch with {status}; reconnect"),
                )
            };
            return Err(serde_json::from_slice(&body).unwrap_or_else(unknown));
        }
        self.holder = remote_holder(&self.read, &response);
        self.upstream = response.into_body().into_data_stream();
        tracing::debug!(database = %self.read.name, holder = ?self.holder, "watch reopened");
        Ok(())
    }
}

/// Splits a holder's stream into events, so that the client never receives part of one.
#[derive(Default)]
struct Events {
    buffer: BytesMut,
    /// Where to resume after the events returned so far.
    id: Option<HeaderValue>,
}

#[derive(Debug, PartialEq, Eq)]
enum Parsed {
    Event(Bytes),
    Incomplete,
    /// The holder is stopping, has handed the database off, or is cut off.
    HolderLeft,
}

impl Events {
    fn next(&mut self) -> Result<Parsed, Problem> {
        let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") else {
            if self.buffer.len() > MAX_EVENT_BYTES {
                return Err(Problem::new(
                    Code::Internal,
                    format!("the holder sent an event of over {MAX_EVENT_BYTES} bytes"),
                ));
            }
            return Ok(Parsed::Incomplete);
        };
        let event = self.buffer.split_to(end + 2).freeze();
        let field = |name: &[u8]| {
            event
                .split(|byte| *byte == b'\n')
                .find_map(|line| Some(line.strip_prefix(name)?.trim_ascii()))
        };
        match field(b"event:") {
            Some(b"end") => return Ok(Parsed::HolderLeft),
            Some(b"error") => {
                return match serde_json::from_slice(field(b"data:").unwrap_or_default()) {
                    Ok(ErrorData { error })
                        if !matches!(error.code, Code::Closed | Code::NotReady) =>
                    {
                        Err(error)
                    }
                    _ => Ok(Parsed::HolderLeft),
                };
            }
            _ => {}
        }
        if let Some(id) = field(b"id:") {
            self.id = HeaderValue::from_bytes(id).ok().filter(|id| !id.is_empty());
        }
        Ok(Parsed::Event(event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(text: &str) -> Events {
        Events {
            buffer: text.into(),
            id: None,
        }
    }

    #[test]
    fn only_whole_events_are_relayed_and_move_the_position() {
        let mut events = events(": alive\nid: 1\n\nevent: reset\nid: \n");
        assert_eq!(
            events.next(),
            Ok(Parsed::Event(": alive\nid: 1\n\n".into()))
        );
        assert_eq!(events.next(), Ok(Parsed::Incomplete));
        assert_eq!(events.id.as_ref().unwrap(), "1");
        events.buffer.extend_from_slice(b"\n");
        assert!(matches!(events.next(), Ok(Parsed::Event(_))) && events.id.is_none());
    }

    #[test]
    fn departure_fails_over_and_other_errors_end_the_watch() {
        let error = |code| {
            events(&format!(
                "event: error\ndata: {}\n\n",
                error_data(Problem::new(code, ""))
            ))
            .next()
        };
        assert_eq!(
            events("event: end\ndata: {}\n\n").next(),
            Ok(Parsed::HolderLeft)
        );
        assert_eq!(error(Code::Closed), Ok(Parsed::HolderLeft));
        assert_eq!(error(Code::Dropped).unwrap_err().code, Code::Dropped);
        assert_eq!(
            events(&"x".repeat(MAX_EVENT_BYTES + 1))
                .next()
                .unwrap_err()
                .code,
            Code::Internal
        );
    }
}
