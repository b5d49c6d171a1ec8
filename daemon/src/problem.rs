//! Server-side construction of problem documents (RFC 9457).

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

pub use kvdb_client::problem::{Code, Outcome, Whereabouts};

/// Wraps the client's problem document so that this crate can implement conversions from library errors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Problem(pub kvdb_client::problem::Problem);

impl Deref for Problem {
    type Target = kvdb_client::problem::Problem;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Problem {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Problem {
    /// Creates a problem with the code's default limit, outcome and retry flag.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self(kvdb_client::problem::Problem::new(code, detail))
    }

    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(Code::BadRequest, detail)
    }

    /// Sets the limit that was exceeded.
    #[must_use]
    pub fn with_limit(mut self, limit: usize) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Sets the dot of the key's current value.
    #[must_use]
    pub fn with_current(mut self, dot: Option<kvdb::Dot>) -> Self {
        self.current =
            Some(Box::new(dot.map_or(serde_json::Value::Null, |dot| {
                dot.to_string().into()
            })));
        self
    }

    /// Attaches the write's replication state.
    #[must_use]
    pub fn with_write(mut self, write: Whereabouts) -> Self {
        self.write = Some(Box::new(write));
        self
    }

    /// Attaches the request id to retry with, if the write may exist.
    #[must_use]
    pub fn with_request(mut self, request: String) -> Self {
        if self.retry {
            self.write.get_or_insert_default().request = Some(request);
        }
        self
    }

    /// Marks the write as possibly committed.
    #[must_use]
    pub fn maybe_written(mut self) -> Self {
        self.outcome = Outcome::MaybeWritten;
        self
    }
}
