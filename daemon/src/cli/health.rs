//! The health section of `kvdb status`.

use std::collections::BTreeMap;
use std::time::Duration;

use kvdb_client::api::{Health, PeerHealth};

use super::output::{note, or};
use super::table::age;

/// One dead member causes a condition for each of its databases.
pub(super) const MAX_SHOWN_PER_REASON: usize = 3;

/// Writes conditions and lag to standard error.
pub(super) fn note_problems(health: &Health) {
    conditions(health, usize::MAX).into_iter().for_each(note);
    let lagging = health
        .peers
        .iter()
        .filter(|peer| !peer.connected || peer.lag_seconds > 0.0);
    lagging.map(lag_line).for_each(note);
}

pub(super) fn conditions(health: &Health, per_reason: usize) -> Vec<String> {
    let (mut lines, mut shown) = (Vec::new(), BTreeMap::new());
    for one in &health.conditions {
        let count = shown.entry(&one.reason).or_insert(0);
        if *count < per_reason {
            *count += 1;
            let (severity, time) = (one.severity.to_uppercase(), age(one.seconds));
            lines.push(format!(
                "{severity} {} for {time}: {}",
                one.reason, one.message
            ));
        }
    }
    for (reason, count) in &health.counts {
        if let more @ 1.. = count.saturating_sub(*shown.get(reason).unwrap_or(&0)) {
            lines.push(format!("and {more} more with reason {reason}"));
        }
    }
    lines
}

fn lag_line(peer: &PeerHealth) -> String {
    format!(
        "peer {}: {} blocks to receive, {} to send, lag {}, last sync {}",
        peer.name.as_ref().unwrap_or(&peer.peer_id),
        peer.behind_blocks,
        peer.ahead_blocks,
        elapsed(peer.lag_seconds),
        last_sync(peer)
    )
}

pub(super) fn last_sync(peer: &PeerHealth) -> String {
    let time = peer
        .last_sync_seconds
        .map(|seconds| elapsed(seconds) + " ago");
    or(time, "not since startup")
}

pub(super) fn elapsed(seconds: f64) -> String {
    age(Duration::try_from_secs_f64(seconds)
        .unwrap_or_default()
        .as_secs())
}
