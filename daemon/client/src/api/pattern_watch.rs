//! The request and the events of `POST /v1/watch`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::encoding::Encoding;
use crate::problem::Problem;

/// Where a watch of many databases resumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DatabaseCursors {
    /// The latest cursor of each database.
    #[serde(default)]
    pub cursors: BTreeMap<String, String>,
}

/// An event of a watch of many databases. Fields that do not apply are absent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DatabaseEvent {
    /// In a database: `put`, `delete`, `reset`, `listed`, `position`, `dropped` or `unavailable`. Otherwise `ready`,
    /// `checkpoint`, `end` or `error`.
    #[serde(default)]
    pub event: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// Replaces the database's cursor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dot: Option<String>,
    /// Unix time in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<Encoding>,
    /// Absent with `keys_only`, and if the value is too long for an event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The cause of `unavailable` or `error`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Box<Problem>>,
}
