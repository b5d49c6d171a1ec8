//! Applies the *settlements* of release 0.7.0. No later release writes one, but all holders must remove the same values.
//!
//! A decider of that release agrees on a settlement before it confirms a retry that has found an earlier attempt.
//!
//! **The rule.** An agreed write of a key comes after every attempt of the requests that were settled before it. Agreed blocks form one
//! chain, so a holder that has the agreed write also has the settlement. It needs no history for that, only these request records:
//!
//! | Record | Names |
//! | --- | --- |
//! | [`settled_id`] of a request | The block that settled it |
//! | [`replaced_id`] of a request | The block that found its put replaced by a plain put |
//! | [`retried_id`] of a key | The last block that settled a put of the key |
//! | `closed_id` of a key | The first agreed write of the key from that block on. Each holder derives it |

use crate::data::{Dot, Key, RequestId};
use crate::interface::records::{Rank, Records, derived_id};
use crate::interface::{Turn, View};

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

/// The id under which a block lists that a plain put has replaced a request's put.
#[must_use]
pub fn replaced_id(request: RequestId) -> RequestId {
    derived_id(b"kvdb/replaced/1", &request.0)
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
    if closed.is_some_and(|closed| closed.rank() >= retried.rank()) {
        return Ok(false);
    }
    records.derive(closed_id(key), write)?;
    Ok(true)
}

/// What settlements say about a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing.
    Open,
    /// It is an attempt of a replaced put, and goes if the key keeps a plain value without it. The replacement may be gone, if a
    /// stranded attempt of its own was superseded.
    Replaced,
    /// It is an attempt of a settled request, and an agreed write of its key has followed the settlement.
    Late,
}

/// Only the value's block names its request. The holder has that block, since it keeps a stranded block until others have it, and
/// those apply the rule as they merge it.
pub(crate) fn verdict<V: View>(
    key: &Key,
    value: Dot,
    view: &V,
    turn: &Turn,
) -> Result<Verdict, V::Error> {
    if turn.request(view, &retried_id(key))?.is_none() {
        return Ok(Verdict::Open);
    }
    let Some(block) = turn.block(view, &value)? else {
        return Ok(Verdict::Open);
    };
    let Some((at, _)) = (0..).zip(block.ops()).find(|(_, op)| op.key == *key) else {
        return Ok(Verdict::Open);
    };
    let closed = turn.request(view, &closed_id(key))?;
    let mut verdict = Verdict::Open;
    for answer in block.answers().iter().filter(|it| it.ops.contains(&at)) {
        let settled = turn.request(view, &settled_id(answer.request))?;
        if (settled.zip(closed.as_ref()))
            .is_some_and(|(settled, closed)| settled.rank() <= closed.rank())
        {
            return Ok(Verdict::Late);
        }
        if turn.request(view, &replaced_id(answer.request))?.is_some() {
            verdict = Verdict::Replaced;
        }
    }
    Ok(verdict)
}
