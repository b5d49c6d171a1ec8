//! The counter of a lock's fencing numbers, without I/O.
//!
//! An owner increments the counter, and uses the result only if a fenced batch then shows that it still has the lock. Its
//! increment thus precedes the next owner's, whatever the clocks say. The two keys never share a batch, so they can be in
//! different partitions.

use crdt::Key;

use crate::ClientError;

/// Keeps every number within a signed 64-bit integer.
const LIMIT: u64 = 10_u64.pow(18);

pub(crate) struct Counter {
    pub(crate) key: Key,
}

impl Counter {
    pub(crate) fn of(lock: &Key, chosen: Option<&Key>) -> Result<Self, ClientError> {
        if chosen == Some(lock) {
            return Err(ClientError::bad_input(format!(
                "the fencing number needs another key than its lock {lock}"
            )));
        }
        if let Some(key) = chosen.cloned() {
            return Ok(Self { key });
        }
        let key = Key::parse(&format!("{lock}/fencing-number")).map_err(|error| {
            ClientError::bad_input(format!("cannot append /fencing-number to {lock}: {error}"))
        })?;
        Ok(Self { key })
    }

    /// The value that follows `old`, or `None` if that is invalid.
    pub(crate) fn increment(old: Option<&[u8]>) -> Option<String> {
        let old = old.map_or(Some(0), parse).filter(|old| *old < LIMIT)?;
        Some((old + 1).to_string())
    }

    /// The number in the result of an update with [`Self::increment`].
    pub(crate) fn number(&self, updated: Option<&[u8]>) -> Result<u64, ClientError> {
        updated.and_then(parse).ok_or_else(|| {
            ClientError::bad_input(format!(
                "{} must hold a number of up to 18 digits; put the highest fencing number in use there",
                self.key
            ))
        })
    }
}

fn parse(value: &[u8]) -> Option<u64> {
    str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}
