//! The payload of a write: `[op, …]`.
//!
//! An op is `[key, value or null, expiry or 0, condition, replica, seq, kind, [replica, seq, …]]`. From protocol level 4, a ninth
//! field is the expiry that the winner must have, or 0 for none.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::{Action, IfExpiry, WriteOp};
use crdt::limits::{MAX_BLOCK_OPS, MAX_OP_SUPERSEDED, MAX_VALUE_BYTES};
use crdt::{Condition, Expiry, LocalOp, WallTime};

use super::values::{dot, expiry, key, optional_dot, write_optional_dot};
use super::{WireError, invalid};

const FIELDS: usize = 8;
/// Enough for the other fields of most ops.
const OP_BYTES: usize = 56;
/// Added to the kind of an op that names the siblings that it replaces.
const SEEN: u64 = 1;
const PUT_OR_DELETE: u64 = 0;
/// From protocol level 3.
const TOUCH: u64 = 2;
/// From protocol level 4.
const UPDATE: u64 = 4;

/// Encodes the ops of a write.
pub fn encode_ops(ops: &[LocalOp]) -> Bytes {
    let ops: Vec<_> = ops.iter().cloned().map(WriteOp::from).collect();
    encode_write(&ops, WallTime(0))
}

/// Reverses [`encode_ops`].
///
/// # Errors
/// If the bytes are malformed.
pub fn decode_ops(bytes: Bytes) -> Result<Vec<LocalOp>, WireError> {
    let convert = |op: &WriteOp| op.fits_local().then(|| op.to_local(WallTime(0)));
    let ops: Option<_> = decode_write(bytes)?.iter().map(convert).collect();
    ops.ok_or(invalid("an op"))
}

/// Encodes the ops of a write. Times to live count from `now`, so that every attempt has the same expiry.
pub fn encode_write(ops: &[WriteOp], now: WallTime) -> Bytes {
    let number = |expiry: Option<Expiry>| expiry.map_or(0, Expiry::unix_ms);
    let size =
        |op: &WriteOp| OP_BYTES + op.key.as_bytes().len() + op.action.value().map_or(0, Bytes::len);
    let mut writer = Writer::with_capacity(ops.iter().map(size).sum());
    writer.array(ops.len());
    for op in ops {
        let fields = FIELDS + usize::from(op.if_expiry.is_some());
        writer.array(fields).text(op.key.as_str());
        match op.action.value() {
            Some(value) => writer.bytes(value),
            None => writer.null(),
        };
        let (kind, expiry) = match op.action {
            Action::Put(_, lifetime) => (PUT_OR_DELETE, lifetime.expiry(now)),
            Action::Delete => (PUT_OR_DELETE, None),
            Action::Touch(lifetime) => (TOUCH, lifetime.expiry(now)),
            Action::Update(_) => (UPDATE, None),
        };
        let (condition, dot) = match op.condition {
            None => (0, None),
            Some(Condition::IfAbsent) => (1, None),
            Some(Condition::IfMatch(dot)) => (2, Some(dot)),
        };
        writer.uint(number(expiry)).uint(condition);
        write_optional_dot(&mut writer, dot);
        let seen = op.seen.as_ref();
        writer.uint(kind + seen.map_or(0, |_| SEEN));
        writer.array(2 * seen.map_or(0, Vec::len));
        for dot in seen.into_iter().flatten() {
            writer.bytes(&dot.replica.0).uint(dot.seq);
        }
        if let Some(IfExpiry(expiry)) = op.if_expiry {
            writer.uint(number(expiry));
        }
    }
    writer.into_bytes()
}

/// Reverses [`encode_write`].
///
/// # Errors
/// If the bytes are malformed.
pub fn decode_write(bytes: Bytes) -> Result<Vec<WriteOp>, WireError> {
    let mut reader = Reader::new(bytes);
    let count = reader.array("ops", MAX_BLOCK_OPS)?;
    let ops = (0..count)
        .map(|_| decode_op(&mut reader))
        .collect::<Result<Vec<_>, _>>()?;
    reader.finish()?;
    Ok(ops)
}

/// Whether an encoded write gives a value a lifetime.
pub(crate) fn sets_expiry(write: &Bytes) -> bool {
    decode_write(write.clone()).is_ok_and(|ops| ops.iter().any(|it| it.action.sets_expiry()))
}

fn decode_op(reader: &mut Reader) -> Result<WriteOp, WireError> {
    let fields = reader.array("an op", FIELDS + 1)?;
    if fields < FIELDS {
        return Err(invalid("an op"));
    }
    let key = key(reader)?;
    let value = reader.bytes_or_null("a value", MAX_VALUE_BYTES)?;
    let until = expiry(reader)?;
    let condition = match (reader.uint("a condition")?, optional_dot(reader)?) {
        (0, None) => None,
        (1, None) => Some(Condition::IfAbsent),
        (2, Some(dot)) => Some(Condition::IfMatch(dot)),
        _ => return Err(invalid("a condition")),
    };
    let kind = reader.uint("seen")?;
    let has_seen = kind & SEEN != 0;
    let action = match (kind & !SEEN, value, until) {
        (PUT_OR_DELETE, Some(value), _) => Action::Put(value, until.into()),
        (PUT_OR_DELETE, None, None) => Action::Delete,
        (TOUCH, None, _) if !has_seen => Action::Touch(until.into()),
        (UPDATE, Some(value), None) => Action::Update(value),
        (PUT_OR_DELETE | UPDATE, _, Some(_)) => return Err(invalid("an expiry")),
        _ => return Err(invalid("seen")),
    };
    let items = reader.array("dots seen", 2 * MAX_OP_SUPERSEDED)?;
    if items % 2 == 1 || (!has_seen && items > 0) {
        return Err(invalid("the number of dots"));
    }
    let seen = (0..items / 2)
        .map(|_| dot(reader))
        .collect::<Result<Vec<_>, _>>()?;
    let if_expiry = (fields > FIELDS).then(|| expiry(reader)).transpose()?;
    Ok(WriteOp {
        key,
        action,
        condition,
        if_expiry: if_expiry.map(IfExpiry),
        seen: has_seen.then_some(seen),
    })
}
