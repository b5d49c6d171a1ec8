//! Sends a new read-only subscriber the history instead of rows, because it can forward only blocks.
//!
//! **The rule.** A writer offers a new reader no rows if another subscriber lacks blocks, and the writer's history is complete and no
//! larger than the current keys and values plus 1 MiB.

use crdt::internal::Flaw;
use crdt::{KeyRange, Order, Projection, View};

use super::{Action, SessionId, SyncMachine};

/// How much larger than the current keys and values a history may be.
const SLACK_BYTES: u64 = 1 << 20;

/// The progress of measuring the history for a session's new reader.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Measurement {
    #[default]
    Unasked,
    Running,
    Done,
}

/// Executes an [`Action::Measure`]: whether the history is small enough for a new reader.
///
/// # Errors
/// The store cannot be read.
pub fn is_history_small<V: View>(view: &V) -> Result<bool, V::Error> {
    let history = view.state()?.meta.history_bytes;
    let mut allowed = SLACK_BYTES;
    let mut rows = view.scan(KeyRange::stored(), Order::Ascending, Projection::Keys);
    while allowed < history {
        let Some((key, row)) = rows.next().transpose()? else {
            return Ok(false);
        };
        for sibling in row.siblings() {
            allowed += key.as_bytes().len() as u64 + u64::from(sibling.len);
        }
    }
    Ok(true)
}

impl SyncMachine {
    /// Whether an offer of rows waits for a measurement, which this starts if the module's rule may apply.
    pub(super) fn awaits_measurement(&mut self, id: SessionId) -> bool {
        let may_apply = self.sessions.get(&id).is_some_and(|session| {
            let database = &session.database;
            let local = self.locals.get(database);
            session.measurement == Measurement::Unasked
                && local.is_some_and(|local| local.floors().is_empty())
                && !self.access.rules.groups.read_only.contains_key(database)
                && self.is_relaying_reader(session)
        });
        let Some(session) = self.sessions.get_mut(&id) else {
            return false;
        };
        if may_apply {
            session.measurement = Measurement::Running;
            (self.catch_up.actions).push(Action::Measure(session.database, id));
        } else if session.measurement == Measurement::Unasked {
            session.measurement = Measurement::Done;
        }
        session.measurement == Measurement::Running
    }

    pub(super) fn measured(&mut self, id: SessionId, is_small: bool) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.measurement = Measurement::Done;
        }
        if (is_small && !Flaw::HubGetsRows.is_active()) || Flaw::HubGetsLongHistory.is_active() {
            self.rows_declined(id);
        } else {
            self.offer_rows(id);
        }
    }
}
