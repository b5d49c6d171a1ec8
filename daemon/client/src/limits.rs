//! Client size limits and timeouts.

use std::time::Duration;

pub use crdt::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

#[doc(hidden)]
pub use crate::compat::{ANSWER_SILENCE, ANSWER_TIMEOUT, WATCH_SILENCE};

/// Longest query string that a node takes, in bytes: two keys and a few regular expressions, percent-encoded, and the rest.
pub const MAX_QUERY_BYTES: usize = 8 << 10;
/// Maximum bytes in a response line, an import line or a buffered response. Fits ten siblings of the maximum size, in base64 or
/// JSON-escaped (six bytes for one), plus field names.
pub const MAX_LINE_BYTES: usize = 10 * (6 * (MAX_VALUE_BYTES + MAX_KEY_BYTES) + 4_096);
/// Maximum keys or writes in a `get-many` or `write-many` request.
pub const MAX_MANY_ITEMS: usize = 256;
/// Maximum concurrent requests for similar calls of an async client, excluding open listings and watches. Further calls wait.
pub const MAX_ASYNC_REQUESTS: usize = 256;
/// Has no effect; [`MAX_ASYNC_REQUESTS`] limits an async client's calls.
pub const MAX_QUEUED_BYTES: usize = 16 << 20;
/// Timeout for establishing a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the start of a response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(75);
/// Idle timeout within a response. Long, because a filtered listing can scan many keys without a match.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Idle timeout of a watch, on which the server sends regular keep-alives.
pub const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(50);
/// Delay before a watch reconnects.
pub const WATCH_PAUSE: Duration = Duration::from_secs(1);
/// How long a connection may make no progress before the client probes the server's health.
pub const PROBE_AFTER: Duration = Duration::from_millis(600);
/// Longest pause between health probes while the connection stays silent.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a health probe when the client has another server to fail over to.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a health probe of the only server. Longer, because a false alarm fails the call.
pub const SOLE_SERVER_PROBE_TIMEOUT: Duration = Duration::from_secs(6);
