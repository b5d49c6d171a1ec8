//! Async listings and watches.

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};

use super::response::{Lines, Response};
use super::router::Router;
use crate::limits::WATCH_IDLE_TIMEOUT;
use crate::records::ListParser;
use crate::watch::{WatchState, defer_reset};
use crate::{ClientError, Entry, Next, WatchEvent};

/// A listing in progress. Its methods are cancel safe.
pub struct AsyncListing {
    lines: Lines,
    parser: ListParser,
}

impl AsyncListing {
    pub(super) fn new(response: Response) -> Self {
        let idle = response.server.timeouts.idle;
        Self {
            lines: response.lines(idle),
            parser: ListParser::default(),
        }
    }

    /// Returns the next entry, or `None` once the listing is complete.
    ///
    /// # Errors
    /// As [`Self::next_record`], or if the listing omits values or has a delimiter.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        self.next_record().await?.entry()
    }

    /// Returns the next record of any listing, or its end with the cursor of the next page.
    ///
    /// # Errors
    /// If the listing is interrupted, or its end was already returned.
    pub async fn next_record(&mut self) -> Result<Next<'_>, ClientError> {
        self.parser.parse(self.lines.next().await)
    }
}

/// A stream of changes that reconnects as needed.
pub struct AsyncWatch {
    router: Arc<Router>,
    state: WatchState,
    link: Link,
}

enum Link {
    Closed,
    /// Stored, so that a caller who keeps cancelling `next` still gets connected.
    Connecting(BoxFuture<'static, Result<Response, ClientError>>),
    Open {
        server: usize,
        lines: Lines,
    },
}

impl Link {
    fn open(response: Response) -> Self {
        Self::Open {
            server: response.server.index,
            lines: response.lines(WATCH_IDLE_TIMEOUT),
        }
    }
}

impl AsyncWatch {
    pub(super) fn new(router: Arc<Router>, state: WatchState) -> Self {
        Self {
            router,
            state,
            link: Link::Closed,
        }
    }

    /// Also reports a key's winner again, with the new count, when a losing sibling arrives or is removed. Call it before the watch
    /// connects. It needs a server of release 0.7.0.
    #[must_use]
    pub fn with_siblings(mut self) -> Self {
        self.state.siblings = true;
        self
    }

    /// Connects now instead of in the first [`Self::next`], so that a watch from `now` reports every later write.
    ///
    /// # Errors
    /// If no server accepts the watch.
    pub async fn connect(mut self) -> Result<Self, ClientError> {
        if !matches!(self.link, Link::Open { .. }) {
            match self.router.stream(&self.state.url()).await {
                Ok(response) => self.link = Link::open(response),
                Err(error) => defer_reset(error)?,
            }
        }
        Ok(self)
    }

    /// Waits for the next notification. Cancelling the wait loses none.
    ///
    /// # Errors
    /// If no server was ever reached, or a server rejects the watch permanently.
    pub async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        if let Some(reset) = self.state.take_reset() {
            return Ok(reset);
        }
        let event = loop {
            match &mut self.link {
                Link::Closed => {
                    let router = Arc::clone(&self.router);
                    let url = self.state.url();
                    let pause = tokio::time::sleep(self.state.pause());
                    let connect = pause.then(|()| async move { router.stream(&url).await });
                    self.link = Link::Connecting(connect.boxed());
                }
                Link::Connecting(connect) => match connect.await {
                    Ok(response) => self.link = Link::open(response),
                    Err(error) => break self.state.refused(error),
                },
                Link::Open { server, lines } => {
                    let line = lines.next().await;
                    if let Some(event) = self.state.read(line, || self.router.fail_over(*server)) {
                        break event;
                    }
                }
            }
        };
        if !self.state.is_open() {
            self.link = Link::Closed;
        }
        event
    }
}
