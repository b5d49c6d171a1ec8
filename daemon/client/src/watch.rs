//! Watches over server-sent events, with automatic reconnection.

use std::io::{ErrorKind, Read};

use serde::Deserialize as _;
use serde_json::Value;
use ureq::BodyReader;
use ureq::http::Method;

use crate::database::{Database, ReadOptions, encode};
use crate::error::ClientError;
use crate::limits::{RESPONSE_TIMEOUT, WATCH_IDLE_TIMEOUT, WATCH_PAUSE};
use crate::problem::{Code, Problem};
use crate::records::{Lines, Record};

/// One event as it was sent.
#[derive(Debug, Default, PartialEq, Eq)]
struct Sent {
    kind: String,
    data: String,
}

/// Reads server-sent events, and keeps the last id.
struct Events<R> {
    lines: Lines<R>,
    /// Where to resume; empty when nowhere.
    id: String,
}

impl<R: Read> Events<R> {
    fn new(input: R) -> Self {
        Self {
            lines: Lines::new(input),
            id: String::new(),
        }
    }

    /// The next event that has data; `None` when the connection has ended between two.
    fn next(&mut self) -> std::io::Result<Option<Sent>> {
        let mut event = Sent::default();
        // Counts once its event is whole.
        let mut id: Option<String> = None;
        while let Some(line) = self.lines.next()? {
            let line = String::from_utf8_lossy(line);
            let line = line.strip_suffix('\r').unwrap_or(&line);
            if line.is_empty() {
                if let Some(id) = id.take() {
                    self.id = id;
                }
                if !event.data.is_empty() {
                    return Ok(Some(event));
                }
                event = Sent::default();
                continue;
            }
            let (field, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "event" => value.clone_into(&mut event.kind),
                "data" => event.data.push_str(value),
                "id" => id = Some(value.to_owned()),
                _ => {}
            }
        }
        Ok(None)
    }
}

/// A notification from a [`Watch`].
#[derive(Debug, Clone, PartialEq)]
pub enum WatchEvent {
    /// An event from the server.
    Event {
        /// `put` or `delete` for a key, or `listed` at the end of the initial listing.
        kind: String,
        /// The token that resumes a watch after this event. Empty where resuming is impossible, as within a listing.
        token: String,
        /// The payload. For key events it deserializes as a [`Record`].
        data: Value,
    },
    /// The connection failed or the server closed it. The watch resumes without missing changes.
    BrokeOff {
        /// The reason for the disconnection.
        cause: String,
        /// The position from which the watch resumes.
        from: String,
    },
    /// Changes were missed. Discard all state built from earlier events; a full listing follows.
    Reset {
        /// The reason for the reset.
        cause: String,
    },
}

impl WatchEvent {
    /// Parses the payload of a key event.
    pub fn record(&self) -> Option<Record> {
        match self {
            Self::Event { data, .. } => Record::deserialize(data)
                .ok()
                .filter(|record| record.key.is_some()),
            _ => None,
        }
    }
}

/// A blocking stream of changes that reconnects as needed.
pub struct Watch {
    database: Database,
    query: String,
    from: String,
    events: Option<Events<BodyReader<'static>>>,
    /// Index of the server that sends `events`.
    server: usize,
    connected: bool,
    /// Whether to wait before reconnecting.
    pause: bool,
    /// The cause of a reset that is still to be reported.
    reset: Option<String>,
}

impl Watch {
    pub(crate) fn new(
        database: Database,
        prefix: &str,
        from: &str,
        keys_only: bool,
        options: &ReadOptions,
    ) -> Self {
        let values = if keys_only { "&keys_only=true" } else { "" };
        let query = format!("watch?prefix={}{values}{}", encode(prefix), options.query());
        let database = database.with_timeouts(RESPONSE_TIMEOUT, WATCH_IDLE_TIMEOUT);
        let from = from.to_owned();
        Self {
            database,
            query,
            from,
            events: None,
            server: 0,
            connected: false,
            pause: false,
            reset: None,
        }
    }

    /// Blocks until the next notification, without a timeout.
    ///
    /// # Errors
    /// If no server was ever reached, or a server rejects the watch permanently.
    #[expect(clippy::should_implement_trait, reason = "it has no end but errors")]
    pub fn next(&mut self) -> Result<WatchEvent, ClientError> {
        if let Some(cause) = self.reset.take() {
            return Ok(WatchEvent::Reset { cause });
        }
        if std::mem::take(&mut self.pause) {
            std::thread::sleep(WATCH_PAUSE);
        }
        let Some(events) = &mut self.events else {
            return self.connect();
        };
        let event = match events.next() {
            Ok(Some(event)) => event,
            Ok(None) => return Ok(self.broke_off("the watch was interrupted".to_owned())),
            Err(error) => {
                if error.kind() == ErrorKind::TimedOut {
                    self.database.client().fail_over(self.server);
                }
                return Ok(self.broke_off(format!("the watch was interrupted: {error}")));
            }
        };
        let token = events.id.clone();
        let data: Value = serde_json::from_str(&event.data).map_err(|_| {
            ClientError::retry("the event is not JSON; check that the server is a kvdb node")
        })?;
        match event.kind.as_str() {
            "reset" => Ok(self.list_again("changes were missed".to_owned())),
            "end" => Ok(self.broke_off("the node closed the watch".to_owned())),
            "error" => {
                let problem = data
                    .get("error")
                    .and_then(|error| Problem::deserialize(error).ok());
                // The server is cut off from its fleet: asking it again would cost a whole deadline.
                if problem
                    .as_ref()
                    .is_some_and(|problem| problem.code == Code::NotReady)
                {
                    self.database.client().fail_over(self.server);
                }
                Ok(self.broke_off(problem.map_or(event.data, |problem| problem.detail)))
            }
            _ => Ok(WatchEvent::Event {
                kind: event.kind,
                token,
                data,
            }),
        }
    }

    fn connect(&mut self) -> Result<WatchEvent, ClientError> {
        let query = format!("{}&from={}", self.query, encode(&self.from));
        match self.database.send(Method::GET, &query, "", &[]) {
            Ok(response) => {
                self.connected = true;
                self.server = self.database.client().current_server();
                self.events = Some(Events::new(response.into_body().into_reader()));
                self.next()
            }
            Err(error) if error.code() == Some(Code::TooOld) => {
                Ok(self.list_again(error.to_string()))
            }
            // A server that was never reached is probably misconfigured.
            Err(error) if !self.connected || !error.retry => Err(error),
            Err(error) => {
                self.pause = true;
                Ok(WatchEvent::BrokeOff {
                    cause: error.to_string(),
                    from: self.from.clone(),
                })
            }
        }
    }

    fn broke_off(&mut self, cause: String) -> WatchEvent {
        let id = self
            .events
            .take()
            .map(|events| events.id)
            .unwrap_or_default();
        self.pause = true;
        if !id.is_empty() {
            self.from = id;
        } else if ["now", "list"].contains(&self.from.as_str()) {
            // Nowhere to resume from, or in the middle of a listing.
            "list".clone_into(&mut self.from);
            self.reset = Some("no token to resume from".to_owned());
        }
        WatchEvent::BrokeOff {
            cause,
            from: self.from.clone(),
        }
    }

    fn list_again(&mut self, cause: String) -> WatchEvent {
        self.events = None;
        "list".clone_into(&mut self.from);
        WatchEvent::Reset { cause }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::Client;

    #[test]
    fn a_watch_that_breaks_off_before_its_first_event_keeps_its_token_and_lists_where_it_has_none()
    {
        let node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client::new([format!("http://{}", node.local_addr().unwrap())]).unwrap();
        let serving = std::thread::spawn(move || {
            for _ in 0..3 {
                let mut socket = node.accept().unwrap().0;
                let _ = socket.read(&mut [0; 4_096]).unwrap();
                socket
                    .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n")
                    .unwrap();
            }
        });
        let database = client.database(&"d".parse().unwrap());
        let broke_off = |event: WatchEvent, at: &str| matches!(event, WatchEvent::BrokeOff { from, .. } if from == at);
        let mut watch = database.watch("", "3-x", true);
        assert!(broke_off(watch.next().unwrap(), "3-x") && broke_off(watch.next().unwrap(), "3-x"));
        let mut watch = database.watch("", "now", true);
        assert!(
            broke_off(watch.next().unwrap(), "list")
                && matches!(watch.next().unwrap(), WatchEvent::Reset { .. })
        );
        serving.join().unwrap();
    }

    #[test]
    fn events_are_read_as_the_standard_says() {
        let text = ": alive\nid: 1-a\n\nevent: put\r\ndata: {\"key\":\"/a\"}\r\nid: 2-b\r\n\r\nevent:delete\ndata:x\n\nid: 9-z\nevent: put\ndata: cut";
        let mut events = Events::new(text.as_bytes());
        let event = events.next().unwrap().unwrap();
        assert_eq!(
            (event.kind.as_str(), event.data.as_str(), events.id.as_str()),
            ("put", "{\"key\":\"/a\"}", "2-b")
        );
        let event = events.next().unwrap().unwrap();
        assert_eq!(
            (event.kind.as_str(), event.data.as_str(), events.id.as_str()),
            ("delete", "x", "2-b")
        );
        assert_eq!(events.next().unwrap(), None);
        assert_eq!(events.id, "2-b", "half an event moves nothing");
    }
}
