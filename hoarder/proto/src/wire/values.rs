//! The encodings of the values that several messages contain.

use crdt::limits::{MAX_KEY_BYTES, MAX_UINT};
use crdt::{DatabaseId, Dot, Expiry, Key, ReplicaId, RequestId, Stamp, VersionVector, WallTime};
use kvdb_proto::PeerId;

use super::codec::{Blob, Reader, Standard, Writer, encodings};
use super::{
    WireError, database, epoch, flag, invalid, number, optional_peer, peer, peers, store, vv,
    write_optional_peer, write_peers, write_vv,
};
use crate::limits::MAX_CALL_BYTES;
use crate::{Epoch, StoreId};

pub(super) const PAYLOAD: Blob = Blob("a payload", MAX_CALL_BYTES);

/// A named number that saturates at the largest one that can be decoded.
pub(super) struct Capped(pub &'static str);

encodings! { |self, value, out, input|
    &'static str => bool, 1, out.uint((*value).into()), flag(input, self)?;
    &'static str => u8, 1, out.uint((*value).into()), number(input, self)?;
    &'static str => u32, 1, out.uint((*value).into()), number(input, self)?;
    &'static str => u64, 1, out.uint(*value), input.uint(self)?;
    &'static str => usize, 1, out.uint(*value as u64), number(input, self)?;
    &'static str => WallTime, 1, out.uint(value.0), WallTime(input.uint(self)?);
    &'static str => ReplicaId, 1, out.bytes(&value.0), ReplicaId(input.bytes_of(self)?);
    {const N: usize} &'static str => [u8; N], 1, out.bytes(value), input.bytes_of(self)?;

    Capped => u64, 1, out.uint(MAX_UINT.min(*value)), input.uint(self.0)?;
    Capped => usize, 1, self.write(&(*value as u64), out), number(input, self.0)?;
    Capped => Stamp, 1, self.write(&value.0, out), Stamp(input.uint(self.0)?);
    // One more than the number, and 0 for none.
    Capped => Option<usize>, 1,
        self.write(&value.map_or(0, |it| (it as u64).saturating_add(1)), out),
        number::<usize>(input, self.0)?.checked_sub(1);

    Standard => DatabaseId, 1, out.bytes(&value.0), database(input)?;
    Standard => StoreId, 1, out.bytes(&value.0), store(input)?;
    Standard => Epoch, 1, out.bytes(&value.0), epoch(input)?;
    Standard => RequestId, 1, out.bytes(&value.0), RequestId(input.bytes_of("a request id")?);
    Standard => Stamp, 1, out.uint(value.0), Stamp(input.uint("a stamp")?);
    Standard => Key, 1, out.text(value.as_str()), key(input)?;
    Standard => Option<Expiry>, 1, out.uint(value.map_or(0, Expiry::unix_ms)), expiry(input)?;
    Standard => VersionVector, 1, write_vv(out, value), vv(input)?;
    Standard => Dot, 2, write_optional_dot(out, Some(*value)), dot(input)?;
    Standard => Option<Dot>, 2, write_optional_dot(out, *value), optional_dot(input)?;
    Standard => PeerId, 1, write_optional_peer(out, Some(value)), peer(input)?;
    Standard => Option<PeerId>, 1, write_optional_peer(out, value.as_ref()), optional_peer(input)?;
    Standard => Vec<PeerId>, 1, write_peers(out, value), peers(input)?;
}

pub(super) fn key(reader: &mut Reader) -> Result<Key, WireError> {
    Key::from_normal(&reader.text("a key", MAX_KEY_BYTES)?).map_err(|_| invalid("a key"))
}

/// A dot as replica and seq, or the empty string and 0 for none.
pub(super) fn write_optional_dot(writer: &mut Writer, dot: Option<Dot>) {
    match dot {
        Some(dot) => writer.bytes(&dot.replica.0).uint(dot.seq),
        None => writer.bytes(&[]).uint(0),
    };
}

pub(super) fn optional_dot(reader: &mut Reader) -> Result<Option<Dot>, WireError> {
    let (replica, seq) = (reader.bytes("a replica", 16)?, reader.uint("a seq")?);
    match (<[u8; 16]>::try_from(replica.as_ref()), seq) {
        (Err(_), 0) if replica.is_empty() => Ok(None),
        (Ok(replica), 1..) => Ok(Some(Dot {
            replica: ReplicaId(replica),
            seq,
        })),
        _ => Err(invalid("a dot")),
    }
}

pub(super) fn dot(reader: &mut Reader) -> Result<Dot, WireError> {
    optional_dot(reader)?.ok_or(invalid("a dot"))
}

/// In milliseconds since 1970, or 0 for none.
pub(super) fn expiry(reader: &mut Reader) -> Result<Option<Expiry>, WireError> {
    match reader.uint("an expiry")? {
        0 => Ok(None),
        at => Expiry::at_unix_ms(at).map(Some).ok_or(invalid("an expiry")),
    }
}
