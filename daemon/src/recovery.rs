//! The JSON documents of `/v1/fleet/recovery`, shared by the server and the command line.

use serde::{Deserialize, Serialize};

/// The body of a `POST`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Request {
    /// The members that may be forgotten.
    pub(crate) forget: Vec<String>,
}

/// The response; see [`hoarder::recovery::Plan`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) state: State,
    pub(crate) majority_lost: bool,
    pub(crate) present: Vec<String>,
    pub(crate) forget: Vec<String>,
    pub(crate) databases: Vec<Database>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    NoChanges,
    Planned,
    Applied,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Database {
    pub(crate) name: String,
    pub(crate) holders: u8,
    pub(crate) durability: String,
    pub(crate) trusted: Vec<TrustedCopy>,
    pub(crate) lost: Vec<String>,
    pub(crate) risk: Risk,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TrustedCopy {
    pub(crate) peer_id: String,
    pub(crate) kind: String,
    pub(crate) blocks: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Risk {
    UnconfirmedWrites,
    ConfirmedWrites,
    NoCopy,
}
