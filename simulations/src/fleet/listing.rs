//! What a read has returned, in the one format that the checkers read: the versions of a key, or of all keys below it.
//!
//! Gets and the reads of the `readers` directive use the real encodings, and their clients convert the result. The other reads are
//! calls with a path as their request and this format as their response, so that every scenario checks siblings and listings.

use bytes::Bytes;
use crdt::{Dot, Key, ReplicaId};
use kvdb_proto::list::Entry;

/// One live value of a key.
#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub(crate) key: Key,
    pub(crate) dot: Dot,
    pub(crate) value: Bytes,
    /// The key may have other values that the response omits.
    pub(crate) hides_siblings: bool,
}

impl From<Entry> for Version {
    fn from(winner: Entry) -> Self {
        Self {
            key: winner.key,
            dot: winner.dot,
            value: winner.value,
            hides_siblings: winner.siblings > 1,
        }
    }
}

/// Whether a read of `path` returns `key`.
pub(crate) fn covers(path: &Key, key: &Key) -> bool {
    key.as_str()
        .strip_prefix(path.as_str())
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// One line per version. Simulated clients write text without whitespace.
pub(crate) fn encode(versions: &[Version]) -> Bytes {
    let line = |Version {
                    key,
                    dot,
                    value,
                    hides_siblings,
                }: &Version| {
        format!(
            "{} {:x} {} {} {hides_siblings}",
            key.as_str(),
            u128::from_be_bytes(dot.replica.0),
            dot.seq,
            String::from_utf8_lossy(value)
        )
    };
    versions
        .iter()
        .map(line)
        .collect::<Vec<_>>()
        .join("\n")
        .into()
}

pub(crate) fn decode(payload: &[u8]) -> Option<Vec<Version>> {
    let version = |line: &str| {
        let mut fields = line.split(' ');
        let key = Key::parse(fields.next()?).ok()?;
        let replica = ReplicaId(u128::from_str_radix(fields.next()?, 16).ok()?.to_be_bytes());
        let dot = Dot {
            replica,
            seq: fields.next()?.parse().ok()?,
        };
        Some(Version {
            key,
            dot,
            value: fields.next()?.to_owned().into(),
            hides_siblings: fields.next()?.parse().ok()?,
        })
    };
    std::str::from_utf8(payload)
        .ok()?
        .lines()
        .map(version)
        .collect()
}
