//! Keeps a large or streamed response within its caller's budget until it has been sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use crate::limits::UNCHARGED_BYTES;
use crate::service::Caller;
use crate::service::budget::{Charge, Resource};

/// Released when the body and all its chunks are dropped.
struct ResponseCharges {
    _slot: Option<Charge>,
    _memory: Charge,
}

/// Refuses a read whose response exceeds the budget, unless the request has no `slot` because it uses the reserve.
pub(super) fn attach(
    caller: &Caller,
    is_read: bool,
    slot: Option<Charge>,
    mut response: Response,
) -> Response {
    let length = response.body().size_hint().exact();
    let length = length.map(|length| usize::try_from(length).unwrap_or(usize::MAX));
    if length.is_some_and(|length| length <= UNCHARGED_BYTES) {
        return response;
    }
    let mut memory = caller.charge(Resource::Bytes);
    // The service charges for the items of a stream.
    if slot.is_some()
        && let Err(problem) = memory.try_set(length.unwrap_or(0))
        && is_read
    {
        return problem.into_response();
    }
    response.extensions_mut().insert(caller.clone());
    let charges = Arc::new(ResponseCharges {
        _slot: slot,
        _memory: memory,
    });
    response.map(|data| Body::new(Charged { data, charges }))
}

/// A body or one of its chunks, which hyper keeps until it has written them.
struct Charged<T> {
    data: T,
    charges: Arc<ResponseCharges>,
}

impl HttpBody for Charged<Body> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.data).poll_frame(context);
        let charge = |data| {
            Bytes::from_owner(Charged {
                data,
                charges: Arc::clone(&self.charges),
            })
        };
        polled.map_ok(|frame| frame.map_data(charge))
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.data.size_hint()
    }
}

impl AsRef<[u8]> for Charged<Bytes> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
