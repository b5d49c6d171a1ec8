//! This node's health conditions and replication lag.

use std::pin::pin;

use kvdb::health::{Condition, PeerHealth, Reason, Severity};
use kvdb_client::api;

use super::auth::Caller;
use super::backend::Service;
use crate::config::Scope;
use crate::limits::MONITOR_INTERVAL;
use crate::problem::{Code, Problem};

pub(crate) fn report(caller: &Caller) -> Result<api::Health, Problem> {
    let health = caller.authorize(Scope::Read)?.node.health();
    let counts = health.counts.iter();
    Ok(api::Health {
        state: health.severity().map_or("ok", Severity::as_str).to_owned(),
        counts: counts
            .map(|(reason, count)| (reason.as_str().to_owned(), *count))
            .collect(),
        conditions: health.conditions.into_iter().map(condition).collect(),
        peers: health.peers.into_iter().map(peer).collect(),
    })
}

/// Collects a report about this node, unless that waits while a disk is stalled. The error then names the stall.
pub(super) async fn unless_stalled<T>(
    service: &Service,
    report: impl Future<Output = T>,
) -> Result<T, Problem> {
    let mut report = pin!(report);
    loop {
        if let Ok(report) = tokio::time::timeout(MONITOR_INTERVAL, &mut report).await {
            return Ok(report);
        }
        let mut conditions = service.node.health().conditions.into_iter();
        if let Some(stall) = conditions.find(|it| it.reason == Reason::DiskStalled) {
            return Err(Problem::new(Code::NotReady, stall.message));
        }
    }
}

fn condition(condition: Condition) -> api::HealthCondition {
    api::HealthCondition {
        reason: condition.reason.as_str().to_owned(),
        severity: condition.reason.severity().as_str().to_owned(),
        message: condition.message,
        peer_id: condition.subject.peer.map(|peer| peer.to_string()),
        database: condition.subject.database,
        seconds: condition.duration.as_secs(),
    }
}

fn peer(peer: PeerHealth) -> api::PeerHealth {
    api::PeerHealth {
        peer_id: peer.peer.to_string(),
        name: peer.name,
        connected: peer.connected,
        databases: peer.databases,
        behind_blocks: peer.behind_blocks,
        ahead_blocks: peer.ahead_blocks,
        lag_seconds: peer.lag.as_secs_f64(),
        last_sync_seconds: peer.last_sync.map(|age| age.as_secs_f64()),
    }
}
