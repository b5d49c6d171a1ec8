//! Decides which node deletes expired values, and when. Time is an argument.
//!
//! Each reader hides expired values by its own clock. Replicated state must not depend on clocks, so a value remains stored
//! until one node writes an ordinary tombstone. Tombstones name the values they delete and are idempotent, so concurrent
//! deletion by two nodes is harmless.
//!
//! The connected node with the smallest `sha256("kvdb/expiry/1" ‖ database id ‖ peer id)` writes the tombstone after 60 s. The
//! others wait 600 s. Other nodes may have slower clocks, or touches that this one lacks. A member therefore deletes only by the
//! fleet's time, after a quorum check, and a standalone peer by the earliest of its peers' clocks.

mod absent;
mod advice;
mod gaps;
mod replicas;
mod requests;
mod schedule;
mod visits;

use std::collections::BTreeSet;
use std::time::Duration;

use crdt::limits::MAX_OP_SUPERSEDED;
use crdt::mutation::{Mutation, active};
use crdt::{Change, DatabaseId, Dot, Expiry, Key, LocalOp, Sibling, Stamp, Terms, View, WallTime};
use libp2p_identity::PeerId;
use sha2::{Digest as _, Sha256};

use crate::limits::{EXPIRY_PATIENCE, UPKEEP_DOTS, UPKEEP_KEYS};

pub use schedule::{CleanupAction, CleanupMachine, CleanupOptions, Scan, Scanned};

/// Internals that kvdb's other crates use. They are not part of the public API, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use super::absent::{
        Hop, MAX_REQUEST_BYTES, MAX_SURVEY_BYTES, NextPeer, PROTOCOL, Request, Survey, Waves,
    };
    pub use super::gaps::{Gaps, IndexBound};
    pub use super::replicas::ConsultedReplica;
    pub use super::requests::awaited;
}

/// Whether this node is responsible for deleting a database's expired values. One of the connected nodes that have it open
/// is chosen per database, which spreads the work. Nodes with different peer sets may both be chosen.
#[must_use]
pub fn is_mine(
    database: &DatabaseId,
    me: &PeerId,
    others: impl IntoIterator<Item = PeerId>,
) -> bool {
    let rank = |peer: &PeerId| -> [u8; 32] {
        Sha256::new()
            .chain_update(b"kvdb/expiry/1")
            .chain_update(database.0)
            .chain_update(peer.to_bytes())
            .finalize()
            .into()
    };
    let mine = rank(me);
    others.into_iter().all(|other| rank(&other) >= mine)
}

/// The latest expiry that this node may delete now. Nodes that are not responsible wait longer and act as a fallback.
#[must_use]
pub fn cutoff(now: WallTime, grace: Duration, mine: bool) -> WallTime {
    let wait = if mine {
        grace
    } else {
        grace.saturating_mul(EXPIRY_PATIENCE)
    };
    WallTime(
        now.0
            .saturating_sub(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)),
    )
}

/// A period in which a database needs no cleanup unless it is written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rest {
    /// The database's revision when the period was computed.
    revision: u64,
    until: WallTime,
}

impl Rest {
    /// Computes the idle period at a revision from the earliest expiry and the oldest retained request outcome.
    #[must_use]
    pub fn new(
        revision: u64,
        (expiry, grace): (Option<Expiry>, Duration),
        (request, retention): (Option<Stamp>, Duration),
    ) -> Self {
        let after = |ms: u64, wait: Duration| {
            ms.saturating_add(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX))
        };
        let expires = expiry.map_or(u64::MAX, |expiry| after(expiry.unix_ms(), grace));
        let ages = request.map_or(u64::MAX, |stamp| after(stamp.unix_ms(), retention));
        Self {
            revision,
            until: WallTime(expires.min(ages)),
        }
    }

    /// Whether there is still nothing to do.
    #[must_use]
    pub fn goes_on(&self, revision: u64, now: WallTime) -> bool {
        self.revision == revision && now < self.until
    }
}

/// A batch of deletes for expired values.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// The deletes. Each names its siblings, so concurrent puts survive.
    pub ops: Vec<LocalOp>,
    /// Whether more expired values remain than fit in one write.
    pub more: bool,
}

/// Finds values that expired by `until`, earliest first. The view must be a snapshot.
///
/// # Errors
/// The view cannot be read.
pub fn due<V: View>(view: &V, until: WallTime) -> Result<Due, V::Error> {
    let mut due = Due::default();
    let mut done: BTreeSet<Key> = BTreeSet::new();
    let mut dots = 0;
    for entry in view.expired(until) {
        let (_, key) = entry?;

        if done.contains(&key) {
            continue;
        }
        if done.len() >= UPKEEP_KEYS || dots >= UPKEEP_DOTS {
            due.more = true;
            break;
        }
        let row = view.row(&key)?;
        let expired = row.siblings().iter();
        let expired =
            expired.filter(|sibling| sibling.is_expired(until) || active(Mutation::UpkeepTakesAll));
        let seen: Vec<Dot> = expired
            .map(|sibling: &Sibling| sibling.dot)
            .take(MAX_OP_SUPERSEDED)
            .collect();
        if seen.is_empty() {
            continue;
        }
        dots += seen.len();
        due.more |= seen.len() == MAX_OP_SUPERSEDED;
        let terms = Terms {
            condition: None,
            seen: Some(seen),
        };
        due.ops.push(LocalOp {
            terms: Some(Box::new(terms)),
            ..LocalOp::new(key.clone(), Change::Tombstone)
        });
        done.insert(key);
    }
    Ok(due)
}

#[cfg(test)]
mod tests;
