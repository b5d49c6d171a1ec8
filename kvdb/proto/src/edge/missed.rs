//! Refuses a caller's write that would silently miss a value, because of an eviction or a rebase.
//!
//! **The rule.** A replica refuses to delete a value that it has evicted or omits. It also refuses a write whose `seen` list names a dot
//! that a rebase has discarded, unless a manifest refers to that dot or the key has no value.

use crdt::internal::{Action, Manifests, Write};
use crdt::{DatabaseId, Dot, Key, View};

use super::eviction::list::EvictedList;
use super::rebase::RebaseError;
use super::records::{CopyRecord, Records};
use crate::access::Policy;
use crate::engine::types::WriteError;

/// Whether a write needs [`refuse_missed`]. This reads nothing from the store.
pub fn may_miss(write: &Write, policy: &Policy, database: &DatabaseId) -> bool {
    let rules = &policy.rules.edge;
    let is_discarded = |dot: &Dot| {
        rules
            .discarded
            .range(Dot { seq: 0, ..*dot }..=*dot)
            .next()
            .is_some()
    };
    let may_lack = |key| {
        policy.is_evicted(database)
            || rules
                .omitted
                .get(database)
                .is_some_and(|it| it.values.has_key(key))
    };
    write.ops.iter().any(|op| {
        op.action == Action::Delete && may_lack(&op.key)
            || op.seen.iter().flatten().any(is_discarded)
    })
}

/// Returns the error with which to refuse a prepared write, if any. No eviction may run between this check and the write's commit.
///
/// # Errors
/// The records or the view cannot be read.
pub fn refuse_missed(
    write: &Write,
    records: &dyn Records,
    database: DatabaseId,
    view: &impl View,
) -> Result<Option<WriteError>, RebaseError> {
    if let Some(request) = &write.request
        && view.request(request)?.is_some()
    {
        return Ok(None);
    }
    let Some(record) = CopyRecord::find(records, &database)? else {
        return Ok(None);
    };
    let merged = view.state()?.merged();
    let evicted = EvictedList::open(records, database)?;
    let mut all = Manifests::default();
    if write.ops.iter().any(|it| it.seen.is_some()) {
        all.read(&view.row(&Key::ballots())?, view)?;
    }
    for op in &write.ops {
        let key = &op.key;
        let seen = op.seen.iter().flatten();
        if let Some(list) = evicted.as_ref().filter(|_| op.action == Action::Delete) {
            let mut is_missed = op.seen.is_none() && list.has_key(key)?;
            for dot in seen.clone() {
                is_missed |= list.get(key, all.original(key, *dot))?.is_some();
            }
            if is_missed {
                let cause = format!(
                    "cannot delete {key}: for lack of space it has dropped a value of that key, which the fleet may still keep or renew"
                );
                return Ok(Some(WriteError::NotGranted { cause }));
            }
        }
        for dot in seen.filter(|dot| record.has_discarded(**dot) && !merged.covers(dot)) {
            if !all.concerns(*dot) && !view.row(key)?.is_empty() {
                let cause = format!(
                    "has replaced {dot} in a rebase, so read {key} again for its current dots"
                );
                return Ok(Some(WriteError::NotGranted { cause }));
            }
        }
    }
    Ok(None)
}
