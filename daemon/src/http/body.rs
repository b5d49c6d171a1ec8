//! Reads request bodies with a size limit, a timeout and the node's memory budget.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::http::{Request, header};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::limits::{BODY_TIMEOUT, DISCARD_TIMEOUT, MAX_BATCH_BODY_BYTES};
use crate::problem::{Code, Problem};
use crate::service::Caller;
use crate::service::budget::{Charge, Resource};

/// A request's memory in multiples of its body, which is decoded and then encoded as a block.
const BODY_COPIES: usize = 3;

/// A request extension: the charge for what the connection buffers of an unread body, or the reason why the body was dropped.
#[derive(Clone)]
pub(super) struct Queued(pub(super) Result<Arc<Charge>, Problem>);

/// A request body that outlives the handler, so that it can be drained after an error.
pub(super) struct Upload {
    body: Mutex<Body>,
    expects_continue: bool,
    queued: Mutex<Option<Queued>>,
    /// Held until the request ends.
    memory: Mutex<Option<Charge>>,
}

impl Upload {
    pub(super) fn take_from(request: &mut Request<Body>) -> Self {
        Self {
            body: Mutex::new(std::mem::take(request.body_mut())),
            expects_continue: request.headers().contains_key(header::EXPECT),
            queued: Mutex::new(request.extensions_mut().remove()),
            memory: Mutex::default(),
        }
    }

    fn take(&self) -> Body {
        std::mem::take(&mut self.body.lock())
    }

    /// Reads the body, or fails with `code` if it exceeds `limit` bytes.
    pub(super) async fn read(
        &self,
        caller: &Caller,
        limit: usize,
        code: Code,
    ) -> Result<Bytes, Problem> {
        let queued = self
            .queued
            .lock()
            .take()
            .map(|Queued(charge)| charge)
            .transpose()?;
        let too_long = || {
            let mut detail = format!("the body exceeds the limit of {limit} bytes");
            if code == Code::ValueTooLong {
                detail.push_str("; store larger data as a file, with PUT /v1/databases/{db}/files/{key} or `kvdb file put`");
            }
            Problem::new(code, detail).with_limit(limit)
        };
        let declared = usize::try_from(self.body.lock().size_hint().lower());
        let declared = declared
            .ok()
            .filter(|it| *it <= limit)
            .ok_or_else(too_long)?;
        let mut memory = caller.charge(Resource::Bytes);
        memory.set(BODY_COPIES * declared).await?;
        let window = queued.map_or(0, |it| it.amount());
        let receive = async {
            let mut chunks = self.take().into_data_stream();
            let mut bytes = Vec::with_capacity(declared);
            while let Some(chunk) = chunks.next().await {
                let chunk =
                    chunk.map_err(|_| Problem::bad_request("the request body is truncated"))?;
                let length = bytes.len() + chunk.len();
                if length > limit {
                    return Err(too_long());
                }
                let needed = BODY_COPIES * length.max(declared);
                if !matches!(memory.set(needed).now_or_never(), Some(Ok(()))) {
                    // The connection buffers more of the body meanwhile.
                    let mut queued = caller.charge(Resource::QueuedBytes);
                    queued.try_set(window)?;
                    memory.set(needed).await?;
                }
                bytes.extend_from_slice(&chunk);
            }
            Ok(bytes.into())
        };
        let received = tokio::select! {
            biased;
            received = timeout(BODY_TIMEOUT, receive) => received,
            problem = caller.ended() => return Err(problem),
        };
        *self.memory.lock() = Some(memory);
        match received {
            Ok(result) => result,
            Err(_) => Err(Problem::new(
                Code::BodyTimeout,
                format!("the body took longer than {} s", BODY_TIMEOUT.as_secs()),
            )),
        }
    }

    /// The body, with a timeout for each chunk. Until the first is asked for, [`Self::discard`] can still drain it.
    pub(super) fn chunks(&self) -> Result<BoxStream<'_, Result<Bytes, Problem>>, Problem> {
        self.queued
            .lock()
            .clone()
            .map(|Queued(charge)| charge)
            .transpose()?;
        let chunks = stream::try_unfold(None, move |chunks| async move {
            let mut chunks = Option::unwrap_or_else(chunks, || self.take().into_data_stream());
            let chunk = timeout(BODY_TIMEOUT, chunks.next()).await.map_err(|_| {
                let detail = format!("the body paused for {} s", BODY_TIMEOUT.as_secs());
                Problem::new(Code::BodyTimeout, detail)
            })?;
            let chunk = chunk.transpose();
            let chunk = chunk.map_err(|_| Problem::bad_request("the request body is truncated"))?;
            Ok::<_, Problem>(chunk.map(|it| (it, Some(chunks))))
        });
        Ok(chunks.boxed())
    }

    /// Drains an unread body. Closing a socket with unread data resets the connection, and the
    /// client may then never see the response.
    pub(super) async fn discard(&self) {
        // Reading would tell the client to send the body.
        if self.expects_continue {
            return;
        }
        self.queued.lock().take();
        let mut left = MAX_BATCH_BODY_BYTES;
        let mut data = self.take().into_data_stream();
        let drain = async {
            while left > 0
                && let Some(Ok(chunk)) = data.next().await
            {
                left = left.saturating_sub(chunk.len());
            }
        };
        drop(timeout(DISCARD_TIMEOUT, drain).await);
    }
}
