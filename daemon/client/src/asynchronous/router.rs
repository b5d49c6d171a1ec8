//! Chooses the server for one database: fails over, and moves to a holder when calls are forwarded.

use std::sync::Arc;
use std::time::Instant;

use crdt::DatabaseName;
use futures::future::join_all;
use hyper::header::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::lanes::Lanes;
use super::response::Response;
use super::server::{Call, Server};
use crate::api::Placement;
use crate::client::parse_json;
use crate::database::{SERVED_BY, header};
use crate::retry::{CurrentServer, DISCOVERY_INTERVAL, DISCOVERY_TIMEOUT, Retry, Timing};
use crate::{Client, ClientError};

/// The state that all databases of a client share.
pub(super) struct Servers {
    pub(super) settings: Client,
    lanes: Lanes,
    pub(super) all: Vec<Arc<Server>>,
}

impl Servers {
    pub(super) fn new(settings: &Client) -> Result<Self, ClientError> {
        let urls = settings.servers.iter().enumerate();
        let all = urls.map(|(index, url)| Server::new(index, url, settings).map(Arc::new));
        Ok(Self {
            settings: settings.clone(),
            lanes: Lanes::default(),
            all: all.collect::<Result<_, _>>()?,
        })
    }

    /// Reads a document once from the client's only server.
    pub(super) async fn ask_only<T: DeserializeOwned>(
        &self,
        path: String,
    ) -> Result<T, ClientError> {
        self.call_only(&Call::get(path)).await
    }

    /// Sends any request to the only server.
    pub(super) async fn call_only<T: DeserializeOwned>(
        &self,
        call: &Call,
    ) -> Result<T, ClientError> {
        let (_, body) = crate::backlog::only(&self.all)?.fetch(call).await?;
        parse_json(&body, call.reads)
    }
}

/// The result of one attempt at one server.
pub(super) struct ServerAttempt<T> {
    /// The server's index.
    pub(super) server: usize,
    pub(super) result: Result<T, ClientError>,
}

pub(super) struct Router {
    pub(super) servers: Arc<Servers>,
    pub(super) name: DatabaseName,
    current: CurrentServer,
    discovered: Mutex<Option<Instant>>,
}

impl Router {
    pub(super) fn new(servers: Arc<Servers>, name: &DatabaseName) -> Arc<Self> {
        Arc::new(Self {
            current: CurrentServer::new(servers.settings.current_server(), servers.all.len()),
            servers,
            name: name.clone(),
            discovered: Mutex::default(),
        })
    }

    pub(super) fn path(&self, below: &str) -> String {
        format!("/v1/databases/{}/{below}", self.name)
    }

    #[expect(
        clippy::indexing_slicing,
        reason = "the index wraps at the number of servers"
    )]
    pub(super) fn server(&self) -> &Arc<Server> {
        &self.servers.all[self.current.get()]
    }

    /// As [`Client::name_process`].
    pub(super) fn name_process(&self, is_new: bool) -> Option<HeaderValue> {
        self.servers
            .settings
            .processes
            .name(self.current.get(), is_new)
    }

    pub(super) fn fail_over(&self, failed: usize) {
        self.current.fail_over(failed);
        // Databases opened later skip the server too.
        self.servers.settings.fail_over(failed);
    }

    /// As [`Client::settle`].
    pub(super) fn settle(&self, first: usize, responded: usize) {
        self.current.switch(first, responded);
        self.servers.settings.settle(first, responded);
    }

    /// Sends a read, with retries.
    pub(super) async fn read(
        self: &Arc<Self>,
        call: &Call,
    ) -> Result<(HeaderMap, Vec<u8>), ClientError> {
        self.retry(&call.path, true, |timing| self.fetch(call.timed(timing)))
            .await
    }

    /// Repeats an attempt as the retry rules allow. A call that is not idempotent is repeated only while none may have been written.
    pub(super) async fn retry<T, F: Future<Output = ServerAttempt<T>>>(
        &self,
        url: &str,
        idempotent: bool,
        attempt: impl Fn(Timing) -> F,
    ) -> Result<T, ClientError> {
        let mut attempts = self.servers.settings.attempts(url, idempotent);
        loop {
            let ServerAttempt { server, result } = attempt(attempts.timing()).await;
            match result {
                Ok(value) => return Ok(value),
                Err(error) => match attempts.failed(server, error)? {
                    Retry::FailOver => self.fail_over(server),
                    Retry::After(delay) => sleep(delay).await,
                },
            }
        }
    }

    /// Makes one attempt.
    pub(super) async fn fetch(self: &Arc<Self>, call: Call) -> ServerAttempt<(HeaderMap, Vec<u8>)> {
        let router = Arc::clone(self);
        let fetch = |server: Arc<Server>, call: Call| async move {
            let (headers, body) = server.fetch(&call).await?;
            // The response to `write-many` names holders only in its body.
            let route = call.path.split('?').next().unwrap_or_default();
            if !call.has_precondition() && !route.ends_with("/write-many") {
                router.observe(&server, header(&headers, SERVED_BY).as_deref());
            }
            Ok((headers, body))
        };
        self.spawn(call, fetch).await
    }

    /// Opens a listing or watch, with retries.
    pub(super) async fn stream(self: &Arc<Self>, below: &str) -> Result<Response, ClientError> {
        let call = Call::get(self.path(below));
        let open = |server: Arc<Server>, call| async move { server.open(&call).await };
        self.retry(&call.path, true, |timing| {
            self.spawn(call.timed(timing), open)
        })
        .await
    }

    /// Sends a request from a task that outlives a cancelled caller. Otherwise callers with short
    /// timeouts would never detect a frozen server.
    async fn spawn<T, F>(
        self: &Arc<Self>,
        call: Call,
        send: impl FnOnce(Arc<Server>, Call) -> F,
    ) -> ServerAttempt<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ClientError>> + Send + 'static,
    {
        let slot = match self.servers.lanes.enter(&call).await {
            Ok(slot) => slot,
            Err(error) => return self.unsent(error),
        };
        let router = Arc::clone(self);
        let server = self.server();
        let index = server.index;
        let reads = call.reads;
        let request = Box::pin(send(Arc::clone(server), call));
        let task = tokio::spawn(async move {
            let _slot = slot;
            request
                .await
                .inspect_err(|error| router.failed(index, error))
        });
        let stopped = |error| Err(ClientError::unanswered(reads, error));
        ServerAttempt {
            server: index,
            result: task.await.unwrap_or_else(stopped),
        }
    }

    /// An attempt that failed before its request was sent.
    pub(super) fn unsent<T>(&self, error: ClientError) -> ServerAttempt<T> {
        ServerAttempt {
            server: self.server().index,
            result: Err(error),
        }
    }

    /// Fails over if the error calls for it. The callers would too, but they may have been cancelled.
    pub(super) fn failed(&self, server: usize, error: &ClientError) {
        if self.servers.settings.avoids(error) {
            self.fail_over(server);
        }
    }

    /// Looks for a holder in the background, unless the server executed the call itself.
    pub(super) fn observe(self: &Arc<Self>, server: &Arc<Server>, served_by: Option<&str>) {
        let Some(holder) = served_by else { return };
        if self.servers.all.len() == 1 || server.peer.lock().as_deref() == served_by {
            return;
        }
        let mut discovered = self.discovered.lock();
        if discovered.is_none_or(|at| at.elapsed() >= DISCOVERY_INTERVAL) {
            *discovered = Some(Instant::now());
            tokio::spawn(Arc::clone(self).discover(Arc::clone(server), holder.to_owned()));
        }
    }

    /// Prefers the holder that served a call, since learning of it needs no permission.
    async fn discover(self: Arc<Self>, from: Arc<Server>, holder: String) {
        if identify(&from).await.as_ref() == Some(&holder) {
            return;
        }
        let mut peers = join_all(self.servers.all.iter().map(identify)).await;
        for (index, peer) in peers.iter_mut().enumerate() {
            peer.take_if(|_| index != from.index && self.servers.settings.search.is_avoided(index));
        }
        let find = |holder: &String| peers.iter().position(|peer| peer.as_ref() == Some(holder));
        let found = match find(&holder) {
            None => self.holders(&from).await.iter().flatten().find_map(find),
            found => found,
        };
        if let Some(index) = found {
            self.current.switch(from.index, index);
        }
    }

    async fn holders(&self, server: &Arc<Server>) -> Option<Vec<String>> {
        let call = Call::get(format!("/v1/fleet/placement/{}", self.name));
        let (_, body) = timeout(DISCOVERY_TIMEOUT, server.fetch(&call))
            .await
            .ok()?
            .ok()?;
        Some(serde_json::from_slice::<Placement>(&body).ok()?.ready)
    }
}

/// The peer id of a server that is a ready fleet member.
async fn identify(server: &Arc<Server>) -> Option<String> {
    let call = Call::get("/readyz".to_owned());
    let (headers, _) = timeout(DISCOVERY_TIMEOUT, server.fetch(&call))
        .await
        .ok()?
        .ok()?;
    let peer = header(&headers, SERVED_BY);
    server.peer.lock().clone_from(&peer);
    peer
}
