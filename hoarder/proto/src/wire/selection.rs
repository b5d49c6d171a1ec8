//! The second frame of `/kvdb/fleet-snapshot/1`: the keys to which a listing is narrowed.

use std::sync::Arc;

use bytes::Bytes;
use crdt::Key;
use crdt::codec::cbor::{Reader, Writer};

use super::WireError;
use super::payload::key;
use crate::limits::MAX_FRAME_BYTES;

/// Bounds the memory of the decoded keys, however short they are.
const MAX_KEYS: usize = 131_072;

/// The frame's body; `None` if the keys do not fit in one frame.
pub fn encode_keys(keys: &[Key]) -> Option<Bytes> {
    let mut writer = Writer::default();
    writer.array(keys.len());
    for key in keys {
        writer.text(key.as_str());
    }
    Some(writer.into_bytes()).filter(|body| keys.len() <= MAX_KEYS && body.len() <= MAX_FRAME_BYTES)
}

/// Reverses [`encode_keys`].
///
/// # Errors
/// If the bytes are malformed, or name too many keys.
pub fn decode_keys(bytes: Bytes) -> Result<Arc<[Key]>, WireError> {
    let mut reader = Reader::new(bytes);
    let keys = (0..reader.array("keys", MAX_KEYS)?).map(|_| key(&mut reader));
    let keys = keys.collect::<Result<_, _>>()?;
    reader.finish()?;
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_up_to_the_limits() {
        let [short, long] = [1, 1_000].map(|len| Key::parse(&format!("/{}", "k".repeat(len))));
        let (short, long) = (short.unwrap(), long.unwrap());
        for keys in [vec![short.clone(); MAX_KEYS], vec![long.clone(); 4_000]] {
            let body = encode_keys(&keys).unwrap();
            assert!(decode_keys(body.slice(..body.len() - 1)).is_err());
            assert!(*decode_keys(body).unwrap() == *keys);
        }
        assert_eq!(encode_keys(&vec![short; MAX_KEYS + 1]), None);
        assert_eq!(encode_keys(&vec![long; 5_000]), None);
    }
}
