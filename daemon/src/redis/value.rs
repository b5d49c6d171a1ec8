//! The stored form of strings and hashes.
//!
//! A hash is one value, so that it has one dot and one expiry, and no merge can give a key two types. It starts with [`TAG`]. A
//! string is stored as it is, unless it starts with that tag too.

use bytes::Bytes;

/// Not UTF-8, and too long to occur by chance.
const TAG: &[u8] = b"\xffkvdb/redis\0\xc1";
const STRING: u8 = b's';
const HASH: u8 = b'h';
pub(super) const EMPTY_HASH_BYTES: usize = TAG.len() + 1;

/// In the order of insertion.
pub(super) type Fields<'a> = Vec<HashField<'a>>;

/// One field of a hash.
#[derive(Debug, PartialEq)]
pub(super) struct HashField<'a> {
    pub(super) name: &'a [u8],
    pub(super) value: &'a [u8],
}

fn body(stored: &[u8], kind: u8) -> Option<&[u8]> {
    stored.strip_prefix(TAG)?.strip_prefix(&[kind])
}

pub(super) fn is_hash(stored: &[u8]) -> bool {
    body(stored, HASH).is_some()
}

pub(super) fn type_name(stored: &[u8]) -> &'static str {
    if is_hash(stored) { "hash" } else { "string" }
}

pub(super) fn encode_string(text: &Bytes) -> Bytes {
    if text.starts_with(TAG) {
        [TAG, &[STRING], text].concat().into()
    } else {
        text.clone()
    }
}

/// `None` for a hash.
pub(super) fn decode_string(stored: Bytes) -> Option<Bytes> {
    match body(&stored, STRING) {
        Some(text) => Some(stored.slice_ref(text)),
        None => Some(stored).filter(|it| !is_hash(it)),
    }
}

/// Names and values alternate, each after its length in four big-endian bytes.
pub(super) fn encode_hash(fields: &Fields<'_>) -> Bytes {
    let mut stored = [TAG, &[HASH]].concat();
    for part in fields.iter().flat_map(|field| [field.name, field.value]) {
        stored.extend_from_slice(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
        stored.extend_from_slice(part);
    }
    stored.into()
}

/// What a field adds to the stored form.
pub(super) fn field_size(name: &[u8], value: &[u8]) -> usize {
    2 * size_of::<u32>() + name.len() + value.len()
}

/// `None` for a string or a corrupt hash.
pub(super) fn decode_hash(stored: &[u8]) -> Option<Fields<'_>> {
    fn part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = u32::from_be_bytes(rest.split_off(..4)?.try_into().ok()?);
        rest.split_off(..length as usize)
    }
    let mut rest = body(stored, HASH)?;
    let mut fields = Fields::new();
    while !rest.is_empty() {
        fields.push(HashField {
            name: part(&mut rest)?,
            value: part(&mut rest)?,
        });
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_hash_is_stable_and_no_string_is_taken_for_one() {
        let fields = vec![HashField {
            name: b"f",
            value: b"",
        }];
        let stored = encode_hash(&fields);
        assert_eq!(stored, &b"\xffkvdb/redis\0\xc1h\0\0\0\x01f\0\0\0\0"[..]);
        assert_eq!(stored.len(), EMPTY_HASH_BYTES + field_size(b"f", b""));
        assert_eq!(decode_hash(&stored), Some(fields));
        assert_eq!(decode_hash(&stored[..stored.len() - 1]), None);
        for text in [encode_string(&stored), stored] {
            assert_eq!(decode_string(encode_string(&text)), Some(text));
        }
    }
}
