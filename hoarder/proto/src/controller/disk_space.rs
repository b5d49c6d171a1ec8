//! Declining databases that do not fit on disk. The node records this in the registry while it still can, other members take the
//! database, and the partial copy is deleted.
//!
//! A node declines only databases that it has never held, so no quorum depends on the copy. Sizes are unknown in advance: while
//! free space is below the reserve, all joins pause and one database is declined. It is joined again if space becomes available.

use crdt::DatabaseId;

use super::Controller;
use super::database::Merging;
use crate::Moment;
use crate::claims::{Holding, Readiness, Want};
use crate::limits::DECLINE_TIME;
use crate::registry::{declined_key, encode_number};

/// A database that this node has no room for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Declined {
    /// When the registry was last asked to change its record.
    written: Option<Moment>,
    /// The free bytes after the copy was deleted, and when they were measured.
    left: Option<(u64, Moment)>,
}

impl Controller {
    /// The databases that need periodic [`super::Input::Room`] reports.
    #[must_use]
    pub fn cramped(&self) -> Vec<DatabaseId> {
        let newcomers = self
            .databases
            .joining
            .iter()
            .copied()
            .filter(|database| self.is_first_join(database) || self.is_paused(database));
        newcomers
            .chain(self.registry.declined_by(&self.me))
            .collect()
    }

    /// Whether merging into the database is paused.
    #[must_use]
    pub fn stands_still(&self, database: &DatabaseId) -> bool {
        self.databases
            .is(database, |state| state.merging != Merging::Running)
    }

    /// Whether this node has declined the database for lack of space.
    pub(super) fn declines(&self, database: &DatabaseId) -> bool {
        self.registry.declined(database).contains(&self.me)
    }

    /// Whether this node is joining a database that it never held and another member serves.
    fn is_first_join(&self, database: &DatabaseId) -> bool {
        let claim = self.registry.claims(database).get(&self.me);
        let joins = self.databases.holding_is(database, Holding::is_joining);
        joins
            && claim.is_some_and(|claim| !claim.ever_ready)
            && self.serving(database).iter().any(|peer| *peer != self.me)
    }

    /// Whether the join is paused until space is free.
    pub(super) fn is_paused(&self, database: &DatabaseId) -> bool {
        self.stands_still(database) && self.databases.holding_is(database, Holding::is_joining)
    }

    /// Handles a free-space measurement of the database's disk.
    pub(super) fn free_space_measured(&mut self, database: DatabaseId, free: u64, now: Moment) {
        let short = free < self.options.reserve;
        let declines = self.declines(&database);
        let joins = self.is_first_join(&database);
        if short && (joins || declines) && self.has_data(&database) && !self.stands_still(&database)
        {
            self.perform(database, Want::Freeze, now);
        } else if !short && self.is_paused(&database) {
            self.perform(database, Want::Thaw, now);
        }
        if declines {
            return self.reconsider(database, free, now);
        }
        // Decline one database at a time, since deleting it may free enough for the rest.
        let going = self
            .registry
            .declined_by(&self.me)
            .any(|other| self.has_data(&other));
        if joins && short && !going {
            self.decline(database, true, now);
        }
    }

    /// Retries a declined database when there is clearly more space, after a long time (it may have
    /// shrunk), and after each start (the disk may be new).
    fn reconsider(&mut self, database: DatabaseId, free: u64, now: Moment) {
        let dropped = self.registry.live(&database).is_none();
        if self.has_data(&database) && !dropped {
            // This node declined just before becoming ready and no member took over; the database
            // now fits.
            if free >= self.options.reserve && self.readiness(&database) == Readiness::Ready {
                self.decline(database, false, now);
            }
            return;
        }
        let (wanted, until) = self.databases.entry(database).declined.as_mut().map_or(
            (self.options.reserve, Moment::MAX),
            |declined| {
                let (left, since) = *declined.left.get_or_insert((free, now));
                (
                    left.saturating_add((left / 4).max(self.options.reserve)),
                    since + DECLINE_TIME,
                )
            },
        );
        if dropped || free >= wanted || now >= until {
            self.decline(database, false, now);
        }
    }

    fn decline(&mut self, database: DatabaseId, declined: bool, now: Moment) {
        let again = self.options.claims.ask_again;
        let entry = self
            .databases
            .entry(database)
            .declined
            .get_or_insert_default();
        if entry.written.is_some_and(|at| now < at + again) {
            return;
        }
        entry.written = Some(now);
        if declined {
            entry.left = None;
        }
        let Some(key) = declined_key(&database, &self.me) else {
            return;
        };
        self.write_registry(vec![(key, declined.then(|| encode_number(0)))]);
    }
}
