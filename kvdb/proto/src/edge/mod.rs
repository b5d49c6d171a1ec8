//! Edge replicas with a grant for part of a database. `docs/design/edge.md` states the rules.

mod adds;
pub(crate) mod callers;
pub(crate) mod eviction;
pub(crate) mod excluded;
pub(crate) mod held;
pub(crate) mod image;
mod in_place;
pub(crate) mod missed;
pub(crate) mod omissions;
pub(crate) mod pending;
pub(crate) mod rebase;
pub(crate) mod records;
mod rows;
mod rules;
pub(crate) mod switch;
pub(crate) mod unsent;

/// Fuzzing entry point: checks that each accepted record of a replica has a stable encoding.
#[cfg(feature = "fuzzing")]
pub fn read_any(data: &[u8]) {
    use bytes::Bytes;
    let decoders: [fn(Bytes) -> Result<Bytes, rebase::RebaseError>; 4] = [
        |bytes| Ok(records::CopyRecord::decode(bytes)?.encode()),
        |bytes| Ok(held::Discarded::decode(bytes)?.encode()),
        |bytes| Ok(image::Header::decode(&bytes)?.0.encode()),
        |bytes| {
            Ok(excluded::encode_excluded(&excluded::decode_excluded(
                bytes,
            )?))
        },
    ];
    for again in decoders {
        if let Ok(bytes) = again(Bytes::copy_from_slice(data)) {
            assert_eq!(again(bytes.clone()).ok(), Some(bytes));
        }
    }
}
