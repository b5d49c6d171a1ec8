//! Combines concurrent attempts into multi-key requests.
//!
//! Attempts with equal options wait in one lane, which a few sender tasks drain. There is no timer:
//! requests grow only while the senders are busy. An attempt never shares the result of a request
//! that is already in flight, so coalescing does not weaken consistency.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::router::{Attempt, Router};
use super::server::{Call, Server};
use crate::api::GetResults;
use crate::client::parse_json;
use crate::database::{SERVED_BY, header};
use crate::limits::MAX_MANY_ITEMS;
use crate::many::lacks_route;
use crate::problem::{Code, Outcome};
use crate::writes::decode_results;
use crate::{ClientError, Value, Written};

/// Requests in flight per lane. A second hides the round trip; more would make requests smaller.
const MAX_SENDERS: usize = 2;
/// A longer queue is split between the senders, so that client and server work at the same time.
const MIN_SHARE: usize = 32;
/// A request takes no more items at this size, which keeps it within nginx's default limit.
const FULL_REQUEST_BYTES: usize = 256 << 10;
/// A larger item gains nothing from sharing a request, and would delay the others.
pub(super) const MAX_ITEM_BYTES: usize = 32 << 10;
/// The queue space charged to an item besides its JSON.
const ITEM_OVERHEAD_BYTES: usize = 512;

/// The results of the first items of a request, and the holder that served them.
type Decoded<T> = Result<(Vec<Result<T, ClientError>>, Option<String>), ClientError>;

/// The result type of a call that has a multi-key route.
pub(super) trait Coalesced: Sized + Send + 'static {
    const READS: bool;
    const ROUTE: &str;
    /// The request body up to the first item.
    const OPENING: &str;

    fn decode(body: &[u8], count: usize, served_by: Option<String>) -> Decoded<Self>;
}

impl Coalesced for Option<Value> {
    const READS: bool = true;
    const ROUTE: &str = "get-many";
    const OPENING: &str = r#"{"keys":["#;

    fn decode(body: &[u8], count: usize, served_by: Option<String>) -> Decoded<Self> {
        let results: GetResults = parse_json(body, true)?;
        Ok((
            results.values(count, served_by.clone())?.collect(),
            served_by,
        ))
    }
}

impl Coalesced for Written {
    const READS: bool = false;
    const ROUTE: &str = "write-many";
    const OPENING: &str = r#"{"writes":["#;

    fn decode(body: &[u8], count: usize, _: Option<String>) -> Decoded<Self> {
        let results = decode_results(body, count)?;
        let served_by = results
            .iter()
            .flatten()
            .find_map(|written| written.served_by.clone());
        Ok((results, served_by))
    }
}

/// What the items of a request have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LaneId {
    pub(super) query: String,
    /// Conditional writes can wait seconds for their decider, and must not delay other writes.
    pub(super) conditional: bool,
    /// A request of retries has the age of its oldest, which must not apply to new writes.
    pub(super) is_retry: bool,
}

struct Lane<T> {
    queue: VecDeque<Item<T>>,
    senders: usize,
}

struct Item<T> {
    json: Vec<u8>,
    /// The start of the write that it retries.
    began: Option<Instant>,
    reply: oneshot::Sender<Option<Attempt<T>>>,
    _space: OwnedSemaphorePermit,
}

/// The queued gets or writes of one database.
pub(super) struct Coalescer<T> {
    router: Arc<Router>,
    /// A lane exists only while it has a sender.
    lanes: Mutex<BTreeMap<LaneId, Lane<T>>>,
}

impl<T: Coalesced> Coalescer<T> {
    pub(super) fn new(router: &Arc<Router>) -> Arc<Self> {
        Arc::new(Self {
            router: Arc::clone(router),
            lanes: Mutex::default(),
        })
    }

    /// Makes one attempt. `None` means that it had no effect and needs a request of its own.
    pub(super) async fn attempt(
        self: &Arc<Self>,
        id: LaneId,
        json: Vec<u8>,
        began: Option<Instant>,
    ) -> Option<Attempt<T>> {
        if json.len() > MAX_ITEM_BYTES || self.router.server().is_legacy() {
            return None;
        }
        let bytes = u32::try_from(json.capacity() + ITEM_OVERHEAD_BYTES).ok()?;
        let space = Arc::clone(&self.router.servers.queued_bytes).acquire_many_owned(bytes);
        let (reply, replied) = oneshot::channel();
        let item = Item {
            json,
            began,
            reply,
            _space: space.await.ok()?,
        };
        if let Some(sender) = self.enqueue(id, item) {
            tokio::spawn(sender.run());
        }
        replied.await.unwrap_or_else(|_| {
            let error = ClientError::unanswered(
                T::READS,
                "the runtime that sent the request has stopped; retry",
            );
            Some((self.router.server().index, Err(error)))
        })
    }

    fn enqueue(self: &Arc<Self>, id: LaneId, item: Item<T>) -> Option<Sender<T>> {
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(id.clone()).or_insert_with(|| Lane {
            queue: VecDeque::new(),
            senders: 0,
        });
        lane.queue.push_back(item);
        (lane.senders < MAX_SENDERS).then(|| {
            lane.senders += 1;
            Sender {
                coalescer: Arc::clone(self),
                id,
                retired: false,
            }
        })
    }
}

/// Drains a lane in its own task, so that cancelling a call cannot affect the others.
struct Sender<T> {
    coalescer: Arc<Coalescer<T>>,
    id: LaneId,
    retired: bool,
}

impl<T: Coalesced> Sender<T> {
    async fn run(mut self) {
        let router = Arc::clone(&self.coalescer.router);
        loop {
            // Callers that are ready to run get to join this request.
            tokio::task::yield_now().await;
            let _slot = router.servers.requests.acquire().await;
            let Some(items) = self.take() else { return };
            let server = router.server();
            match Box::pin(self.send(server, &items)).await {
                Ok((results, served_by)) => {
                    router.observe(
                        server,
                        served_by.as_deref().filter(|_| !self.id.conditional),
                    );
                    self.complete(server, items, results);
                }
                Err(error) => self.fail(server, items, &error),
            }
        }
    }

    /// Takes the items of the next request, or retires if there are none.
    fn take(&mut self) -> Option<Vec<Item<T>>> {
        let mut lanes = self.coalescer.lanes.lock();
        let queue = &mut lanes.get_mut(&self.id)?.queue;
        let share = queue
            .len()
            .div_ceil(MAX_SENDERS)
            .clamp(MIN_SHARE, MAX_MANY_ITEMS);
        let mut items = Vec::with_capacity(queue.len().min(share));
        let mut bytes = 0;
        while items.len() < share
            && bytes < FULL_REQUEST_BYTES
            && let Some(item) = queue.pop_front()
        {
            if !item.reply.is_closed() {
                bytes += item.json.len();
                items.push(item);
            }
        }
        if items.is_empty() {
            retire(&mut lanes, &self.id);
            self.retired = true;
            return None;
        }
        Some(items)
    }

    async fn send(&self, server: &Arc<Server>, items: &[Item<T>]) -> Decoded<T> {
        let bytes: usize = items.iter().map(|item| item.json.len() + 1).sum();
        let mut body = Vec::with_capacity(T::OPENING.len() + bytes + 1);
        body.extend(T::OPENING.as_bytes());
        for item in items {
            body.extend(&item.json);
            body.push(b',');
        }
        body.pop();
        body.extend(b"]}");
        let path = self.coalescer.router.path(T::ROUTE) + "?" + &self.id.query;
        let began = items.iter().filter_map(|item| item.began).min();
        let call = Call::post(path, body, T::READS);
        let (headers, body) = server.fetch(&Call { began, ..call }).await?;
        T::decode(&body, items.len(), header(&headers, SERVED_BY))
    }

    fn complete(&self, server: &Server, items: Vec<Item<T>>, results: Vec<Result<T, ClientError>>) {
        let mut items = items.into_iter();
        for (result, item) in results.into_iter().zip(&mut items) {
            if let Err(error) = &result {
                self.coalescer.router.failed(server.index, error);
            }
            drop(item.reply.send(Some((server.index, result))));
        }
        // These keys did not fit in the response.
        if let Some(lane) = self.coalescer.lanes.lock().get_mut(&self.id) {
            items.rev().for_each(|item| lane.queue.push_front(item));
        }
    }

    fn fail(&self, server: &Server, items: Vec<Item<T>>, error: &ClientError) {
        if error.code() == Some(Code::RouteNotFound) {
            server.mark_legacy();
        }
        self.coalescer.router.failed(server.index, error);
        // An older server, a proxy's size limit or one corrupt row need not fail every call.
        let corrupt = matches!(error.code(), Some(Code::ReadFailed | Code::DatabaseDamaged));
        let too_large = error.code().is_none() && !error.retry;
        let split =
            error.outcome == Outcome::NotWritten && (lacks_route(error) || corrupt || too_large);
        for item in items {
            let attempt = (!split).then(|| (server.index, Err(error.clone())));
            drop(item.reply.send(attempt));
        }
    }
}

impl<T> Drop for Sender<T> {
    /// Frees the lane if the task's runtime shuts down.
    fn drop(&mut self) {
        if !self.retired {
            retire(&mut self.coalescer.lanes.lock(), &self.id);
        }
    }
}

fn retire<T>(lanes: &mut BTreeMap<LaneId, Lane<T>>, id: &LaneId) {
    match lanes.get_mut(id) {
        Some(lane) if lane.senders > 1 => lane.senders -= 1,
        _ => drop(lanes.remove(id)),
    }
}
