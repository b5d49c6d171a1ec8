//! Settles a retried put, so that an attempt which is still stranded at some holder cannot undo later writes.
//!
//! A retry that finds its request's record confirms the recorded attempt, and so fixes the put's place in the key's order. Another
//! attempt with a higher stamp may still exist, and would be ordered by that stamp. The holders therefore agree on a *settlement*
//! before they confirm such a retry.
//!
//! **The rule.** An agreed write of a key comes after every attempt of the requests that were settled before it. A settlement that
//! finds the key absent is such a write itself. So is one whose attempt has lost a race, and that also adds a [`Spare`].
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
use crate::limits::MAX_WRITER_SIBLINGS;
use crate::precedence::{Role, last_put};
use crate::records::{Records, derived_id};
use crate::{Change, Dot, Key, RequestId, Sibling, Stamp, Turn, View, WallTime};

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

/// A copy of a key's value, as an equal sibling just below it.
///
/// A stranded attempt may have replaced that value, and merging cannot be undone. The spare then becomes the value. Until then, the
/// original keeps its dot, so conditions on it still hold. If any other write replaces the original, the holders remove the spare.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) key: Key,
    pub(crate) change: Change,
    pub(crate) stamp: Stamp,
    pub(crate) role: Role,
    /// An earlier settlement has already added it.
    pub(crate) exists: bool,
}

/// The id under which a block lists that its put is a spare.
pub(crate) fn spare_id(block: Dot) -> RequestId {
    let subject = [&block.replica.0[..], &block.seq.to_be_bytes()];
    derived_id(b"kvdb/spare/1", &subject.concat())
}

/// Whether a sibling is a spare whose original has given way to one of the `higher` siblings.
pub(crate) fn is_needless_spare<V: View>(
    sibling: &Sibling,
    higher: &[(&Sibling, Role)],
    view: &V,
    turn: &Turn,
) -> Result<bool, V::Error> {
    // A sibling with the spare's own stamp had lost to the original.
    let has_newer = higher.iter().any(|(it, _)| it.stamp > sibling.stamp);
    let has_original = higher.iter().any(|(it, _)| is_just_below(sibling, it));
    Ok(has_newer && !has_original && turn.request(view, &spare_id(sibling.dot))?.is_some())
}

/// The last put as it applies to these siblings. A spare counts with its original's stamp, which may equal that of the last put.
pub(crate) fn last_put_below_spares<V: View>(
    mut last: Rank,
    siblings: &[(&Sibling, Role)],
    view: &V,
    turn: &Turn,
) -> Result<Rank, V::Error> {
    let lowest = last.0.0.saturating_sub(1);
    for (it, _) in siblings.iter().filter(|(it, _)| it.stamp.0 >= lowest) {
        if (it.stamp, it.dot) < last && turn.request(view, &spare_id(it.dot))?.is_some() {
            last = (it.stamp, it.dot);
        }
    }
    Ok(last)
}

fn is_just_below(spare: &Sibling, original: &Sibling) -> bool {
    original.stamp.0.checked_sub(1) == Some(spare.stamp.0) && original.len == spare.len
}

impl Spare {
    /// `None` unless the recorded `attempt` has lost a race. A value that has simply replaced it is safe from the other attempts.
    pub(crate) fn of<V: View>(
        key: &Key,
        attempt: Dot,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<Option<Self>, V::Error> {
        let row = turn.row(view, key)?.row.clone();
        let Some(winner) = row.winner(now) else {
            return Ok(None);
        };
        let Some(stamp) = Role::quorum_stamp(attempt, view, turn)? else {
            return Ok(None);
        };
        let is_overtaken = last_put(key, view, turn)? > Some((stamp, attempt));
        let role = Role::recorded(
            (key, winner.dot),
            |id| turn.request(view, id),
            || turn.block(view, &winner.dot),
        )?;
        let siblings = row.siblings().len();
        let has_raced = siblings > 1 || is_overtaken;
        if !has_raced || role == Role::Unordered || siblings >= MAX_WRITER_SIBLINGS {
            return Ok(None);
        }
        let mut exists = false;
        for it in row.siblings().iter().filter(|it| is_just_below(it, winner)) {
            exists |= turn.request(view, &spare_id(it.dot))?.is_some();
        }
        let value = match &winner.value {
            Some(value) => Some(value.clone()),
            None => view.value(key, &winner.dot)?,
        };
        Ok(value.map(|value| Self {
            key: key.clone(),
            change: Change::Put {
                value,
                expiry: winner.expiry,
            },
            stamp: Stamp(winner.stamp.0.saturating_sub(1)),
            role,
            exists,
        }))
    }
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
