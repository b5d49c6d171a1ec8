//! Schedules the updates of the peer status, so that many events share one update.

use kvdb_proto::replication::Moment;

/// Interval between peer status updates. It grows with the number of databases, since thousands
/// take milliseconds to list, and is capped to keep readiness current.
const STATUS_PAUSE: Moment = Moment::from_millis(100);
const STATUS_PAUSE_PER_DATABASE: Moment = Moment::from_millis(1);
const MAX_STATUS_PAUSE: Moment = Moment::from_secs(2);
/// Pings and gossip never stop and change little, so their updates wait this many intervals.
const ROUTINE_STATUS_PAUSES: u32 = 10;

pub(super) struct StatusTimer {
    due: Option<Moment>,
    pause: Moment,
}

impl StatusTimer {
    pub(super) fn new() -> Self {
        Self {
            due: None,
            pause: STATUS_PAUSE,
        }
    }

    pub(super) fn wake(&self) -> Option<Moment> {
        self.due
    }

    /// Clears the timer if an update is due, and returns whether it was.
    pub(super) fn take_due(&mut self, now: Moment) -> bool {
        self.due.take_if(|at| *at <= now).is_some()
    }

    pub(super) fn schedule(&mut self, now: Moment) {
        self.schedule_by(now + self.pause);
    }

    /// Schedules the later update that suffices after a ping or a gossip message.
    pub(super) fn schedule_routine(&mut self, now: Moment) {
        let pause = if crate::idle::is_idle() {
            crate::idle::ROUND
        } else {
            self.pause * ROUTINE_STATUS_PAUSES
        };
        self.schedule_by(now + pause);
    }

    fn schedule_by(&mut self, at: Moment) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Adapts the interval to the number of databases that an update lists.
    pub(super) fn adapt_to(&mut self, databases: usize) {
        let longer = STATUS_PAUSE_PER_DATABASE * u32::try_from(databases).unwrap_or(u32::MAX);
        self.pause = (STATUS_PAUSE + longer).min(MAX_STATUS_PAUSE);
    }
}
