//! The `update` directive: draws the kinds of op that the released [`LocalOp`] cannot express.

use crdt::internal::{Action, IfExpiry, Lifetime, WriteOp};
use crdt::{Key, LocalOp, Row, WallTime};

use crate::random::Random;

/// Turns `percent` of the puts below `/keys` and `/prices` into updates, and gives as many single ops a condition on the expiry that `row` shows.
/// The other expiries become times to live, which each attempt counts from its own start.
pub(crate) fn vary(
    ops: &[LocalOp],
    row: impl Fn(&Key) -> Option<Row>,
    percent: u64,
    now: WallTime,
    random: &mut Random,
) -> Vec<WriteOp> {
    let mut all: Vec<_> = ops.iter().cloned().map(WriteOp::from).collect();
    let is_varied = |op: &&mut WriteOp| {
        let key = op.key.as_str();
        percent > 0 && (key.starts_with("/keys/") || key.starts_with("/prices/"))
    };
    for op in all.iter_mut().filter(is_varied) {
        if let Action::Put(_, lifetime) | Action::Touch(lifetime) = &mut op.action
            && let Lifetime::Until(expiry) = *lifetime
        {
            *lifetime = Lifetime::For(expiry.unix_ms().saturating_sub(now.0));
        }
        if let Action::Put(value, _) = &op.action
            && random.below(100) < percent
        {
            op.action = Action::Update(value.clone());
        }
        if ops.len() == 1 && random.below(100) < percent {
            op.if_expiry = row(&op.key).and_then(|row| Some(IfExpiry(row.winner(now)?.expiry)));
        }
    }
    all
}
