//! The frames of `/kvdb/fleet-checksums/1`, on which a member reports the version vector checksums of its copies.
//!
//! The requester sends nothing. Each frame is one byte, 1 if the frame replaces all earlier ones and else 0, followed by 40 bytes
//! for each copy: the database id and the big-endian checksum. The first frame is complete, and one without copies is a keep-alive.

use std::collections::BTreeMap;

use crdt::DatabaseId;

/// Encodes a frame.
pub fn encode_checksums(is_complete: bool, checksums: &BTreeMap<DatabaseId, u64>) -> Vec<u8> {
    let mut frame = vec![is_complete.into()];
    for (id, checksum) in checksums {
        frame.extend(id.0.into_iter().chain(checksum.to_be_bytes()));
    }
    frame
}

/// Reverses [`encode_checksums`]; `None` if the frame is malformed.
pub fn decode_checksums(frame: &[u8]) -> Option<(bool, BTreeMap<DatabaseId, u64>)> {
    let (flag, entries) = frame.split_first().filter(|(flag, _)| **flag <= 1)?;
    let entry = |bytes: &[u8]| {
        let (id, checksum) = bytes.split_first_chunk()?;
        let checksum = u64::from_be_bytes(checksum.try_into().ok()?);
        Some((DatabaseId(*id), checksum))
    };
    let checksums: Option<_> = entries.chunks(40).map(entry).collect();
    Some((*flag == 1, checksums?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_malformed_ones_are_rejected() {
        let checksums = BTreeMap::from([(DatabaseId([7; 32]), 258), (DatabaseId([8; 32]), 0)]);
        let frame = encode_checksums(true, &checksums);
        assert_eq!(frame[32..42], [7, 0, 0, 0, 0, 0, 0, 1, 2, 8]);
        assert_eq!(decode_checksums(&frame), Some((true, checksums)));
        for malformed in [&[][..], &[2], &frame[..20], &frame[..80]] {
            assert_eq!(decode_checksums(malformed), None);
        }
    }
}
