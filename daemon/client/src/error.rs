//! The client's error type.

use std::fmt::Display;

use serde::Deserialize;
use thiserror::Error;
use ureq::http::StatusCode;

use crate::Written;
use crate::limits::MAX_VALUE_BYTES;
use crate::problem::{Code, Outcome, Problem};

/// A server stops reading a larger request, so its refusal may be lost.
const MAX_REQUEST_BYTES: usize = 8 << 20;

/// The first condition of a write that did not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedCondition {
    /// The key, in normal form.
    pub key: String,
    /// The dot of the key's value, or `None` if the condition failed because the key is absent.
    pub current: Option<String>,
}

/// A problem document, with the fields that the released type lacks.
#[derive(Deserialize)]
pub(crate) struct WriteProblem {
    #[serde(flatten)]
    problem: Problem,
    #[serde(default, rename = "final")]
    is_final: bool,
    reason: Option<Box<str>>,
}

impl WriteProblem {
    pub(crate) fn into_error(self) -> ClientError {
        ClientError {
            is_final: self.is_final,
            reason: self.reason,
            ..self.problem.into()
        }
    }
}

/// A failed request, with the outcome of its write and whether to retry.
#[derive(Debug, Clone, Error)]
#[error("{message}")]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts about the failure"
)]
pub struct ClientError {
    message: String,
    request: Option<Box<str>>,
    reason: Option<Box<str>>,
    results: Box<[Result<Written, ClientError>]>,
    /// The attempt would fail again at this server until an operator acts.
    pub(crate) misconfigured: bool,
    /// The server has neither responded nor closed the connection, so it may still be working on the request.
    pub(crate) is_silence: bool,
    /// No attempt of the write can take effect.
    is_final: bool,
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
            request: None,
            reason: None,
            results: Box::default(),
            misconfigured: false,
            is_silence: false,
            is_final: false,
            outcome,
            retry,
            problem: None,
        }
    }

    /// The request or address is invalid, so a retry would fail too.
    pub(crate) fn bad_input(message: impl Display) -> Self {
        Self::new(message, Outcome::NotWritten, false)
    }

    /// Nothing was written, and the request may succeed later.
    pub(crate) fn retry(message: impl Display) -> Self {
        Self::new(message, Outcome::NotWritten, true)
    }

    /// No complete response arrived, so a write may exist.
    pub(crate) fn unanswered(reads: bool, message: impl Display) -> Self {
        if reads {
            return Self::retry(message);
        }
        Self::new(message, Outcome::MaybeWritten, true)
    }

    /// The connection failed. `sent` says whether the server may have received the whole request.
    pub(crate) fn unreached(server: &str, error: impl Display, reads: bool, sent: bool) -> Self {
        if reads || !sent {
            let outcome = if reads {
                ""
            } else {
                "; the request was not sent"
            };
            return Self::retry(format!("cannot reach {server}: {error}{outcome}"));
        }
        Self::unanswered(
            false,
            format!(
                "no response from {server}, so the write may or may not have happened: {error}"
            ),
        )
    }

    /// A refused TLS handshake. It is retryable, so that one server's expired certificate causes a failover.
    pub(crate) fn tls_rejection(server: &str, error: &std::io::Error) -> Option<Self> {
        let cause = crate::tls::rejection(error)?;
        Some(Self {
            misconfigured: true,
            ..Self::retry(format!("cannot connect to {server}: {cause}"))
        })
    }

    /// The server or a proxy responded with an error status.
    pub(crate) fn refused(status: StatusCode, body: &[u8], reads: bool) -> Self {
        match serde_json::from_slice::<WriteProblem>(body) {
            Ok(problem) => problem.into_error().or_outdated_server(),
            // A proxy may have forwarded the request.
            Err(_) if status.is_server_error() && !reads => Self {
                is_silence: status == StatusCode::GATEWAY_TIMEOUT,
                ..Self::unanswered(
                    false,
                    format!("a proxy returned {status}, so the write may or may not have happened"),
                )
            },
            Err(_) if matches!(status.as_u16(), 413 | 414 | 431) => Self::bad_input(format!(
                "the request was rejected with {status}; raise the proxy's size limit or connect to the node directly"
            )),
            Err(_) => Self {
                // Some proxies respond with 404 while they have no backend.
                misconfigured: !matches!(status.as_u16(), 404 | 408 | 429 | 500..),
                ..Self::retry(format!(
                    "unexpected HTTP status {status}; check that the server is a kvdb node"
                ))
            },
        }
    }

    /// Recognizes a server that predates a parameter. The error is retryable, so that the call goes to an upgraded server.
    fn or_outdated_server(mut self) -> Self {
        if let Some(r#""siblings""# | r#""sent""#) = self.message.strip_prefix("unknown parameter ")
        {
            self.message
                .push_str("; this call needs a server of release 0.7.0 or later");
            self.retry = true;
            self.misconfigured = true;
        }
        self
    }

    /// A successful response could not be parsed.
    pub(crate) fn invalid(reads: bool, cause: impl Display) -> Self {
        let message = format!("invalid response ({cause}); check that the server is a kvdb node");
        Self::unanswered(reads, message)
    }

    /// Fails if any write of a `write_many` has failed. The error's outcome covers all of its writes.
    pub(crate) fn check_writes(results: Vec<Result<Written, Self>>) -> Result<Vec<Written>, Self> {
        let errors: Vec<&Self> = results
            .iter()
            .filter_map(|result| result.as_ref().err())
            .collect();
        let Some(first) = errors.first() else {
            return results.into_iter().collect();
        };
        let count = |outcome: Outcome| errors.iter().filter(|it| it.outcome == outcome).count();
        let total = results.len();
        let absent = count(Outcome::NotWritten);
        let unknown = count(Outcome::MaybeWritten);
        let written = total - absent - unknown;
        let outcome = if absent == total {
            Outcome::NotWritten
        } else if written == total {
            Outcome::Written
        } else {
            Outcome::MaybeWritten
        };
        let failed = errors.len();
        let cause = first.message.replace("; nothing was written", "");
        let message = format!(
            "{failed} of {total} writes failed ({written} written, {unknown} maybe written, {absent} not written); first error: {cause}"
        );
        let mut error = Self::new(message, outcome, errors.iter().all(|it| it.retry));
        if errors.iter().all(|it| it.code() == first.code()) {
            error.problem.clone_from(&first.problem);
        }
        if let Some(problem) = &mut error.problem {
            problem.outcome = outcome;
        }
        error.results = results.into_boxed_slice();
        Err(error)
    }

    pub(crate) fn check_value(value: &[u8]) -> Result<(), Self> {
        Self::check_size(Code::ValueTooLong, "value", value.len(), MAX_VALUE_BYTES)
    }

    pub(crate) fn check_body(body: &[u8]) -> Result<(), Self> {
        Self::check_size(Code::BodyTooLong, "body", body.len(), MAX_REQUEST_BYTES)
    }

    fn check_size(code: Code, part: &str, size: usize, limit: usize) -> Result<(), Self> {
        if size <= limit {
            return Ok(());
        }
        let mut detail = format!("the {part} exceeds the limit of {limit} bytes");
        if code == Code::ValueTooLong {
            detail.push_str("; store larger data as a file, with `put_file`");
        }
        Err(Self::from(Problem {
            limit: Some(limit),
            ..Problem::new(code, detail)
        }))
    }

    /// The key whose condition failed, and its state at the time.
    pub fn failed_condition(&self) -> Option<FailedCondition> {
        let problem = self.problem.as_ref()?;
        // Servers name the key only in the text.
        let named = problem.detail.strip_prefix("the condition on ")?;
        let current = problem.current.as_ref().and_then(|dot| dot.as_str());
        Some(FailedCondition {
            key: named.rsplit_once(" does not hold: ")?.0.to_owned(),
            current: current.map(str::to_owned),
        })
    }

    /// The node's error code, if it sent one.
    pub fn code(&self) -> Option<Code> {
        self.problem.as_ref().map(|problem| problem.code)
    }

    /// Why a ticket or a change of a group was refused, such as `expired_ticket`, where the code alone does not say.
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }

    /// The request id of a put, delete, touch or batch that may exist. Repeat the write with it as
    /// [`WriteOptions::request`](crate::WriteOptions::request) to learn the outcome.
    pub fn request(&self) -> Option<&str> {
        self.request.as_deref()
    }

    /// The result of each op of a failed [`write_many`](crate::Database::write_many), in order. Empty for other errors.
    pub fn results(&self) -> &[Result<Written, Self>] {
        &self.results
    }

    /// Records the request id in a URL or query, if the write may exist.
    pub(crate) fn of_write(mut self, url: &str) -> Self {
        if self.outcome != Outcome::NotWritten {
            let id = url
                .split(['?', '&'])
                .find_map(|it| it.strip_prefix("request="));
            self.request = id.map(Into::into);
        }
        self
    }

    /// Whether failing over can help: this server is unreachable, outdated, stopping or cut off from its fleet.
    pub(crate) fn is_server_specific(&self) -> bool {
        self.code().map_or(self.retry, |code| {
            self.misconfigured || matches!(code, Code::NotReady | Code::Closed)
        })
    }

    /// Whether a condition failed, and the fleet has ruled out all attempts with this request id, also unanswered ones.
    pub fn is_final(&self) -> bool {
        self.is_final
    }

    /// Records that an earlier attempt had an unknown outcome, so the write may exist unless this refusal is
    /// [final](Self::is_final).
    #[must_use]
    pub fn after_unknown(mut self) -> Self {
        if self.outcome == Outcome::NotWritten && !self.is_final {
            self.outcome = Outcome::MaybeWritten;
            self.message = self.message.replace("; nothing was written", "");
            self.message
                .push_str("; an earlier attempt may have been written");
        }
        self
    }

    /// Whether the blocking client gave up on a server that may still be working on the request.
    #[doc(hidden, alias = "internal")]
    pub fn is_silence(&self) -> bool {
        self.is_silence
    }
}

impl From<Problem> for ClientError {
    fn from(problem: Problem) -> Self {
        // A server-side failure may be temporary.
        let retry = problem.retry || (problem.status >= 500 && problem.status != 501);
        let error = Self::new(&problem.detail, problem.outcome, retry);
        Self {
            problem: Some(Box::new(problem)),
            ..error
        }
    }
}
