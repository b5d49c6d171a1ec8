//! Problem documents (RFC 9457): the error format of the HTTP API, shared by server and client.

use crdt::KeyError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::limits;

/// The fixed set of stable, machine-readable error codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// The path, query or body is invalid for the route.
    BadRequest,
    /// The percent-encoding is malformed or does not decode to UTF-8.
    BadEncoding,
    /// The key or prefix is invalid.
    BadKey,
    /// The regular expression is invalid or too large.
    BadPattern,
    /// The database name is invalid.
    BadDatabaseName,
    /// The server does not support this precondition.
    ConditionUnsupported,
    /// The precondition failed; `current` is the dot of the key's current value.
    ConditionFailed,
    /// The bearer token is missing, unknown, revoked or expired.
    Unauthorized,
    /// The token lacks the scope, or is limited to another database or prefix.
    Forbidden,
    /// The `Host` header does not name this server.
    HostRefused,
    /// The `Origin` header names another machine.
    OriginRefused,
    /// No such route.
    RouteNotFound,
    /// No such database.
    DatabaseNotFound,
    /// The key is absent.
    KeyNotFound,
    /// The route does not take this method.
    MethodNotAllowed,
    /// The body did not arrive in time.
    BodyTimeout,
    /// The key is too long.
    KeyTooLong,
    /// The value is too long.
    ValueTooLong,
    /// The batch has too many ops or bytes.
    BatchTooLarge,
    /// An op names too many dots as seen.
    TooManySeen,
    /// The key has too many siblings written by this node.
    TooManySiblings,
    /// The body is too long for the route.
    BodyTooLong,
    /// The query string is too long.
    QueryTooLong,
    /// The write queue stayed full.
    QueueFull,
    /// Too many listings at once.
    TooManyStreams,
    /// Too many databases are open.
    TooManyDatabases,
    /// Too many watches at once.
    TooManyWatchers,
    /// The watch token is older than the retained history.
    TooOld,
    /// A read failed.
    ReadFailed,
    /// The database is corrupt. Other databases are unaffected.
    DatabaseDamaged,
    /// Another part of the server failed.
    Internal,
    /// The peer is not connected, or does not have the database open.
    PeerNotConnected,
    /// The repair would discard writes that exist only on this node.
    WouldLose,
    /// The repair failed and left the replica unchanged.
    RepairFailed,
    /// The replica is being replaced by a peer's.
    Repairing,
    /// Another node already committed this request, and its block is still replicating.
    RequestArriving,
    /// A peer could not be dialled.
    DialFailed,
    /// The database or the node is closed.
    Closed,
    /// An earlier commit failed; the store rejects writes until it is reopened.
    Poisoned,
    /// The commit failed: the write may exist.
    CommitFailed,
    /// The awaited write did not reach this node before the timeout.
    NotCovered,
    /// Too few nodes had the write on disk before the timeout.
    NotHeld,
    /// The operation needs peers, but networking is disabled.
    NoNetwork,
    /// This node is behind a peer, or has not completed an anti-entropy round yet.
    NotCaughtUp,
    /// The database was dropped during the request.
    Dropped,
    /// The disk is full.
    DiskFull,
    /// Under-replicated history, which cannot be compacted, has reached its limit.
    HistoryFull,
    /// The database's data directory could not be opened.
    DirectoryUnavailable,
    /// Another backup is under way.
    BackupBusy,
    /// The backup failed. Earlier backups are intact.
    BackupFailed,
    /// This node is not a fleet member.
    NoFleet,
    /// There is no such member or invitation.
    NoMember,
    /// The database already exists with different settings.
    DatabaseExists,
    /// The operation must run on a holder of the database, and this node is not one.
    NotHeldHere,
    /// The write is committed, but too few holders acknowledged it before the deadline.
    Unconfirmed,
    /// Too few holders are ready.
    NotEnoughHolders,
    /// No ready holder was reached, or this node does not know the fleet yet.
    NotReady,
    /// Between members: the sender's view of the fleet is out of date.
    StaleView,
    /// The holder did not respond; the write may exist.
    NoAnswer,
    /// A registry change is committed, but did not reach a majority before the deadline.
    RegistryUnconfirmed,
}

/// Whether the write of a failed request exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Nothing was written.
    NotWritten,
    /// The write may exist.
    MaybeWritten,
    /// The write exists.
    Written,
}

impl Code {
    /// The HTTP status and fixed title of this code.
    pub fn status(self) -> (u16, &'static str) {
        match self {
            Self::BadRequest => (400, "Malformed request"),
            Self::BadEncoding => (400, "Malformed percent-encoding"),
            Self::BadKey => (400, "Invalid key"),
            Self::BadPattern => (400, "Invalid regular expression"),
            Self::BadDatabaseName => (400, "Invalid database name"),
            Self::ConditionUnsupported => (501, "The condition is not supported"),
            Self::ConditionFailed => (412, "The condition does not hold"),
            Self::Unauthorized => (401, "A token is needed"),
            Self::Forbidden => (403, "The token lacks the scope"),
            Self::HostRefused => (403, "Foreign Host"),
            Self::OriginRefused => (403, "Foreign Origin"),
            Self::RouteNotFound => (404, "No such route"),
            Self::DatabaseNotFound => (404, "No such database"),
            Self::KeyNotFound => (404, "No such key"),
            Self::MethodNotAllowed => (405, "Method not allowed"),
            Self::BodyTimeout => (408, "The body took too long"),
            Self::KeyTooLong => (413, "The key is too long"),
            Self::ValueTooLong => (413, "The value is too long"),
            Self::BatchTooLarge => (413, "The batch is too large"),
            Self::TooManySeen => (413, "Too many seen dots"),
            Self::TooManySiblings => (409, "Too many values at one key"),
            Self::BodyTooLong => (413, "The body is too long"),
            Self::QueryTooLong => (414, "The query is too long"),
            Self::QueueFull => (429, "The write queue is full"),
            Self::TooManyStreams => (429, "Too many listings at once"),
            Self::TooManyDatabases => (429, "Too many databases are open"),
            Self::TooManyWatchers => (429, "Too many watches at once"),
            Self::TooOld => (410, "The token is too old"),
            Self::ReadFailed => (500, "A read failed"),
            Self::DatabaseDamaged => (500, "The database is corrupt"),
            Self::Internal => (500, "Internal error"),
            Self::PeerNotConnected => (503, "The peer is not connected"),
            Self::WouldLose => (409, "The repair would lose writes"),
            Self::RepairFailed => (503, "The repair failed"),
            Self::Repairing => (503, "The database is being repaired"),
            Self::RequestArriving => (503, "The original write is still replicating"),
            Self::DialFailed => (502, "The peer cannot be reached"),
            Self::Closed => (503, "Closed"),
            Self::BackupBusy => (409, "Another backup is under way"),
            Self::BackupFailed => (500, "The backup failed"),
            Self::DirectoryUnavailable => (503, "A data directory could not be opened"),
            Self::NotCaughtUp => (503, "Not caught up"),
            Self::Poisoned => (503, "The store refuses writes"),
            Self::CommitFailed => (503, "The commit failed"),
            Self::NotCovered => (503, "Timed out waiting for the write"),
            Self::Dropped => (410, "The database was dropped"),
            Self::NotHeld => (503, "Timed out waiting for replication"),
            Self::NoNetwork => (409, "No network"),
            Self::DiskFull => (507, "The disk is full"),
            Self::HistoryFull => (507, "Too much under-replicated history"),
            Self::NoFleet => (409, "This node is not in a fleet"),
            Self::NoMember => (404, "No such member"),
            Self::DatabaseExists => (409, "The database already exists"),
            Self::NotHeldHere => (409, "Not held by this node"),
            Self::Unconfirmed => (503, "Written, not confirmed"),
            Self::NotEnoughHolders => (503, "Too few holders are ready"),
            Self::NotReady => (503, "No ready holder was reached"),
            Self::StaleView => (503, "Not served by this member"),
            Self::NoAnswer => (503, "No response from the holder"),
            Self::RegistryUnconfirmed => (503, "Written, not confirmed by a majority"),
        }
    }

    /// The limit that this code reports as exceeded, if it is fixed.
    pub fn limit(self) -> Option<usize> {
        match self {
            Self::KeyTooLong => Some(limits::MAX_KEY_BYTES),
            Self::ValueTooLong => Some(limits::MAX_VALUE_BYTES),
            Self::QueryTooLong => Some(limits::MAX_QUERY_BYTES),
            _ => None,
        }
    }

    /// What became of the write, and whether the same request may succeed later, unless the case says otherwise.
    fn usual(self) -> (Outcome, bool) {
        let outcome = match self {
            Self::CommitFailed | Self::NoAnswer => Outcome::MaybeWritten,
            Self::Unconfirmed | Self::RegistryUnconfirmed => Outcome::Written,
            _ => Outcome::NotWritten,
        };
        let retry = matches!(
            self,
            Self::BodyTimeout
                | Self::QueueFull
                | Self::BackupBusy
                | Self::TooManyStreams
                | Self::TooManyDatabases
                | Self::TooManyWatchers
                | Self::DialFailed
                | Self::PeerNotConnected
                | Self::Repairing
                | Self::RequestArriving
                | Self::NotCovered
                | Self::NotHeld
                | Self::NotCaughtUp
                | Self::Unconfirmed
                | Self::NotEnoughHolders
                | Self::NotReady
                | Self::StaleView
                | Self::NoAnswer
                | Self::RegistryUnconfirmed
                | Self::Closed
                | Self::Poisoned
                | Self::DiskFull
                | Self::HistoryFull
                | Self::CommitFailed
        );
        (outcome, retry)
    }
}

/// The replication state of an unconfirmed write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Whereabouts {
    /// The dot of the write, if known.
    pub dot: Option<String>,
    /// The nodes that have it on disk.
    pub holders: Vec<String>,
    /// The request id with which a retry is safe.
    pub request: Option<String>,
    /// Time spent waiting for confirmation, in milliseconds.
    pub took_ms: Option<u64>,
}

/// The body of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// A URN derived from the code.
    #[serde(rename = "type")]
    pub kind: String,
    /// A short, human-readable summary of the code.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// The machine-readable error code.
    pub code: Code,
    /// A human-readable explanation of this occurrence.
    pub detail: String,
    /// The limit that was exceeded.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub limit: Option<usize>,
    /// After a failed precondition: the dot of the current value, or null if the key is absent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    #[schema(value_type = Option<String>)]
    pub current: Option<Box<serde_json::Value>>,
    /// For a fleet write that may exist: its holders and the request id to retry with.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub write: Option<Box<Whereabouts>>,
    /// Whether the request's write exists.
    pub outcome: Outcome,
    /// Whether the same request may succeed later.
    pub retry: bool,
}

impl Problem {
    /// Creates a problem with the code's default limit, outcome and retry flag.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        let (status, title) = code.status();
        let (outcome, retry) = code.usual();
        let name = serde_json::to_value(code)
            .ok()
            .and_then(|value| value.as_str().map(str::to_owned))
            .unwrap_or_default();
        let kind = format!("urn:kvdb:problem:{name}");
        let title = title.into();
        let detail = detail.into();
        Self {
            kind,
            title,
            status,
            code,
            detail,
            limit: code.limit(),
            current: None,
            write: None,
            outcome,
            retry,
        }
    }
}

impl From<KeyError> for Problem {
    fn from(error: KeyError) -> Self {
        let code = match error {
            KeyError::TooLong { .. } => Code::KeyTooLong,
            _ => Code::BadKey,
        };
        Self::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_names_code_status_limit_outcome_and_retry() {
        let problem = Problem::new(Code::ValueTooLong, "the value has more than 1048576 bytes");
        let json = serde_json::to_value(&problem).unwrap();
        assert_eq!(json["type"], "urn:kvdb:problem:value_too_long");
        assert_eq!(
            (json["status"].as_u64(), json["limit"].as_u64()),
            (Some(413), Some(1 << 20))
        );
        assert_eq!(
            (json["outcome"].as_str(), json["retry"].as_bool()),
            (Some("not_written"), Some(false))
        );
        assert_eq!(serde_json::from_value::<Problem>(json).unwrap(), problem);
        assert_eq!(
            Problem::new(Code::CommitFailed, "").outcome,
            Outcome::MaybeWritten
        );
    }
}
