//! Limits of the Redis front end.

use std::time::Duration;

/// Largest command, and largest sum of the commands that `MULTI` queues, in bytes.
pub(super) const MAX_COMMAND_BYTES: usize = 8 << 20;
/// Largest command before authentication, in bytes.
pub(super) const MAX_UNAUTHENTICATED_BYTES: usize = 16 << 10;
/// Most input that is buffered while a client sends a pipeline without reading the replies, in bytes.
pub(super) const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// Size of a connection's read and write buffers, in bytes.
pub(super) const BUFFER_BYTES: usize = 8 << 10;
/// Pipelined commands that share one read or one batch.
pub(super) const MAX_RUN_COMMANDS: usize = 256;
/// Size of those commands, in bytes.
pub(super) const MAX_RUN_BYTES: usize = 1 << 20;
/// How long those commands retry conflicts together, before they run one by one.
pub(super) const RUN_CONFLICT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a new connection is spared when others wait to authenticate.
pub(super) const AUTHENTICATION_GRACE: Duration = Duration::from_secs(1);
/// Idle time after which TCP checks that a client still exists.
pub(super) const KEEPALIVE: Duration = Duration::from_secs(300);
/// Longest pattern, channel or client name, in bytes.
pub(super) const MAX_NAME_BYTES: usize = 1_100;
/// Most channels of one connection.
pub(super) const MAX_CHANNELS: usize = 1_024;
/// Most patterns of one connection. Each is matched against every change.
pub(super) const MAX_PATTERNS: usize = 32;
/// Fewest and most keys that one `SCAN` examines.
pub(super) const SCAN_KEYS: (usize, usize) = (256, 4_096);
/// `SCAN` cursors that a node remembers.
pub(super) const MAX_CURSORS: usize = 16_384;
/// Largest reply to `KEYS`, in bytes.
pub(super) const MAX_KEYS_BYTES: usize = 32 << 20;
