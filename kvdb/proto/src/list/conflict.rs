//! Decides whether a key's siblings are a conflict.

use crdt::row::check;
use crdt::{Key, Row, Sibling, View, WallTime};

use crate::format::layout::is_apart;

/// Whether the siblings that are visible at `now` differ in their bytes or their expiry. `row` may lack values that `view` has.
///
/// # Errors
/// The view cannot be read.
pub fn is_conflict<V: View>(
    view: &V,
    key: &Key,
    row: &Row,
    now: WallTime,
) -> Result<bool, V::Error> {
    let others = || row.visible(now).skip(1);
    let (Some(winner), Some(_)) = (row.winner(now), others().next()) else {
        return Ok(false);
    };
    if others().any(|sibling| (sibling.len, sibling.expiry) != (winner.len, winner.expiry)) {
        return Ok(true);
    }
    let value = match &winner.value {
        Some(value) => Some(value.clone()),
        None if is_apart(winner.len) => view.value(key, &winner.dot)?,
        None => {
            let mut whole = view.row(key)?.into_siblings().into_iter();
            whole
                .find(|it| it.dot == winner.dot)
                .and_then(|it| it.value)
        }
    };
    // A sibling's check covers its bytes, so only the winner's need to be read.
    Ok(value.is_none_or(|value| {
        let differs = |sibling: &Sibling| {
            sibling.check != check(key, &sibling.dot, sibling.stamp, sibling.expiry, &value)
        };
        others().any(differs)
    }))
}
