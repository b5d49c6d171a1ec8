//! Settles a retried put, so that an attempt which is still stranded at some holder cannot undo later writes.
//!
//! A retry that finds its request's record confirms the recorded attempt, and so fixes the put's place in the key's order. Another
//! attempt with a higher stamp may still exist, and would be ordered by that stamp. The holders therefore agree on a *settlement*
//! before they confirm such a retry.
//!
//! **The rule.** An agreed write of a key comes after every attempt of the requests that were settled before it. A settlement that
//! finds the key absent is such a write itself.
//!
//! Agreed blocks form one chain, so a holder that has the agreed write also has the settlement, and all holders judge alike. The rule
//! needs no history, only these request records:
//!
//! | Record | Names |
//! | --- | --- |
//! | [`settled_id`] of a request | The block that settled it |
//! | [`retried_id`] of a key | The last block that settled a put of the key |
//! | `closed_id` of a key | The first agreed write of the key from that block on. Each holder derives it |

use crate::duplicates::Rank;
use crate::records::{Records, derived_id};
use crate::{Dot, Key, RequestId, Turn, View};

/// The id under which a block lists that it settles a request.
#[must_use]
pub fn settled_id(request: RequestId) -> RequestId {
    derived_id(b"kvdb/settled/1", &request.0)
}

/// The id under which a block lists that it settles a put of this key.
#[must_use]
pub fn retried_id(key: &Key) -> RequestId {
    derived_id(b"kvdb/retried/1", key.as_bytes())
}

fn closed_id(key: &Key) -> RequestId {
    derived_id(b"kvdb/closed/1", key.as_bytes())
}

/// Records an agreed write of a key if it is the first since a settlement, and returns whether it is.
pub(crate) fn close<V: View>(
    key: &Key,
    write: Rank,
    records: &mut Records<'_, V>,
) -> Result<bool, V::Error> {
    let Some(retried) = records.turn.request(records.view, &retried_id(key))? else {
        return Ok(false);
    };
    let closed = records.turn.request(records.view, &closed_id(key))?;
    if closed.is_some_and(|it| it.rank() >= retried.rank()) {
        return Ok(false);
    }
    records.derive(closed_id(key), write)?;
    Ok(true)
}

/// Whether a value is an attempt of a settled request, and an agreed write of its key has followed the settlement.
///
/// Only the attempt's block names its request. The holder has that block, since it keeps a stranded block until others have it, and
/// those apply the rule as they merge it.
pub(crate) fn is_late_attempt<V: View>(
    key: &Key,
    value: Dot,
    view: &V,
    turn: &Turn,
) -> Result<bool, V::Error> {
    let Some(closed) = turn.request(view, &closed_id(key))? else {
        return Ok(false);
    };
    let Some(block) = turn.block(view, &value)? else {
        return Ok(false);
    };
    let Some((at, _)) = (0..).zip(block.ops()).find(|(_, op)| op.key == *key) else {
        return Ok(false);
    };
    for answer in block.answers().iter().filter(|it| it.ops.contains(&at)) {
        let settled = turn.request(view, &settled_id(answer.request))?;
        if settled.is_some_and(|it| it.rank() <= closed.rank()) {
            return Ok(true);
        }
    }
    Ok(false)
}
