//! Requests that carry many independent gets or writes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::batch::{bounded, parse};
use super::{BatchOp, WriteResponse};
use crate::encoding::Encoding;
use crate::limits::MAX_MANY_ITEMS;
use crate::problem::{Code, Problem};

pub(super) const WRITES_SHAPE: &str =
    r#"{"writes": [{"op": {"put": key, "value": text}, "request": id}]}"#;

/// The keys to read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GetMany {
    #[serde(deserialize_with = "bounded::<_, _, MAX_MANY_ITEMS>")]
    pub keys: Vec<String>,
}

/// One result per key, in order. If the results end early, request the remaining keys again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GetResults {
    pub results: Vec<GetResult>,
}

/// The result of reading one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum GetResult {
    Found(FoundValue),
    Absent {},
    Error(Box<Problem>),
}

/// The winning value of a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FoundValue {
    pub dot: String,
    pub encoding: Encoding,
    /// Unix time in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// The number of live values at the key.
    pub siblings: usize,
    pub stamp: String,
    pub value: String,
}

/// Writes that run concurrently, in no particular order. Each succeeds or fails on its own.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WriteMany {
    #[serde(deserialize_with = "bounded::<_, _, MAX_MANY_ITEMS>")]
    pub writes: Vec<SingleWrite>,
}

/// A put or delete with its own request id.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SingleWrite {
    pub op: BatchOp,
    /// Idempotency key of 32 hex digits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

/// One result per write, in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WriteResults {
    pub results: Vec<WriteResult>,
}

/// The result of one write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WriteResult {
    Written(Box<WriteResponse>),
    Error(Box<Problem>),
}

impl GetMany {
    /// Parses a request body.
    ///
    /// # Errors
    /// If it is malformed or has too many keys. The problem never quotes the body.
    pub fn read(json: &[u8]) -> Result<Self, Problem> {
        let request: Self = parse(json, "", r#"{"keys": [key]}"#)?;
        check_count(request.keys.len(), "keys").map(|()| request)
    }
}

impl WriteMany {
    /// Parses a request body.
    ///
    /// # Errors
    /// As [`GetMany::read`].
    pub fn read(json: &[u8]) -> Result<Self, Problem> {
        let request: Self = parse(json, "", WRITES_SHAPE)?;
        check_count(request.writes.len(), "writes").map(|()| request)
    }
}

pub(super) fn check_count(count: usize, items: &str) -> Result<(), Problem> {
    if count <= MAX_MANY_ITEMS {
        return Ok(());
    }
    let detail = format!("the request exceeds the limit of {MAX_MANY_ITEMS} {items}; split it");
    Err(Problem {
        limit: Some(MAX_MANY_ITEMS),
        ..Problem::new(Code::BatchTooLarge, detail)
    })
}
