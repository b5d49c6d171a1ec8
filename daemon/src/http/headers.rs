//! Response headers that are cheap to build.

use std::cell::RefCell;
use std::fmt::{Arguments, Write as _};

use axum::http::HeaderValue;
use bytes::BytesMut;
use kvdb::PeerId;

/// Values are cut from buffers of this size, which they keep alive until their responses are sent.
const BUFFER_BYTES: usize = 1 << 10;
/// Enough for a dot or a peer id.
const VALUE_BYTES: usize = 64;

thread_local! {
    static BUFFER: RefCell<BytesMut> = RefCell::default();
}

/// A header value from ids and numbers, which are always ASCII.
pub(super) fn formatted(text: Arguments<'_>) -> HeaderValue {
    let bytes = BUFFER.with_borrow_mut(|buffer| {
        if buffer.capacity() < VALUE_BYTES {
            buffer.reserve(BUFFER_BYTES);
        }
        // The buffer grows as needed.
        let _ = buffer.write_fmt(text);
        buffer.split().freeze()
    });
    HeaderValue::from_maybe_shared(bytes).unwrap_or(HeaderValue::from_static("?"))
}

pub(super) fn peer(peer: PeerId) -> HeaderValue {
    crate::service::with_peer_text(peer, |text| formatted(format_args!("{text}")))
}
