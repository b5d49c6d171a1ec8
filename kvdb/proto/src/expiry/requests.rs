//! Decides which request records may be discarded.
//!
//! A record is *settled* once every peer has its block and this node has every peer's blocks. No second copy of the request can then
//! arrive. Only settled records are discarded by age. The limit on the number of records applies to all, but spares the first 65,536
//! unsettled ones: a peer can only have committed requests from around the time that it fell behind.
//!
//! The peers are those known to have the database, and all members of a fleet, because an absent member may have held it before this node
//! did. A peer that is connected for ten minutes without opening the database is not awaited. Age is measured by a clock that other nodes
//! have confirmed, and that this node has seen run without a jump for the whole retention period.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::mutation::Defect;
use crdt::{DatabaseId, Stamp, VersionVector, View, WallTime};

use super::{CleanupAction, Scan};
use crate::PeerId;
use crate::access::{Access, LocalRole};
use crate::limits::UPKEEP_REQUESTS;
use crate::replication::status::NetworkView;

/// A peer that stays connected this long without opening a database on which it lags has handed it off.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(600);

/// A clock reading that differs from the last by this much more than the interval counts as a clock jump.
const STEP: Duration = Duration::from_secs(60);

/// The period in which this node has seen the clock run without a jump. A record stamped before it may be no older than the period itself.
#[derive(Debug, Default)]
pub(super) struct SteadyTime {
    since: WallTime,
    last: Option<WallTime>,
}

impl SteadyTime {
    /// Assumes that the clock has never jumped before `now`.
    pub(super) fn until(now: WallTime) -> Self {
        Self {
            since: WallTime(0),
            last: Some(now),
        }
    }

    /// Records a reading that was due at most `interval` after the last.
    pub(super) fn observe(&mut self, now: WallTime, interval: Duration) {
        let gap = self
            .last
            .replace(now)
            .map(|WallTime(last)| Duration::from_millis(now.0.abs_diff(last)));
        if gap.is_none_or(|it| it > interval.saturating_add(STEP)) {
            self.since = now;
        }
    }

    pub(super) fn start(&self) -> Stamp {
        Stamp(self.since.0 << 16)
    }
}

/// The progress of the peers that may have a second copy of a request: those `known` to have the database, and every member of the
/// fleet, which may have held it before this node did.
pub fn awaited(
    database: &DatabaseId,
    mut known: BTreeMap<PeerId, VersionVector>,
    network: &impl NetworkView,
) -> Vec<VersionVector> {
    let access = network.access();
    known.retain(|peer, _| access.counts_as_copy(peer));
    for (peer, right) in &access.rules.peers {
        if *right == Access::Member && access.rules.role == LocalRole::Full {
            known.entry(*peer).or_default();
        }
    }
    for peer in network.peers() {
        let has_it = peer.databases.iter().any(|it| it.database == *database);
        if !has_it && peer.connected_for >= REOPEN_TIMEOUT {
            known.remove(&peer.peer);
        }
    }
    known.into_values().collect()
}

/// The next request records to discard. `requests` is the number of records that the database has.
pub(super) fn due<V: View>(
    scan: &Scan,
    view: &V,
    requests: u64,
    peers: &[VersionVector],
) -> Result<Option<CleanupAction>, V::Error> {
    let excess = requests.saturating_sub(scan.keep);
    let forget = |before, limit| {
        (limit > 0).then_some(CleanupAction::Forget {
            database: scan.database,
            before,
            keep: scan.keep,
            limit,
        })
    };
    let is_due = |stamp: Stamp, at: u64| stamp < scan.before || at < excess;
    let mut oldest = (view.oldest_requests().take(UPKEEP_REQUESTS).zip(0..))
        .take_while(|(request, at)| {
            request
                .as_ref()
                .map_or(true, |(stamp, _)| is_due(*stamp, *at))
        })
        .map(|(it, _)| it)
        .peekable();
    if oldest.peek().is_none() {
        return Ok(None);
    }
    let merged = view.state()?.merged();
    let mut settled = 0;
    let mut before = Stamp(0);
    for found in oldest {
        let (stamp, request) = found?;
        let dot = view.request(&request)?.map(|it| it.dot);
        let has_it = |peer: &VersionVector| dot.is_none_or(|it| peer.covers(&it));
        let is_settled = peers
            .iter()
            .all(|peer| has_it(peer) && merged.dominates(peer));
        if !is_settled && !Defect::RecordsUnheld.is_active() {
            break;
        }
        settled += 1;
        before = Stamp(stamp.0.saturating_add(1));
    }
    if settled > 0 {
        return Ok(forget(before, settled));
    }
    let excess = usize::try_from(excess).unwrap_or(usize::MAX);
    Ok(forget(Stamp(0), excess.min(UPKEEP_REQUESTS)))
}
