//! Judges the keys of [impatient](crate::impatient) clients by their values. Dots say little there: writes in one group share a
//! dot, and the copies of one request have several.

use simulations::checkers::register::{self, Write};

use crate::check::{Anomaly, KeyHistory, Violation};
use crate::record::{Call, Op, Outcome};

pub(crate) fn violations<'a>(key: &KeyHistory<'a>) -> Vec<Violation<'a>> {
    let check = |call: &&'a Call| Some((*call, check_call(key, call).err()?));
    let mut found: Vec<_> = key.calls.iter().filter_map(check).collect();
    for node in &key.history.watches {
        let events: Vec<_> = key.events(*node).collect();
        for events in events.split(|call| call.op == Op::Reset) {
            let check = |(at, event): (usize, &&'a Call)| {
                Some((*event, check_event(key, event, &events[..at]).err()?))
            };
            found.extend(events.iter().enumerate().filter_map(check));
        }
    }
    found
}

/// The put of a value that a call saw.
pub(crate) fn put_of<'k>(key: &'k KeyHistory<'_>, value: &str) -> Result<&'k Write, Anomaly> {
    let put = key.register.put_of(value.as_bytes());
    put.map_err(|invented| match key.writer(value) {
        Some(refused) => Anomaly::Refused(refused.request),
        None => invented.into(),
    })
}

fn check_call(key: &KeyHistory<'_>, call: &Call) -> Result<(), Anomaly> {
    let register = &key.register;
    let observer = key.observer(call);
    match (&call.op, &call.outcome) {
        (Op::Event | Op::Reset, _) => {}
        (_, Outcome::Saw(versions)) => {
            let mut present = Vec::new();
            for (dot, value) in versions {
                present.push(put_of(key, value)?);
                register.check_not_late(*dot, value.as_bytes(), observer)?;
            }
            // A listing shows only the winner, behind which an older sibling may hide the put.
            if call.op == Op::Siblings || present.is_empty() {
                register.check_nothing_lost(&present, observer)?;
            }
        }
        (Op::Swap(..), Outcome::Written(_)) => register.check_winner(None, observer)?,
        (_, Outcome::Rejected(current)) => register.check_winner(*current, observer)?,
        _ => {}
    }
    Ok(())
}

/// Checks an event against the earlier ones since the watch's last reset.
fn check_event(key: &KeyHistory<'_>, event: &Call, earlier: &[&Call]) -> Result<(), Anomaly> {
    let shown = |event: &Call| put_of(key, &event.saw().first()?.1).ok();
    let deletes = || key.register.0.values().filter(|it| it.value.is_none());
    let Some((_, value)) = event.saw().first() else {
        let removed = earlier.last().and_then(|last| shown(last));
        let is_requested = deletes().any(|delete| delete.started <= event.end);
        return match removed {
            Some(put) if !is_requested => Err(register::Anomaly::Lost(put.number).into()),
            _ => Ok(()),
        };
    };
    let put = put_of(key, value)?;
    let follows = |later: &Write| put.confirmed_before(later.started);
    let was_replaced = earlier.iter().filter_map(|it| shown(it)).any(follows);
    // A delete that overlapped with the put may have removed only one of its copies.
    let mut since = earlier
        .iter()
        .skip_while(|event| shown(event).is_none_or(|shown| shown.number != put.number));
    let was_deleted = since.any(|event| event.saw().is_empty())
        && deletes().all(|delete| follows(delete) || delete.confirmed_before(put.started));
    if was_replaced || was_deleted {
        return Err(Anomaly::WatchWentBack(put.number));
    }
    Ok(())
}
