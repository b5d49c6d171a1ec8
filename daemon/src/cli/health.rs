//! The health section of `kvdb status`.

use std::collections::BTreeMap;
use std::time::Duration;

use kvdb_client::api::{Health, HealthCondition, PeerHealth};

use super::output::{note, or};
use super::table::age;

pub(super) const MAX_SHOWN_PER_REASON: usize = 3;

/// Writes conditions to standard error, and the lag of the peers that no other line covers.
pub(super) fn note_problems(health: &Health, is_covered: impl Fn(&str) -> bool) {
    conditions(health, usize::MAX).into_iter().for_each(note);
    let lagging = health
        .peers
        .iter()
        .filter(|peer| !peer.connected || peer.lag_seconds > 0.0)
        .filter(|peer| !is_covered(&peer.peer_id));
    lagging.map(lag_line).for_each(note);
}

/// A database's condition without its name.
fn problem(condition: &HealthCondition) -> Option<&str> {
    condition
        .message
        .strip_prefix("database ")?
        .strip_prefix(condition.database.as_deref()?)
}

/// With a limit, databases that have the same problem share a line.
pub(super) fn conditions(health: &Health, per_reason: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut shown = BTreeMap::new();
    let mut groups = Vec::<Vec<&HealthCondition>>::new();
    for one in &health.conditions {
        let is_same = |other: &&HealthCondition| {
            other.reason == one.reason && problem(other).is_some() && problem(other) == problem(one)
        };
        match groups
            .iter_mut()
            .find(|group| per_reason < usize::MAX && group.first().is_some_and(is_same))
        {
            Some(group) => group.push(one),
            None => groups.push(vec![one]),
        }
    }
    for (one, others) in groups.iter().filter_map(|it| it.split_first()) {
        let (printed, covered) = shown.entry(&one.reason).or_insert((0, 0));
        if *printed < per_reason {
            *printed += 1;
            *covered += 1 + others.len();
            let names: Vec<_> = others
                .iter()
                .filter_map(|it| it.database.as_deref())
                .collect();
            let others = (!names.is_empty()).then(|| format!(" (also {})", names.join(", ")));
            let severity = one.severity.to_uppercase();
            let time = age(one.seconds);
            // `isolated` ends with the whole message of its cause.
            let is_repeated = per_reason < usize::MAX
                && one.severity != "critical"
                && (health.conditions.iter()).any(|other| {
                    other.reason == "isolated" && other.message.ends_with(&one.message)
                });
            let message = if is_repeated {
                "see above"
            } else {
                &one.message
            };
            lines.push(format!(
                "{severity} {} for {time}: {message}{}",
                one.reason,
                or(others, "")
            ));
        }
    }
    for (reason, count) in &health.counts {
        if let more @ 1.. =
            count.saturating_sub(shown.get(reason).map_or(0, |(_, covered)| *covered))
        {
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
