//! Decides which siblings a local put or delete replaces.

use std::collections::BTreeSet;

use crate::data::limits::MAX_OP_SUPERSEDED;
use crate::data::{Block, Change, Dot, Expiry, Key, Row, Sibling, WallTime};
use crate::fleet::precedence::outlives;
use crate::fleet::role::Role;
use crate::interface::View;
use crate::interface::write::{Action, WriteOp};
use crate::util::mutation::{Mutation, active};
use crate::util::sha256::Sha256;

/// The effect of a put or delete on a row.
pub(crate) struct Replacement {
    pub(crate) change: Change,
    pub(crate) superseded: Vec<Dot>,
    /// The role of the op's write, or `Unordered` if the op deliberately leaves a sibling that may
    /// become the winner.
    pub(crate) role: Role,
}

impl Replacement {
    /// Without `seen`, an op replaces every sibling. With `seen`, it replaces the named siblings
    /// and those with equal bytes and expiry.
    pub(crate) fn of<V: View>(
        op: &WriteOp,
        role: Role,
        row: &Row,
        view: &V,
        now: WallTime,
    ) -> Result<Self, V::Error> {
        let is_agreed = role == Role::Agreed && op.is_conditional();
        let seen = op.seen.as_deref();
        let Some(seen) = seen.filter(|_| !active(Mutation::SeenIgnored)) else {
            // The caller of an agreed conditional write has read only the winner.
            let read = row
                .visible(now)
                .take(if is_agreed { 1 } else { usize::MAX });
            return Ok(Self {
                change: change(op, read, now),
                superseded: seen_all(row),
                role,
            });
        };
        let mut gone: BTreeSet<Dot> = seen.iter().copied().collect();
        let named = row.siblings().iter().filter(|it| gone.contains(&it.dot));
        let change = change(op, named, now);
        add_equals(&op.key, row, &mut gone, view, now)?;
        let is_gone = |it: &Sibling| gone.contains(&it.dot);
        let is_ordered = is_agreed
            && match change {
                Change::Put { .. } => row.winner(now).is_none_or(is_gone),
                Change::Tombstone => row.visible(now).all(is_gone),
            };
        if is_ordered && let Change::Put { expiry, .. } = change {
            // The put overwrites the key, so it also replaces the siblings that it did not name.
            // Only unexpired offline values stay, for the application to merge. If the put sets a
            // TTL, those that would outlive it are replaced too, since they would become the winner
            // at its expiry.
            let limit = expiry.filter(|_| matches!(op.action, Action::Put(..)));
            let role_of = |dot| {
                let block = || {
                    Ok(view
                        .block(&dot)?
                        .and_then(|stored| Block::from_store(stored.bytes).ok()))
                };
                Role::recorded(&op.key, dot, |id| view.request(id), block)
            };
            for sibling in row.siblings() {
                if !gone.contains(&sibling.dot)
                    && (sibling.is_expired(now)
                        || outlives(sibling, limit)
                        || role_of(sibling.dot)? != Role::Unordered)
                {
                    gone.insert(sibling.dot);
                }
            }
        }
        let superseded = row.dots().filter(|it| gone.contains(it));
        Ok(Self {
            change,
            superseded: superseded.take(MAX_OP_SUPERSEDED).collect(),
            role: if is_ordered { role } else { Role::Unordered },
        })
    }
}

/// Every sibling, the highest first, up to the number that one op may name.
pub(crate) fn seen_all(row: &Row) -> Vec<Dot> {
    let forgotten = usize::from(active(Mutation::SeenForgotten) && row.siblings().len() > 1);
    row.dots().skip(forgotten).take(MAX_OP_SUPERSEDED).collect()
}

/// The change for a put, update or delete. An update takes the latest expiry among the values that
/// its caller has `read`.
fn change<'a>(op: &WriteOp, read: impl Iterator<Item = &'a Sibling>, now: WallTime) -> Change {
    let (value, expiry) = match &op.action {
        Action::Put(value, lifetime) => (value.clone(), lifetime.expiry(now)),
        Action::Update(value) => {
            let longest = read.max_by_key(|it| it.expiry.map_or(u64::MAX, Expiry::unix_ms));
            (value.clone(), longest.and_then(|it| it.expiry))
        }
        Action::Touch(_) | Action::Delete => return Change::Tombstone,
    };
    Change::Put { value, expiry }
}

/// Adds to `named` the unexpired siblings with the same bytes and expiry as a named one, since
/// equal siblings are not a conflict.
fn add_equals<V: View>(
    key: &Key,
    row: &Row,
    named: &mut BTreeSet<Dot>,
    view: &V,
    now: WallTime,
) -> Result<(), V::Error> {
    let (read, mut others): (Vec<_>, Vec<_>) =
        row.visible(now).partition(|it| named.contains(&it.dot));
    let shapes: BTreeSet<_> = read
        .iter()
        .map(|sibling| (sibling.len, sibling.expiry))
        .collect();
    others.retain(|sibling| shapes.contains(&(sibling.len, sibling.expiry)));
    if others.is_empty() {
        return Ok(());
    }
    let content = |sibling: &Sibling| {
        let value = match &sibling.value {
            Some(value) => Some(value.clone()),
            None => view.value(key, &sibling.dot)?,
        };
        Ok(value.map(|value| (sibling.expiry, Sha256::digest(value))))
    };
    let mut contents = BTreeSet::new();
    for sibling in read {
        contents.extend(content(sibling)?);
    }
    for sibling in others {
        if content(sibling)?.is_some_and(|it| contents.contains(&it)) {
            named.insert(sibling.dot);
        }
    }
    Ok(())
}
