//! The health section of `kvdb status`.

use std::time::Duration;

use kvdb_client::api::{Health, PeerHealth};

use super::failure::Failure;
use super::output::{is_terminal, note, or, print, print_lines};
use super::table::{Count, Table, age};

/// Prints lag and conditions. When output is piped, its format is fixed, so any problems go to
/// standard error.
pub(super) fn show(health: &Health) -> Result<(), Failure> {
    if !is_terminal() {
        conditions(health).into_iter().for_each(note);
        let lagging = health
            .peers
            .iter()
            .filter(|peer| !peer.connected || peer.lag_seconds > 0.0);
        lagging.map(lag_line).for_each(note);
        return Ok(());
    }
    if !health.peers.is_empty() {
        print("")?;
        lag_table(&health.peers)?;
    }
    print("")?;
    print(format!("health {}", health.state))?;
    print_lines(conditions(health))
}

fn conditions(health: &Health) -> Vec<String> {
    let mut lines = Vec::new();
    for one in &health.conditions {
        let (severity, time) = (one.severity.to_uppercase(), age(one.seconds));
        lines.push(format!(
            "{severity} {} for {time}: {}",
            one.reason, one.message
        ));
    }
    for (reason, count) in &health.counts {
        let listed = health.conditions.iter().filter(|one| one.reason == *reason);
        if let more @ 1.. = count.saturating_sub(listed.count()) {
            lines.push(format!("and {more} more with reason {reason}"));
        }
    }
    lines
}

fn lag_table(peers: &[PeerHealth]) -> Result<(), Failure> {
    let mut table = Table::new([
        "PEER",
        "LINK",
        ">TO RECEIVE",
        ">TO SEND",
        ">LAG",
        "LAST SYNC",
    ]);
    for peer in peers {
        table.row([
            peer.name.as_ref().unwrap_or(&peer.peer_id),
            &if peer.connected { "up" } else { "DOWN" },
            &Count(peer.behind_blocks),
            &Count(peer.ahead_blocks),
            &elapsed(peer.lag_seconds),
            &last_sync(peer),
        ])?;
    }
    table.flush()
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

fn last_sync(peer: &PeerHealth) -> String {
    let time = peer
        .last_sync_seconds
        .map(|seconds| elapsed(seconds) + " ago");
    or(time, "not since startup")
}

fn elapsed(seconds: f64) -> String {
    age(Duration::try_from_secs_f64(seconds)
        .unwrap_or_default()
        .as_secs())
}
