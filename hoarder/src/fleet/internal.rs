//! What the daemon needs to evaluate transactions.

use std::time::Duration;

use crdt::{DatabaseName, WallTime};
use kvdb::PeerId;

use super::calls::Call;
use super::{Fleet, WriteOptions};

/// The time from which a write with the database's durability counts a time to live; `None` if it stays unknown.
pub async fn write_time(
    fleet: &Fleet,
    database: &DatabaseName,
    timeout: Duration,
) -> Option<WallTime> {
    let call = Call::new(fleet, database, timeout).ok()?;
    fleet.await_time(&WriteOptions::default(), &call).await.ok()
}

/// Probes a member, and returns whether it has responded to earlier probes in time.
pub async fn responds(fleet: &Fleet, peer: PeerId) -> bool {
    let responds = fleet.run(move |fleet, now| fleet.any_responds(&[peer], now));
    responds.await == Ok(true)
}
