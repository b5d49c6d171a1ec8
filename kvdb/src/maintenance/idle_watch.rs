//! Polls for the changes that reach an idle node without an event: a disk that fills or fails, a clock step, the end of a suspend.
//!
//! It has its own thread, which wakes once for each poll. A tokio timer with a blocking task takes four wake-ups or more.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::{self, Clock};
use crate::idle;
use crate::shards::Shards;

const INTERVAL: Duration = Duration::from_secs(2);
/// A difference between the system clock and the monotonic clock above this threshold counts as a clock step.
const STEP_MS: u128 = 1_000;

/// Starts the polling thread. It ends when the node is dropped or joins a fleet, since a node in a fleet is never idle.
pub(crate) fn start(shards: &Arc<Shards>, clock: Clock) -> std::io::Result<()> {
    let shards = Arc::downgrade(shards);
    let thread = std::thread::Builder::new().name("kvdb-idle".into());
    thread.spawn(move || run(&shards, &clock)).map(drop)
}

fn run(shards: &Weak<Shards>, own: &Clock) {
    while shards.strong_count() > 0 && !own.has_fleet() {
        let began = clock::now();
        let time = clock::system_time();
        if idle::is_idle() && shards.upgrade().is_some_and(|it| it.has_disk_problem()) {
            idle::note_activity();
        }
        std::thread::sleep(INTERVAL);
        let expected = u128::from(time.0) + began.elapsed().as_millis();
        if expected.abs_diff(clock::system_time().0.into()) > STEP_MS {
            idle::note_activity();
        }
    }
}
