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
/// How long a new connection is spared when others wait to authenticate.
pub(super) const AUTHENTICATION_GRACE: Duration = Duration::from_secs(1);
/// How long a refused subscriber keeps its connection, so that it can read the error.
pub(super) const REFUSAL_GRACE: Duration = Duration::from_millis(100);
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
/// A command's memory in multiples of its size: the request, its batch and the batch's encoding.
pub(super) const COMMAND_COPIES: usize = 3;
/// Most memory for the replies of one job, in bytes: 32 MiB of values, and the items of the largest command.
pub(super) const MAX_REPLY_BYTES: usize = (32 << 20) + MAX_COMMAND_BYTES;
/// Keys in each part of a `DEL` that exceeds one batch. They fit whatever their length.
pub(super) const DELETE_PART_KEYS: usize = 2_048;
/// Stored size of the hashes that a job keeps decoded, which can take 20 times as much memory.
pub(super) const MAX_CACHED_HASH_BYTES: usize = 2 << 20;
/// Longest script, in bytes. Compiling cannot be interrupted, and can take quadratic time.
pub(super) const MAX_SCRIPT_BYTES: usize = 32 << 10;
/// Scripts that a node remembers.
pub(super) const MAX_SCRIPTS: usize = 512;
/// Memory of a script, in bytes.
#[cfg(feature = "lua")]
pub(super) const MAX_SCRIPT_MEMORY: usize = 16 << 20;
/// Lua instructions of one job, and equivalent work in library functions.
pub(super) const MAX_JOB_STEPS: usize = 5_000_000;
/// CPU time of one job's scripts and hash commands.
pub(super) const MAX_JOB_CPU: Duration = Duration::from_millis(250);
/// A job that needs more than this fraction of those two limits starts again in the slow lane.
pub(super) const SHARED_ROUND_DIVISOR: u32 = 50;
/// How long a slow job waits behind calls of the same script that are aborted.
pub(super) const MAX_WAIT_BEHIND_STOPPED: Duration = Duration::from_millis(1_500);
