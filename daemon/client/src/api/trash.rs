//! The trash and undo.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::encoding::{Encoding, EncodingError};

/// A value that the node has lost.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LostValue {
    /// Identifies, on this node, the batch or prefix deletion that removed the value; an undo takes it. A later change has a greater text.
    pub change: String,
    /// The dot of the write that stored the value.
    pub dot: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<Encoding>,
    pub key: String,
    /// The value's length in bytes.
    pub length: u32,
    /// `deleted`, `replaced`, or `expiring` if a touch gave the value an expiry.
    pub loss: String,
    /// When this node lost it, in Unix ms by its own clock.
    pub lost_ms: u64,
    /// The peer id of the node that removed it. Null if this node learned of the loss from a snapshot.
    pub remover: Option<String>,
    /// That node's name, if it is known.
    pub remover_name: Option<String>,
    /// Absent with `keys_only`, in a dry run, or if the node no longer has the bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// When it was written, in Unix ms by its writer's clock.
    #[serde(default)]
    pub written_ms: u64,
}

impl LostValue {
    /// Decodes the value, if the record has it.
    ///
    /// # Errors
    /// The value is not in its stated encoding.
    pub fn bytes(&self) -> Result<Option<Vec<u8>>, EncodingError> {
        let encoded = self.encoding.zip(self.value.clone());
        encoded
            .map(|(encoding, text)| encoding.decode(text))
            .transpose()
    }
}

/// A page of a database's trash, in key order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TrashPage {
    /// Only on the first page; as in the node's status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub available_bytes: Option<u64>,
    pub entries: Vec<LostValue>,
    /// Pass it as `after` to continue. Null on the last page.
    pub next: Option<String>,
    /// The time on the clock that dates the losses, in Unix ms.
    pub time_ms: u64,
}

/// The size of a node's trash, over all its databases.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TrashStatus {
    /// The size of a delete that the trash is sure to hold; 0 while a disk is short of space.
    pub available_bytes: u64,
    /// Each entry counts its value, twice its key, and 160 bytes.
    pub bytes: u64,
    pub entries: u64,
    pub limit_bytes: u64,
    /// When the oldest entry was lost, in Unix ms. Null if the trash is empty.
    pub oldest_ms: Option<u64>,
}

/// The result of emptying a database's trash.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TrashEmptied {
    /// The number of values.
    pub erased: u64,
}

/// The result of an undo. It is empty if the trash had no matching value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Undone {
    /// The trash may lack losses of that time or change, as after an eviction, a purge or a catch-up, so keys may be missing or have older
    /// values.
    pub incomplete: bool,
    /// The keys for which the trash also has a different value, lost with or after the one that the undo chose.
    pub other_values: Vec<String>,
    /// The number of keys that got their value back.
    pub restored: u64,
    /// The keys that were left with another value, or with none.
    pub skipped: Vec<SkippedKey>,
    /// The number of keys that already had their value.
    pub unchanged: u64,
    /// In a dry run, the values that would return. A file is one entry.
    #[serde(default)]
    pub would_restore: Vec<LostValue>,
}

/// The result of one request of an undo, which covers up to 1,000 keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UndoPage {
    /// Unless it is null, the undo is incomplete: repeat the request with this as `after`.
    pub next: Option<String>,
    #[serde(flatten)]
    pub undone: Undone,
}

/// A key that an undo did not restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SkippedKey {
    pub key: String,
    /// `has_value`, `changed` if it was written during the undo, `value_missing` if the trash no longer has the bytes, or `too_new` if it
    /// has no value from before the undo's time.
    pub reason: String,
}
