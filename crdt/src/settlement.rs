//! Settles a retried put, so that an attempt which is still stranded at some holder cannot undo later writes.
//!
//! A retry that finds its request's record confirms the recorded attempt, and so fixes the put's place in the key's order. Another
//! attempt with a higher stamp may still exist, and would be ordered by that stamp. The holders therefore agree on a *settlement*
//! before they confirm such a retry.
//!
//! **The rule.** An agreed write of a key comes after every attempt of the requests that were settled before it. A retry is
//! confirmed only once no other attempt can replace the key's value; see [`Standing`].
//!
//! Agreed blocks form one chain, so a holder that has the agreed write also has the settlement, and all holders judge alike. They
//! need no history for that, only these request records:
//!
//! | Record | Names |
//! | --- | --- |
//! | [`settled_id`] of a request | The block that settled it |
//! | [`replaced_id`] of a request | The block that found its put [replaced](Standing::Replaced) |
//! | [`retried_id`] of a key | The last block that settled a put of the key |
//! | `closed_id` of a key | The first agreed write of the key from that block on. Each holder derives it |

use std::collections::BTreeMap;

use crate::duplicates::{MAX_REPLAYED_BLOCKS, MAX_REPLAYED_BYTES, Rank};
use crate::ended::is_ended;
use crate::precedence::Role;
use crate::records::{Records, derived_id};
use crate::{Dot, Key, RequestId, Turn, View, WallTime};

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
pub(crate) fn replaced_id(request: RequestId) -> RequestId {
    derived_id(b"kvdb/replaced/1", &request.0)
}

fn closed_id(key: &Key) -> RequestId {
    derived_id(b"kvdb/closed/1", key.as_bytes())
}

/// A retried put, of which the decider has an earlier attempt.
#[derive(Debug)]
pub(crate) struct Retry<'a> {
    pub(crate) key: &'a Key,
    pub(crate) request: RequestId,
    /// The recorded attempt.
    pub(crate) attempt: Dot,
    /// The put has a time to live.
    pub(crate) expires: bool,
}

/// What a stranded attempt of a retried put could still do to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// No harm: the value is the put itself, or was written after its settlement.
    Final,
    /// No harm while the key stays as it is: the put has expired, or an agreed write has [ended](crate::ended) it.
    Ended,
    /// It could restore a deleted key. The settlement therefore includes an agreed delete.
    Absent,
    /// It could outrank the plain put that has replaced the recorded attempt. It cannot have superseded that put, since a holder
    /// that has both commits no other attempt. The settlement therefore tells the holders to remove it.
    Replaced,
    /// It may have superseded the value, or its holder may remove the value before it hears of the settlement. Neither can be
    /// undone, so the retry stays unconfirmed.
    Exposed,
}

impl Retry<'_> {
    pub(crate) fn standing<V: View>(
        &self,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<Standing, V::Error> {
        let row = turn.row(view, self.key)?.row.clone();
        let has_attempt = row.dots().any(|it| it == self.attempt);
        let Some(value) = row.winner(now) else {
            // An expired attempt stays, since an absent edge replica may have renewed it.
            return Ok(if has_attempt {
                Standing::Ended
            } else {
                Standing::Absent
            });
        };
        if value.dot == self.attempt {
            return Ok(Standing::Final);
        }
        let settled = turn.request(view, &settled_id(self.request))?;
        let is_newer = settled.is_some_and(|it| value.stamp > it.stamp);
        let role = Role::recorded(
            (self.key, value.dot),
            |id| turn.request(view, id),
            || turn.block(view, &value.dot),
        )?;
        // An expiry at the stranded holder would end the higher of the two puts, and the other with it.
        let is_permanent = !self.expires && value.expiry.is_none();
        Ok(match role {
            // An offline put may only hide an older value.
            Role::Quorum | Role::Timed | Role::Untimed if is_newer => Standing::Final,
            Role::Timed | Role::Untimed if is_ended(self.key, self.attempt, view, turn)? => {
                Standing::Ended
            }
            Role::Quorum | Role::Unordered
                if is_permanent
                    && !has_attempt
                    && follows(value.dot, self.attempt, view, turn)? =>
            {
                Standing::Replaced
            }
            _ => Standing::Exposed,
        })
    }
}

/// Whether the author of `block` had merged `earlier`. Also `false` if a bounded search of the log does not show it.
fn follows<V: View>(block: Dot, earlier: Dot, view: &V, turn: &Turn) -> Result<bool, V::Error> {
    if block.replica == earlier.replica {
        return Ok(block.seq > earlier.seq);
    }
    let Some(start) = view.block(&earlier)? else {
        return Ok(false);
    };
    // For each writer, the seq from which its blocks follow `earlier`.
    let mut first_seqs = BTreeMap::from([(earlier.replica, earlier.seq)]);
    let mut bytes = 0;
    for entry in view.log(start.revision).take(MAX_REPLAYED_BLOCKS) {
        let entry = entry?;
        if first_seqs.contains_key(&entry.dot.replica) {
            continue;
        }
        bytes += u64::from(entry.bytes);
        if bytes > MAX_REPLAYED_BYTES {
            break;
        }
        let is_later = |dot: &Dot| {
            first_seqs
                .get(&dot.replica)
                .is_some_and(|it| dot.seq >= *it)
        };
        let is_follower = turn.block(view, &entry.dot)?.is_some_and(|it| {
            let superseded = it.ops().iter().flat_map(|op| &op.superseded);
            (it.parents().iter().map(|it| &it.dot).chain(superseded)).any(is_later)
        });
        if is_follower && entry.dot.replica == block.replica {
            return Ok(entry.dot.seq <= block.seq);
        } else if is_follower {
            first_seqs.insert(entry.dot.replica, entry.dot.seq);
        }
    }
    Ok(false)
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
    let (closed, mut verdict) = (turn.request(view, &closed_id(key))?, Verdict::Open);
    for answer in block.answers().iter().filter(|it| it.ops.contains(&at)) {
        let settled = turn.request(view, &settled_id(answer.request))?;
        if (settled.zip(closed.as_ref())).is_some_and(|(settled, it)| settled.rank() <= it.rank()) {
            return Ok(Verdict::Late);
        }
        if turn.request(view, &replaced_id(answer.request))?.is_some() {
            verdict = Verdict::Replaced;
        }
    }
    Ok(verdict)
}
