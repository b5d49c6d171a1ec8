//! A node's time, and reads as of a given time.

use crdt::{Key, View as _, WallTime};
use kvdb_proto::error::{ReadError, read_error};

use super::database::Database;
use super::node::Node;
use crate::clock::Clock;

impl Node {
    /// The time by which this node's values expire: the fleet's time or, on a standalone node, the system clock. The fleet's time does not
    /// follow corrections of the system clocks, so compute an absolute [`Expiry`](crate::Expiry) from this time.
    pub fn time(&self) -> WallTime {
        self.clock().for_reads()
    }

    /// A node's clock.
    #[doc(hidden, alias = "internal")]
    pub fn clock(&self) -> &Clock {
        &self.inner().clocks.own
    }

    /// Whether the node's time has moved back to before an expiry that one of its watches has already treated as passed.
    #[doc(hidden, alias = "internal")]
    pub fn is_clock_set_back(&self) -> bool {
        let latest = self.inner().clocks.setbacks.state.lock().latest();
        self.time() < latest
    }
}

impl Database {
    /// Returns a handle whose reads check expiry against `time` instead of the current time.
    #[doc(hidden, alias = "internal")]
    pub fn as_of(mut self, time: WallTime) -> Database {
        self.1 = Some(time);
        self
    }

    /// Whether an expired value is stored at one of the keys, or with `None` at any key. May block on disk I/O.
    ///
    /// # Errors
    /// As [`Self::get`].
    #[doc(hidden, alias = "internal")]
    pub fn hides_expired(&self, keys: Option<&[Key]>) -> Result<bool, ReadError> {
        let now = self.now();
        self.with_view(|view| {
            let Some(keys) = keys else {
                let first = view.expired(now).next().transpose();
                return Ok(first.map_err(|error| read_error(&error))?.is_some());
            };
            for key in keys {
                let row = view.row(key).map_err(|error| read_error(&error))?;
                if row.siblings().iter().any(|it| it.is_expired(now)) {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }
}
