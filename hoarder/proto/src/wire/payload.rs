//! Call payloads: the requests to a holder's store and their results.

use bytes::Bytes;
use crdt::limits::MAX_BLOCK_OPS;
use crdt::{Dot, Key, OpOutcome, WriteRefusal};
use kvdb_proto::{Entry, WriteError};
use thiserror::Error;

use super::WireError;
use super::codec::{
    Blob, Field as _, List, Messages as _, Nested, OneOf, Standard, VALUE, Valid, encodings,
    invalid, messages, records,
};
use crate::barrier::Refused;
use crate::limits::{MAX_HOLDERS, MAX_REASON_BYTES};

/// Why a write was refused. Nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The store refused the write, as it would on a standalone node.
    #[error(transparent)]
    Write(#[from] WriteRefusal),
    /// A queue is full; retry later.
    #[error("{cause}")]
    Busy {
        /// The queue and its limit.
        cause: String,
    },
    /// Too few holders are ready, and none is joining.
    #[error("the write requires {needed} holders, with only {ready} ready")]
    NotEnoughHolders {
        /// Ready holders.
        ready: u64,
        /// The number of acknowledgements requested.
        needed: u8,
    },
    /// The write requires more acknowledgements than the database has holders.
    #[error("the write requires {needed} holders, but the database has {holders}")]
    MoreThanHolders {
        /// The number of acknowledgements requested.
        needed: u8,
        /// The database's holder count N.
        holders: u8,
    },
    /// The history is full, or too many holders lack disk space.
    #[error("{cause}")]
    Full {
        /// What is full, with the limit.
        cause: String,
    },
    /// The request could not be decoded.
    #[error("{cause}")]
    Malformed {
        /// What is wrong with it.
        cause: String,
    },
}

impl Refusal {
    /// Converts a store error if it guarantees that nothing was written and that other holders would also refuse.
    #[must_use]
    pub fn of(error: &WriteError) -> Option<Self> {
        let cause = error.to_string();
        match error {
            // Another holder may already have the outcome, or may be able to seal the block.
            WriteError::Refused(WriteRefusal::Arriving { .. } | WriteRefusal::Block(_)) => None,
            WriteError::Refused(refusal) => Some(Self::Write(refusal.clone())),
            WriteError::QueueFull { .. } => Some(Self::Busy { cause }),
            WriteError::HistoryFull { .. } => Some(Self::Full { cause }),
            _ => None,
        }
    }

    /// The payload's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(bytes)?)
    }
}

messages! { Refusal:
    0 (Self::Write(WriteRefusal::Condition { key, current })) [key, current]
    1 (Self::Write(WriteRefusal::BatchTooLarge { bytes })) [bytes: "a size"]
    2 (Self::Busy { cause }) [cause: Cause]
    3 (Self::NotEnoughHolders { ready, needed }) [ready: "ready holders", needed: HOLDERS]
    4 (Self::MoreThanHolders { needed, holders }) [needed: HOLDERS, holders: HOLDERS]
    5 (Self::Full { cause }) [cause: Cause]
    6 (Self::Malformed { cause }) [cause: Cause]
    7 (Self::Write(WriteRefusal::TooManySiblings { key })) [key]
    8 (Self::Write(WriteRefusal::TooManyOps { ops })) [ops: "a size"]
    9 (Self::Write(WriteRefusal::ValueTooLarge { bytes })) [bytes: "a size"]
    10 (Self::Write(WriteRefusal::TooManySeen { dots })) [dots: "a size"]
    11 (Self::Write(WriteRefusal::Unsettled { dot, age_ms })) [dot, age_ms: "an age"]
    12 (Self::Write(WriteRefusal::NeedsAgreement)) []
    else Self::Write(other) => Self::Malformed { cause: other.to_string() }
}

/// A text, truncated to its limit.
pub(super) struct Cause;
const HOLDERS: Valid<&str, u8> = Valid("a number of holders", "holders", |it| *it <= MAX_HOLDERS);

encodings! { |self, value, out, input|
    Cause => String, 1,
        out.bytes(value.as_bytes().get(..MAX_REASON_BYTES).unwrap_or(value.as_bytes())),
        String::from_utf8_lossy(&input.bytes("a cause", MAX_REASON_BYTES)?).into_owned();
}

impl From<WireError> for Refusal {
    fn from(error: WireError) -> Self {
        let cause = error.to_string();
        Self::Malformed { cause }
    }
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::NotEnoughHolders { ready, needed } => Self::NotEnoughHolders {
                ready: ready as u64,
                needed,
            },
            Refused::MoreThanHolders { needed, holders } => {
                Self::MoreThanHolders { needed, holders }
            }
            Refused::TooManyWaiting => Self::Busy {
                cause: refused.to_string(),
            },
        }
    }
}

const OUTCOMES: [OpOutcome; 6] = [
    OpOutcome::Put,
    OpOutcome::Deleted,
    OpOutcome::Absent,
    OpOutcome::Overridden,
    OpOutcome::Replaced,
    OpOutcome::Repeated,
];
const OUTCOME_LIST: List<OneOf<OpOutcome>> =
    List("outcomes", MAX_BLOCK_OPS, OneOf("an outcome", &OUTCOMES));

/// The outcomes of the most common write, encoded.
const ONE_PUT: &[u8] = &[0x81, 0];

/// Encodes the outcome of each op of a write.
pub fn encode_outcomes(outcomes: &[OpOutcome]) -> Bytes {
    if outcomes == [OpOutcome::Put] {
        return Bytes::from_static(ONE_PUT);
    }
    OUTCOME_LIST.encode(&std::borrow::Cow::from(outcomes))
}

/// Reverses [`encode_outcomes`].
///
/// # Errors
/// If the bytes are malformed.
pub fn decode_outcomes(bytes: Bytes) -> Result<Vec<OpOutcome>, WireError> {
    Ok(OUTCOME_LIST.decode(bytes)?)
}

/// The payload of a read of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Get {
    /// The key.
    pub key: Key,
    /// A dot that the holder must have merged before it reads.
    pub at: Option<Dot>,
    /// How long the holder waits for `at`, in milliseconds.
    pub wait_ms: u64,
}

records! { Get [] "a read" [key, at, wait_ms: "a time"]; }

impl Get {
    /// The payload's bytes.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Standard.decode(bytes)?)
    }
}

/// `[replica, seq, stamp, expiry or 0, siblings, value]`.
const ENTRY: Nested<((Standard, Standard, Standard), &str, Blob)> = Nested(
    "an entry",
    ((Standard, Standard, Standard), "siblings", VALUE),
);

/// Encodes the result of a read, without its key.
pub fn encode_entry(entry: &Entry) -> Bytes {
    let version = (entry.dot, entry.stamp, entry.expiry);
    ENTRY.encode(&(version, entry.siblings, entry.value.clone()))
}

/// Reverses [`encode_entry`].
///
/// # Errors
/// If the bytes are malformed.
pub fn decode_entry(key: &Key, bytes: Bytes) -> Result<Entry, WireError> {
    let ((dot, stamp, expiry), siblings, value): (_, _, Bytes) = ENTRY.decode(bytes)?;
    let len = u32::try_from(value.len()).map_err(|_| invalid("a value"))?;
    Ok(Entry {
        key: key.clone(),
        value,
        len,
        dot,
        stamp,
        expiry,
        siblings,
    })
}

#[cfg(test)]
mod tests {
    use crdt::{Change, Condition, LocalOp, ReplicaId, Terms};
    use crdt::{Expiry, Stamp};

    use super::*;
    use crate::wire::{decode_ops, encode_ops};

    fn dot(seq: u64) -> Dot {
        Dot {
            replica: ReplicaId([7; 16]),
            seq,
        }
    }

    fn ops() -> Vec<LocalOp> {
        let key = Key::parse("/a").unwrap();
        let put = |expiry| Change::Put {
            value: Bytes::from_static(b"v"),
            expiry,
        };
        let with = |condition, seen| Some(Box::new(Terms { condition, seen }));
        vec![
            LocalOp::new(key.clone(), put(None)),
            LocalOp::new(key.clone(), put(Expiry::at_unix_ms(9))),
            LocalOp::new(key.clone(), Change::Tombstone),
            LocalOp {
                key: key.clone(),
                change: put(None),
                terms: with(Some(Condition::IfAbsent), None),
            },
            LocalOp {
                key: key.clone(),
                change: Change::Tombstone,
                terms: with(Some(Condition::IfMatch(dot(3))), Some(vec![])),
            },
            LocalOp {
                key,
                change: put(None),
                terms: with(None, Some(vec![dot(1), dot(300)])),
            },
        ]
    }

    fn no_cut_is_read<T>(bytes: &Bytes, decode: impl Fn(Bytes) -> Result<T, WireError>) {
        for end in 0..bytes.len() {
            assert!(decode(bytes.slice(..end)).is_err(), "cut at {end}");
        }
        assert!(decode([bytes.as_ref(), &[0]].concat().into()).is_err());
    }

    #[test]
    fn writes_have_golden_bytes_and_round_trip() {
        let bytes = encode_ops(&ops()[..1]);
        assert_eq!(
            bytes.as_ref(),
            b"\x81\x88\x62/a\x41v\x00\x00\x40\x00\x00\x80"
        );
        let bytes = encode_ops(&ops());
        assert_eq!(decode_ops(bytes.clone()), Ok(ops()));
        no_cut_is_read(&bytes, decode_ops);
    }

    #[test]
    fn reads_outcomes_and_refusals_round_trip() {
        let key = Key::parse("/a").unwrap();
        let mut all = vec![encode_ops(&ops()), encode_outcomes(&OUTCOMES)];
        for at in [None, Some(dot(4))] {
            let get = Get {
                key: key.clone(),
                at,
                wait_ms: 5,
            };
            assert_eq!(Get::decode(get.encode()), Ok(get.clone()));
            no_cut_is_read(&get.encode(), Get::decode);
            all.push(get.encode());
        }
        assert_eq!(
            decode_outcomes(encode_outcomes(&OUTCOMES)),
            Ok(OUTCOMES.to_vec())
        );
        assert!(decode_outcomes(Bytes::from_static(b"\x81\x06")).is_err());
        let value = Bytes::from_static(b"v");
        let entry = Entry {
            key: key.clone(),
            value,
            len: 1,
            dot: dot(2),
            stamp: Stamp(5),
            expiry: Expiry::at_unix_ms(7),
            siblings: 2,
        };
        let bytes = encode_entry(&entry);
        assert_eq!(decode_entry(&key, bytes.clone()), Ok(entry));
        no_cut_is_read(&bytes, |bytes| decode_entry(&key, bytes));
        all.push(bytes);
        let cause = "x".to_owned();
        for refusal in [
            WriteRefusal::Condition {
                key: key.clone(),
                current: Some(dot(1)),
            }
            .into(),
            WriteRefusal::Condition {
                key: key.clone(),
                current: None,
            }
            .into(),
            WriteRefusal::TooManySiblings { key }.into(),
            WriteRefusal::BatchTooLarge { bytes: 1 }.into(),
            WriteRefusal::TooManyOps { ops: 2 }.into(),
            WriteRefusal::ValueTooLarge { bytes: 300 }.into(),
            WriteRefusal::TooManySeen { dots: 70_000 }.into(),
            Refusal::Busy {
                cause: cause.clone(),
            },
            Refusal::NotEnoughHolders {
                ready: 1,
                needed: 2,
            },
            Refusal::MoreThanHolders {
                needed: 3,
                holders: 2,
            },
            Refusal::Full {
                cause: cause.clone(),
            },
            Refusal::Malformed { cause },
        ] {
            assert_eq!(Refusal::decode(refusal.encode()), Ok(refusal.clone()));
            all.push(refusal.encode());
            no_cut_is_read(&refusal.encode(), Refusal::decode);
        }
        crate::testing::assert_pinned(&all, "9f4d4151e9f53aca");
        let long = Refusal::Busy {
            cause: "ä".repeat(MAX_REASON_BYTES),
        };
        assert!(Refusal::decode(long.encode()).is_ok());
    }
}
