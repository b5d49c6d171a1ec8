//! A holder that becomes ready has every write confirmed before it began to catch up.

use super::super::{Model, Verdict};
use super::Ledger;
use crate::fleet::FleetObservation;

pub(super) const NAME: &str = "ready holders have confirmed writes";

pub(super) fn check(ledger: &Ledger, seen: &FleetObservation<'_>, model: &Model) -> Verdict {
    if let FleetObservation::Ready {
        node,
        database,
        since,
    } = seen
        && let copy = model.copy(*node, *database)
        && let Some(write) = ledger
            .due(database, *since)
            .find(|it| !copy.covers(&it.dot))
    {
        let dot = write.dot;
        let at = write.at;
        return Err(format!(
            "n{node} is ready without {dot}, confirmed at {at}; it caught up from {since}"
        ));
    }
    Ok(())
}
