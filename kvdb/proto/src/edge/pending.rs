//! Lifetimes (TTLs) that an edge replica sets without knowing the fleet's time.
//!
//! **The rule.** Such a lifetime is *pending*: the value does not expire until a holder has received it and started the lifetime
//! with a touch. The replica needs no right to touch, and no record that a crash or a rebase could lose. A replica that is short of
//! space may evict the value once it has certainly existed for its lifetime.
//!
//! Blocks have no field for this, so a pending lifetime is stored as an expiry that counts from [`EPOCH`]. Every release takes that
//! for a live value, and the expiry index finds it. Only this module knows the encoding.

use crdt::internal::{Action, IfExpiry, Lifetime, Write, WriteOp};
use crdt::{Expiry, Sibling, View, WallTime};

use crate::clock::internal::Elapsed;
use crate::engine::types::WriteError;
use crate::limits::UPKEEP_KEYS;

/// A moment in the year 8659, which clients can still show as a date.
const EPOCH: WallTime = WallTime(3 << 46);
/// The longest pending lifetime, about 139 years. A longer one is never started.
const MAX_MS: u64 = 1 << 42;

/// The milliseconds of a pending lifetime; `None` for an ordinary expiry.
pub(super) fn pending_ms(expiry: Expiry) -> Option<u64> {
    (expiry.unix_ms().checked_sub(EPOCH.0)).filter(|it| *it <= MAX_MS)
}

/// Whether a value has certainly had its whole lifetime.
pub(super) fn has_outlived(value: &Sibling, elapsed: Elapsed) -> bool {
    match value.expiry.and_then(pending_ms) {
        Some(lifetime) => elapsed.ms_since(value.stamp) >= lifetime,
        None => value.is_expired(elapsed.reached()),
    }
}

/// Makes the lifetimes of a write pending. Idempotent.
///
/// # Errors
/// The write has an absolute expiry, which comes from a clock that may also be wrong. Or it is a touch with an expiry: a pending touch
/// would win against every concurrent touch, even one that keeps the value longer.
pub fn postpone_lifetimes(write: &mut Write) -> Result<(), WriteError> {
    for op in write.ops.iter_mut().filter(|op| op.action.sets_expiry()) {
        match &mut op.action {
            Action::Put(_, it @ Lifetime::For(_)) => *it = it.expiry(EPOCH).into(),
            Action::Put(_, Lifetime::Until(expiry)) if expiry.unix_ms() >= EPOCH.0 => {}
            _ => return Err(WriteError::TimeUnknown),
        }
    }
    Ok(())
}

/// The next touches with which a holder starts pending lifetimes; none at the end. Their conditions fail if a client's touch comes
/// first. The view must be a snapshot.
///
/// # Errors
/// The view cannot be read.
pub fn start_lifetimes<V: View>(view: &V, now: WallTime) -> Result<Vec<WriteOp>, V::Error> {
    let mut ops = std::collections::BTreeMap::new();
    for entry in view.expiring_from(EPOCH, None).take(UPKEEP_KEYS) {
        let (expiry, key) = entry?;
        let Some(ms) = pending_ms(expiry) else { break };
        let row = view.row(&key)?;
        let values = row.siblings().iter().filter(|it| it.expiry == Some(expiry));
        let op = WriteOp {
            seen: Some(values.map(|it| it.dot).collect()),
            if_expiry: row.winner(now).map(|it| IfExpiry(it.expiry)),
            ..WriteOp::new(
                key.clone(),
                Action::Touch(Lifetime::For(ms).expiry(now).into()),
            )
        };
        ops.insert(key, op);
    }
    Ok(ops.into_values().collect())
}
