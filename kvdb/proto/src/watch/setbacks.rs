//! Decides which resumed watches must report the values that a corrected clock shows again.
//!
//! A cursor contains no time, so the node records the latest expiry that its watches have acted on. If the clock is earlier than that
//! expiry, it was set back. A resumed watch must then report the values that are visible again, unless its cursor lies after a write that
//! followed the correction: a watcher's token does not advance until it has reported them.

use std::collections::BTreeMap;

use crdt::{DatabaseId, View, WallTime};

use crate::limits::MAX_WATCH_KEYS;

/// The number of databases whose revision is recorded. In any further database, every resumed watch reports the values.
const MAX_DATABASES: usize = 1 << 16;

/// One node's record of the expiries that may have been reported too early.
#[derive(Debug, Default)]
pub struct Setbacks {
    /// The latest expiry that a watch has acted on since the last correction.
    hidden: WallTime,
    /// The value of `hidden` before that correction: values expiring up to this time may be visible again.
    revived: WallTime,
    /// Each database's revision when it was first watched after that correction.
    revisions: BTreeMap<DatabaseId, u64>,
}

impl Setbacks {
    /// Records that a watch has treated values as expired up to this time.
    pub fn hide_until(&mut self, expiry: WallTime) {
        self.hidden = self.hidden.max(expiry);
    }

    /// Expiries up to this time need not be recorded.
    pub fn hidden(&self) -> WallTime {
        self.hidden
    }

    /// The latest expiry that any watch has acted on, which a restarted node passes to [`Self::hide_until`].
    pub fn latest(&self) -> WallTime {
        self.hidden.max(self.revived)
    }

    /// The time up to which a watch from revision `from` must report unexpired values. `latest` is the database's current revision.
    pub fn revived(
        &mut self,
        database: DatabaseId,
        from: u64,
        latest: u64,
        now: WallTime,
    ) -> Option<WallTime> {
        if now < self.hidden {
            *self = Self {
                revived: self.latest(),
                ..Self::default()
            };
        }
        if self.revived <= now {
            self.revisions.clear();
            return None;
        }
        if self.revisions.len() < MAX_DATABASES {
            self.revisions.entry(database).or_insert(latest);
        }
        let is_earlier = self.revisions.get(&database).is_none_or(|it| from <= *it);
        is_earlier.then_some(self.revived)
    }
}

/// The latest expiry of a stored value in `(after, now]`, or `now` if there are too many to scan.
///
/// # Errors
/// The store cannot be read.
pub fn latest_expired<V: View>(
    view: &V,
    after: WallTime,
    now: WallTime,
) -> Result<Option<WallTime>, V::Error> {
    let mut latest = None;
    for (scanned, entry) in view
        .expiring_from(WallTime(after.0.saturating_add(1)), None)
        .enumerate()
    {
        let expiry = WallTime(entry?.0.unix_ms());
        if expiry > now {
            break;
        }
        if scanned == MAX_WATCH_KEYS {
            return Ok(Some(now));
        }
        latest = Some(expiry);
    }
    Ok(latest)
}
