//! Reads request bodies with a size limit and a timeout.

use std::error::Error;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::{Request, header};
use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::limits::{BODY_TIMEOUT, DISCARD_TIMEOUT, MAX_BATCH_BODY_BYTES};
use crate::problem::{Code, Problem};

/// A request body that outlives the handler, so that it can be drained after an error.
pub(super) struct Upload {
    body: Mutex<Body>,
    expects_continue: bool,
}

impl Upload {
    pub(super) fn take_from(request: &mut Request<Body>) -> Self {
        Self {
            body: Mutex::new(std::mem::take(request.body_mut())),
            expects_continue: request.headers().contains_key(header::EXPECT),
        }
    }

    fn take(&self) -> Body {
        std::mem::take(&mut self.body.lock())
    }

    /// Reads the body, or fails with `code` if it exceeds `limit` bytes.
    pub(super) async fn read(&self, limit: usize, code: Code) -> Result<Bytes, Problem> {
        let too_long = || {
            let detail = format!("the body exceeds the limit of {limit} bytes");
            Problem::new(code, detail).with_limit(limit)
        };
        if self.body.lock().size_hint().lower() > limit as u64 {
            return Err(too_long());
        }
        match timeout(BODY_TIMEOUT, to_bytes(self.take(), limit)).await {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(error)) if is_length_limit(&error) => Err(too_long()),
            Ok(Err(_)) => Err(Problem::bad_request("the request body is truncated")),
            Err(_) => Err(Problem::new(
                Code::BodyTimeout,
                format!("the body took longer than {} s", BODY_TIMEOUT.as_secs()),
            )),
        }
    }

    /// Drains an unread body. Closing a socket with unread data resets the connection, and the
    /// client may then never see the response.
    pub(super) async fn discard(&self) {
        // Reading would tell the client to send the body.
        if self.expects_continue {
            return;
        }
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

fn is_length_limit(error: &(dyn Error + 'static)) -> bool {
    error.to_string().contains("length limit") || error.source().is_some_and(is_length_limit)
}
