//! The payload of a write: `[op, …]`.
//!
//! An op is `[key, value or null, expiry or 0, condition, replica, seq, kind, [replica, seq, …]]`. From protocol level 4, a ninth
//! field is the expiry that the winner must have, or 0 for none.

use bytes::Bytes;
use crdt::internal::{Action, IfExpiry, WriteOp};
use crdt::limits::{MAX_BLOCK_OPS, MAX_OP_SUPERSEDED};
use crdt::{Condition, Expiry, LocalOp, WallTime};

use super::WireError;
use super::codec::{
    Decoded, Field as _, List, Reader, Standard, Tail, VALUE, Writer, encodings, invalid, write_all,
};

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

/// The encoding of an op whose time to live counts from this time.
struct Op(WallTime);

encodings! { |self, op, out, input| Op => WriteOp, 1, write_op(op, self.0, out), read_op(input)?; }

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
    Ok(ops.ok_or(invalid("an op"))?)
}

/// Encodes the ops of a write. Times to live count from `now`, so that every attempt has the same expiry.
pub fn encode_write(ops: &[WriteOp], now: WallTime) -> Bytes {
    let size =
        |op: &WriteOp| OP_BYTES + op.key.as_bytes().len() + op.action.value().map_or(0, Bytes::len);
    let mut out = Writer::with_capacity(ops.iter().map(size).sum());
    write_all(&Op(now), ops.iter(), &mut out);
    out.into_bytes()
}

/// Reverses [`encode_write`].
///
/// # Errors
/// If the bytes are malformed.
pub fn decode_write(bytes: Bytes) -> Result<Vec<WriteOp>, WireError> {
    Ok(List("ops", MAX_BLOCK_OPS, Op(WallTime(0))).decode(bytes)?)
}

fn write_op(op: &WriteOp, now: WallTime, out: &mut Writer) {
    out.array(FIELDS + usize::from(op.if_expiry.is_some()));
    Standard.write(&op.key, out);
    match op.action.value() {
        Some(value) => out.bytes(value),
        None => out.null(),
    };
    let (kind, expiry) = match op.action {
        Action::Put(_, lifetime) => (PUT_OR_DELETE, lifetime.expiry(now)),
        Action::Delete => (PUT_OR_DELETE, None),
        Action::Touch(lifetime) => (TOUCH, lifetime.expiry(now)),
        Action::Update(_) => (UPDATE, None),
    };
    Standard.write(&expiry, out);
    let (condition, dot) = match op.condition {
        None => (0, None),
        Some(Condition::IfAbsent) => (1, None),
        Some(Condition::IfMatch(dot)) => (2, Some(dot)),
    };
    Standard.write(&dot, out.uint(condition));
    let seen = op.seen.as_deref();
    out.uint(kind + seen.map_or(0, |_| SEEN));
    write_all(&Standard, seen.unwrap_or_default().iter(), out);
    Tail(Standard).write(&op.if_expiry.map(|IfExpiry(expiry)| expiry), out);
}

fn read_op(reader: &mut Reader) -> Decoded<WriteOp> {
    let fields = reader.array("an op", FIELDS + 1)?;
    if fields < FIELDS {
        return Err(invalid("an op"));
    }
    let (key, value, until): (_, _, Option<Expiry>) = (Standard, VALUE, Standard).read(reader)?;
    let condition = match (reader.uint("a condition")?, Standard.read(reader)?) {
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
    let limit = if has_seen { MAX_OP_SUPERSEDED } else { 0 };
    let seen = List("dots seen", limit, Standard).read(reader)?;
    let if_expiry = (fields > FIELDS).then(|| Standard.read(reader));
    Ok(WriteOp {
        key,
        action,
        condition,
        if_expiry: if_expiry.transpose()?.map(IfExpiry),
        seen: has_seen.then_some(seen),
    })
}
