//! Limits of the client: what it reads, and how long it waits for nodes.

use std::time::Duration;

pub use crdt::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// Longest query string that a node takes, in bytes: two keys and a few regular expressions, percent-encoded, and the rest.
pub const MAX_QUERY_BYTES: usize = 8 << 10;
/// Longest line of an answer or an import, and longest answer that is read as a whole, in bytes: ten of the longest values side by
/// side at one key, each in base64 or escaped (six bytes for one), and field names.
pub const MAX_LINE_BYTES: usize = 10 * (6 * (MAX_VALUE_BYTES + MAX_KEY_BYTES) + 4_096);
/// How long connecting may take.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an answer may take to begin.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(75);
/// How long an answer that has begun may be silent before it is taken for broken off. A search may find nothing for long.
pub const ANSWER_SILENCE: Duration = Duration::from_secs(3_600);
/// The same of a watch, which shows all the time that it lives.
pub const WATCH_SILENCE: Duration = Duration::from_secs(50);
/// The pause before a watch is begun again.
pub const WATCH_PAUSE: Duration = Duration::from_secs(1);
/// How long a connection may make no progress before the client probes the server's health.
pub const PROBE_AFTER: Duration = Duration::from_secs(1);
/// Pause between health probes while the connection stays silent.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a health probe when the client has another server to fail over to.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a health probe of the only server. Longer, because a false alarm fails the call.
pub const SOLE_SERVER_PROBE_TIMEOUT: Duration = Duration::from_secs(6);
