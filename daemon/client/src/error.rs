//! The client's error type.

use std::fmt::Display;

use thiserror::Error;

use crate::problem::{Code, Outcome, Problem};

/// A failed request, with the outcome of its write and whether to retry.
#[derive(Debug, Clone, Error)]
#[error("{message}")]
pub struct ClientError {
    message: String,
    /// Whether the request's write exists.
    pub outcome: Outcome,
    /// Whether the same request may succeed later.
    pub retry: bool,
    /// The node's problem document, if it sent one.
    pub problem: Option<Box<Problem>>,
}

impl ClientError {
    fn new(message: impl Display, outcome: Outcome, retry: bool) -> Self {
        Self {
            message: message.to_string(),
            outcome,
            retry,
            problem: None,
        }
    }

    /// What is asked for, or of whom, is malformed: the same again fails again.
    pub(crate) fn bad_input(message: impl Display) -> Self {
        Self::new(message, Outcome::NotWritten, false)
    }

    /// Nothing came of it, and it may succeed later.
    pub(crate) fn retry(message: impl Display) -> Self {
        Self::new(message, Outcome::NotWritten, true)
    }

    /// The same if the request only reads; else the write may exist.
    pub(crate) fn unanswered(reads: bool, message: impl Display) -> Self {
        Self::new(
            message,
            if reads {
                Outcome::NotWritten
            } else {
                Outcome::MaybeWritten
            },
            true,
        )
    }

    /// The node's error code, if it sent one.
    pub fn code(&self) -> Option<Code> {
        self.problem.as_ref().map(|problem| problem.code)
    }

    /// Whether another node may do what this one did not: it was not reached, did not answer, or reaches nobody itself.
    pub(crate) fn is_of_this_node(&self) -> bool {
        self.code().map_or(self.retry, |code| {
            matches!(code, Code::NotReady | Code::Closed)
        })
    }

    /// Records that an earlier attempt had an unknown outcome, so the write may exist even if this attempt was rejected.
    #[must_use]
    pub fn after_unknown(mut self) -> Self {
        if self.outcome == Outcome::NotWritten {
            self.outcome = Outcome::MaybeWritten;
            self.message
                .push_str("; an earlier attempt may have been written");
        }
        self
    }
}

impl From<Problem> for ClientError {
    fn from(problem: Problem) -> Self {
        // What has failed in the node may be mended.
        let retry = problem.retry || (problem.status >= 500 && problem.status != 501);
        let said = Self::new(&problem.detail, problem.outcome, retry);
        Self {
            problem: Some(Box::new(problem)),
            ..said
        }
    }
}
