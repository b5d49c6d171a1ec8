//! Write results, listings, siblings, watch events and waits.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Written;
use crate::encoding::Encoding;
use crate::problem::Problem;
use crate::records::End;

/// The response to a successful write. It also has `"shared": true` if it took a lock in a database that standalone peers share.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WriteResponse {
    #[serde(flatten)]
    pub written: Written,
    /// Fleet only: the durability requested, or else the database's default at the time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
}

/// A key in a listing, and the data of a `put` event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyRecord {
    pub dot: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<Encoding>,
    /// Unix time in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    pub key: String,
    /// The length of the value in bytes.
    pub length: u32,
    /// The number of live values at the key.
    pub siblings: usize,
    pub stamp: String,
    /// Absent with `keys_only`, and if the value is too long for an event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// All live values at a key, winner first.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Siblings {
    pub key: String,
    pub siblings: Vec<Sibling>,
}

/// One of the concurrent values at a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Sibling {
    /// The peer id of the writer, if known.
    pub author: Option<String>,
    pub dot: String,
    pub encoding: Encoding,
    pub expires_ms: Option<u64>,
    pub stamp: String,
    pub value: String,
}

/// A completed wait for a write or a peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Waited {
    pub covered: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dot: Option<String>,
    /// The nodes that have the write on disk, if the request gave `holders`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
}

/// Why a watch was reset or ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Reason {
    pub reason: String,
}

/// A line of a listing. The listing is complete only if its last line is `end`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum ListLine {
    Key(KeyRecord),
    Prefix { prefix: String },
    End { end: End },
    Error { error: Problem },
}

/// Part of a listing, as one document.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ListPage {
    pub keys: Vec<KeyRecord>,
    /// Pass this as `after` to get the next page.
    pub next: Option<String>,
    /// The common prefixes of a listing with a delimiter.
    pub prefixes: Vec<String>,
}

/// The data of a server-sent event. The event's type is the variant's name in lower case.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
#[serde(untagged)]
pub enum WatchData {
    Put(KeyRecord),
    Delete(DeletedKey),
    Listed { count: u64 },
    Reset(Reason),
    End { end: Reason },
    Error { error: Problem },
}

/// A key that was deleted or has expired.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
// Without this, the data of a `put` event would also match the schema.
#[serde(deny_unknown_fields)]
pub struct DeletedKey {
    pub key: String,
}
