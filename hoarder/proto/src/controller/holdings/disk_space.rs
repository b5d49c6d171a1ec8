//! Declining databases that do not fit on disk. The node records this in the registry while it still can, other members take the
//! database, and the partial copy is deleted.
//!
//! A node declines only databases that it has never held, so no quorum depends on the copy. Sizes are unknown in advance: while
//! free space is below the reserve, all joins pause and one database is declined. It is joined again if space becomes available.

use crdt::DatabaseId;

use super::database::{Databases, MeasuredSpace};
use super::view::View;
use crate::Moment;
use crate::claims::{Holding, Readiness};
use crate::controller::context::Context;
use crate::limits::DECLINE_TIME;
use crate::registry::{declined_key, encode_number};

/// The databases that need periodic reports of free space.
pub(crate) fn monitored(cx: &Context, databases: &Databases) -> Vec<DatabaseId> {
    let newcomers =
        databases.joining.iter().copied().filter(|database| {
            is_first_join(cx, databases, database) || databases.is_paused(database)
        });
    newcomers.chain(cx.registry.declined_by(&cx.me)).collect()
}

/// Whether this node is joining a database that it never held and another member serves.
fn is_first_join(cx: &Context, databases: &Databases, database: &DatabaseId) -> bool {
    let claim = cx.registry.claims(database).get(&cx.me);
    let joins = databases.holding_is(database, Holding::is_joining);
    joins
        && claim.is_some_and(|claim| !claim.ever_ready)
        && (View { cx, databases })
            .serving(database)
            .iter()
            .any(|peer| *peer != cx.me)
}

/// Handles a free-space measurement of the database's disk.
pub(crate) fn measured(
    cx: &mut Context,
    databases: &mut Databases,
    database: DatabaseId,
    free: u64,
    now: Moment,
) {
    let short = free < cx.options.reserve;
    let declines = cx.declines(&database);
    let joins = is_first_join(cx, databases, &database);
    if short
        && (joins || declines)
        && databases.has_data(&database)
        && !databases.stands_still(&database)
    {
        databases.freeze(cx, database);
    } else if !short && databases.is_paused(&database) {
        databases.thaw(cx, database);
    }
    if declines {
        return reconsider(cx, databases, database, free, now);
    }
    // Decline one database at a time, since deleting it may free enough for the rest.
    let going = cx
        .registry
        .declined_by(&cx.me)
        .any(|other| databases.has_data(&other));
    if joins && short && !going {
        decline(cx, databases, database, true, now);
    }
}

/// Retries a declined database when there is clearly more space, after a long time (it may have
/// shrunk), and after each start (the disk may be new).
fn reconsider(
    cx: &mut Context,
    databases: &mut Databases,
    database: DatabaseId,
    free: u64,
    now: Moment,
) {
    let dropped = cx.registry.live(&database).is_none();
    if databases.has_data(&database) && !dropped {
        // This node declined just before becoming ready and no member took over; the database
        // now fits.
        if free >= cx.options.reserve && databases.readiness(&database) == Readiness::Ready {
            decline(cx, databases, database, false, now);
        }
        return;
    }
    let (wanted, until) = databases.entry(database).declined.as_mut().map_or(
        (cx.options.reserve, Moment::MAX),
        |declined| {
            let left = *declined.left.get_or_insert(MeasuredSpace {
                bytes: free,
                at: now,
            });
            (
                left.bytes
                    .saturating_add((left.bytes / 4).max(cx.options.reserve)),
                left.at + DECLINE_TIME,
            )
        },
    );
    if dropped || free >= wanted || now >= until {
        decline(cx, databases, database, false, now);
    }
}

fn decline(
    cx: &mut Context,
    databases: &mut Databases,
    database: DatabaseId,
    declined: bool,
    now: Moment,
) {
    let again = cx.options.claims.ask_again;
    let entry = databases.entry(database).declined.get_or_insert_default();
    if entry.written.is_some_and(|at| now < at + again) {
        return;
    }
    entry.written = Some(now);
    if declined {
        entry.left = None;
    }
    let Some(key) = declined_key(&database, &cx.me) else {
        return;
    };
    cx.out
        .write_registry(vec![(key, declined.then(|| encode_number(0)))]);
}
