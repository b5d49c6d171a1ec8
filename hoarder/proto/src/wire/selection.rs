//! The second frame of `/kvdb/fleet-snapshot/1`: the keys to which a listing is narrowed.
//!
//! Reads selected keys from one snapshot. The request is two frames: a listing (16) as in `/kvdb/fleet-read/1`, of whose options
//! only "keys only" applies, and `[key, …]` with up to 131,072 keys. The responses are those of a listing, with an entry for each
//! key that exists, in the order of the request. Members up to 0.3.0 refuse the protocol.

use std::sync::Arc;

use bytes::Bytes;
use crdt::Key;

use super::WireError;
use super::codec::{Field as _, List, Standard};
use crate::limits::MAX_FRAME_BYTES;

/// Bounds the memory of the decoded keys, however short they are.
const MAX_KEYS: usize = 131_072;
const KEYS: List<Standard> = List("keys", MAX_KEYS, Standard);

/// The frame's body; `None` if the keys do not fit in one frame.
pub fn encode_keys(keys: &[Key]) -> Option<Bytes> {
    let body = KEYS.encode(&std::borrow::Cow::from(keys));
    Some(body).filter(|body| keys.len() <= MAX_KEYS && body.len() <= MAX_FRAME_BYTES)
}

/// Reverses [`encode_keys`].
///
/// # Errors
/// If the bytes are malformed, or name too many keys.
pub fn decode_keys(bytes: Bytes) -> Result<Arc<[Key]>, WireError> {
    Ok(KEYS.decode(bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_up_to_the_limits() {
        let [short, long] = [1, 1_000].map(|len| Key::parse(&format!("/{}", "k".repeat(len))));
        let short = short.unwrap();
        let long = long.unwrap();
        for keys in [vec![short.clone(); MAX_KEYS], vec![long.clone(); 4_000]] {
            let body = encode_keys(&keys).unwrap();
            assert!(decode_keys(body.slice(..body.len() - 1)).is_err());
            assert!(*decode_keys(body).unwrap() == *keys);
        }
        assert_eq!(encode_keys(&vec![short; MAX_KEYS + 1]), None);
        assert_eq!(encode_keys(&vec![long; 5_000]), None);
    }
}
