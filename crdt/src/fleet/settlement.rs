//! Settles a retried put, so that an attempt which is still stranded at some holder cannot undo later writes.
//!
//! A retry that finds its request's record confirms the recorded attempt, and so fixes the put's place in the key's order. Another
//! attempt with a higher stamp may still exist, and would be ordered by that stamp. The holders therefore agree on a *settlement*
//! before they confirm such a retry.
//!
//! **The rule.** An agreed write of a key comes after every attempt of the requests that were settled before it. A retry is
//! confirmed only once no other attempt can replace the key's value; see [`Standing`]. Each attempt counts a TTL from its own start,
//! so a settlement also touches the recorded attempt, and [`Duplicates`](crate::fleet::duplicates) passes that expiry to the other attempts.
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
//! | [`plain_batch_id`] of a request | An attempt of a batch that was committed without agreement, and therefore needs a settlement |

use std::collections::BTreeMap;

use crate::data::{Change, Dot, Key, Op, RequestId, Touch, WallTime};
use crate::fleet::ended::is_ended;
use crate::fleet::role::Role;
use crate::interface::records::{
    MAX_REPLAYED_BLOCKS, MAX_REPLAYED_BYTES, Rank, Records, derived_id,
};
use crate::interface::write::{Action, Lifetime, Write};
use crate::interface::{Turn, View};
use crate::util::flaw::Flaw;

/// The maximum number of keys in one block of a settlement, which keeps it below the limits on bytes and requests.
const MAX_BLOCK_KEYS: usize = 1_024;
/// The lowest generation of a touch, so that every client's touch wins against that of a settlement.
const SETTLED_GENERATION: u64 = 1;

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
fn replaced_id(request: RequestId) -> RequestId {
    derived_id(b"kvdb/replaced/1", &request.0)
}

fn closed_id(key: &Key) -> RequestId {
    derived_id(b"kvdb/closed/1", key.as_bytes())
}

/// The id under which a block lists that it has committed a batch without agreement, as for an import.
#[must_use]
pub fn plain_batch_id(request: RequestId) -> RequestId {
    derived_id(b"kvdb/plain-batch/1", &request.0)
}

/// A write whose request is already recorded.
#[derive(Clone, Copy)]
pub(crate) struct RetriedWrite<'a> {
    pub(crate) write: &'a Write,
    pub(crate) request: RequestId,
    /// The recorded attempt.
    pub(crate) attempt: Dot,
}

/// What a decider proposes for a retried write.
#[derive(Debug, Default)]
pub(crate) struct Settlement {
    pub(crate) blocks: Vec<SettlementBlock>,
    /// Another attempt could still replace the value of one of the keys.
    pub(crate) is_exposed: bool,
}

#[derive(Debug)]
pub(crate) struct SettlementBlock {
    pub(crate) role: Role,
    pub(crate) ops: Vec<Op>,
    pub(crate) records: Vec<RequestId>,
}

impl Settlement {
    /// Settles a write of plain puts. Records that exist already are left out.
    pub(crate) fn of<V: View>(
        retried: RetriedWrite<'_>,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<Self, V::Error> {
        let RetriedWrite {
            write,
            request,
            attempt,
        } = retried;
        let mut settlement = Self::default();
        let is_batch = write.ops.len() > 1;
        if is_batch && turn.request(view, &plain_batch_id(request))?.is_none() {
            return Ok(settlement);
        }
        let settled = turn.request(view, &settled_id(request))?;
        let settled = settled.map(|it| it.rank());
        let puts: BTreeMap<_, _> = write.ops.iter().map(|op| (&op.key, &op.action)).collect();
        for (key, action) in puts {
            let retry = Retry {
                key,
                request,
                attempt,
                may_be_removed: !is_batch && matches!(action, Action::Put(_, Lifetime::Forever)),
            };
            let standing = retry.standing(now, view, turn)?;
            settlement.is_exposed |=
                standing == Standing::Exposed && !Flaw::ExposedRetryConfirmed.is_active();
            let op = retry.op(standing, view, turn)?;
            let retried = turn.request(view, &retried_id(key))?.map(|it| it.rank());
            let is_recorded = settled.is_some() && retried >= settled;
            if op.is_none() && (standing == Standing::Final || is_recorded) {
                continue;
            }
            let is_full = |it: &mut SettlementBlock| it.records.len() >= MAX_BLOCK_KEYS;
            let open = settlement.blocks.pop_if(|it| !is_full(it));
            let mut block = open.unwrap_or(SettlementBlock {
                role: Role::Agreed,
                ops: Vec::new(),
                records: Vec::new(),
            });
            if standing == Standing::Replaced && op.is_some() {
                block.role = Role::Unordered;
                block.records.push(replaced_id(request));
            }
            block.ops.extend(op);
            block.records.push(retried_id(key));
            settlement.blocks.push(block);
        }
        if let (None, Some(first)) = (settled, settlement.blocks.first_mut()) {
            first.records.push(settled_id(request));
        }
        Ok(settlement)
    }
}

/// A retried put, of which the decider has an earlier attempt.
#[derive(Debug)]
struct Retry<'a> {
    key: &'a Key,
    request: RequestId,
    /// The recorded attempt.
    attempt: Dot,
    /// The put can count as [`Standing::Replaced`]. It has no TTL, and is its request's only op, since that record names no key.
    may_be_removed: bool,
}

/// What a stranded attempt of a retried put could still do to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// No harm: the value is the put itself, or was written after its settlement.
    Final,
    /// No harm while the key stays as it is: the put has expired, or an agreed write has [ended](crate::fleet::ended) it.
    Ended,
    /// It could restore a key that has no siblings. The settlement therefore includes an agreed delete.
    Absent,
    /// It could outrank the plain put that has replaced the recorded attempt. It cannot have superseded that put, since a holder
    /// that has both commits no other attempt. The settlement therefore tells the holders to remove it.
    Replaced,
    /// It may have superseded the value, or its holder may remove the value before it hears of the settlement. Neither can be
    /// undone, so the retry stays unconfirmed.
    Exposed,
}

impl Retry<'_> {
    /// The op that the settlement needs at this key, if any.
    fn op<V: View>(
        &self,
        standing: Standing,
        view: &V,
        turn: &mut Turn,
    ) -> Result<Option<Op>, V::Error> {
        let delete = || Op {
            key: self.key.clone(),
            change: Change::Tombstone,
            superseded: vec![self.attempt],
            kept: Vec::new(),
        };
        Ok(match standing {
            Standing::Absent => (!Flaw::AbsenceUnsettled.is_active()).then(delete),
            // The delete removes nothing, but makes the holder of a stranded attempt examine the key.
            Standing::Replaced => {
                let record = turn.request(view, &replaced_id(self.request))?;
                record.is_none().then(delete)
            }
            Standing::Final | Standing::Ended if Flaw::ExpiryUnsettled.is_active() => None,
            Standing::Final | Standing::Ended => {
                let current = turn.row(view, self.key)?.row.touch_of(&self.attempt);
                let untouched =
                    current.filter(|touch| touch.expiry.is_some() && touch.generation == 0);
                untouched.map(|current| {
                    let generation = SETTLED_GENERATION;
                    let touch = Touch {
                        generation,
                        ..current
                    };
                    Op::touching(self.key.clone(), vec![self.attempt], touch)
                })
            }
            Standing::Exposed => None,
        })
    }

    fn standing<V: View>(
        &self,
        now: WallTime,
        view: &V,
        turn: &mut Turn,
    ) -> Result<Standing, V::Error> {
        let row = turn.row(view, self.key)?.row.clone();
        let has_attempt = row.dots().any(|it| it == self.attempt);
        // An expired value still counts, since an absent edge replica may have renewed it.
        let value = match (row.winner(now), row.siblings().first()) {
            (None, None) => return Ok(Standing::Absent),
            (None, Some(_)) if has_attempt => return Ok(Standing::Ended),
            (Some(value), _) | (None, Some(value)) => value,
        };
        if value.dot == self.attempt {
            return Ok(Standing::Final);
        }
        let settled = turn.request(view, &settled_id(self.request))?;
        let is_newer = settled.is_some_and(|it| value.stamp > it.stamp);
        let role = Role::recorded(
            self.key,
            value.dot,
            |id| turn.request(view, id),
            || turn.block(view, &value.dot),
        )?;
        // An expiry at the stranded holder would end the higher of the two puts, and the other with it.
        let is_permanent = self.may_be_removed && value.expiry.is_none();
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
        let is_follower = turn.block(view, &entry.dot)?.is_some_and(|candidate| {
            let superseded = candidate.ops().iter().flat_map(|op| &op.superseded);
            (candidate
                .parents()
                .iter()
                .map(|it| &it.dot)
                .chain(superseded))
            .any(is_later)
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
            && !Flaw::SettledAttemptWins.is_active()
        {
            return Ok(Verdict::Late);
        }
        if turn.request(view, &replaced_id(answer.request))?.is_some()
            && !Flaw::ReplacedAttemptStays.is_active()
        {
            verdict = Verdict::Replaced;
        }
    }
    Ok(verdict)
}
