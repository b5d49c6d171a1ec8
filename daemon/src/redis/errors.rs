//! Error replies. Those that Redis also has keep its wording, which clients match.
//!
//! The others never have the code `ERR`, which phpredis turns into `false` instead of an exception.

use super::reply::Error;
use crate::problem::{Code, Outcome, Problem};

const MAX_QUOTED_BYTES: usize = 32;

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        let detail = &problem.detail;
        let text = match problem.code {
            _ if problem.outcome != Outcome::NotWritten => {
                // A Redis client has no request id.
                let detail = detail.replace("; retry with the same request id", "");
                format!("UNCONFIRMED the write may exist: {detail}")
            }
            Code::Unauthorized => format!("NOAUTH {detail}"),
            Code::Forbidden if problem.title != Code::Forbidden.status().1 => {
                format!("READONLY {detail}")
            }
            Code::Forbidden => format!("NOPERM {detail}"),
            // Clients retry TRYAGAIN at once, which cannot help here.
            Code::DiskFull | Code::HistoryFull => format!("OOM {detail}"),
            _ if problem.retry => format!("TRYAGAIN {detail}"),
            _ => format!("REFUSED {detail}"),
        };
        let status = problem.status;
        Self { text, status }
    }
}

impl From<kvdb::KeyError> for Error {
    fn from(error: kvdb::KeyError) -> Self {
        Problem::from(error).into()
    }
}

pub(super) fn syntax() -> Error {
    Error::new("ERR syntax error")
}

pub(super) fn not_an_integer() -> Error {
    Error::new("ERR value is not an integer or out of range")
}

pub(super) fn arity(name: &str) -> Error {
    Error::new(format!(
        "ERR wrong number of arguments for '{name}' command"
    ))
}

/// Clients fall back to other commands when they see "unknown command". They probe for subcommands while they connect, and expect
/// `ERR` for those.
pub(super) fn unsupported(words: &[impl AsRef<[u8]>]) -> Error {
    let words: Vec<_> = words.iter().map(|word| quote(word.as_ref())).collect();
    let code = match words.as_slice() {
        [command, _] if ["CLIENT", "COMMAND"].contains(&command.as_str()) => "ERR",
        _ => "REFUSED",
    };
    Error::new(format!(
        "{code} unknown command '{}': unsupported by kvdb, which serves a subset of Redis",
        words.join(" ")
    ))
}

pub(super) fn refused(cause: impl std::fmt::Display) -> Error {
    Error::new(format!("REFUSED {cause}"))
}

/// For a script that cannot run here and now. After any other code, django-redis replaces its atomic script with `GET` and `SET`.
pub(super) fn script_unavailable(cause: impl std::fmt::Display) -> Error {
    Error {
        text: format!("LOADING {cause}"),
        status: Code::NotReady.status().0,
    }
}

pub(super) fn wrong_type() -> Error {
    Error::new("WRONGTYPE Operation against a key holding the wrong kind of value")
}

pub(super) fn overflow() -> Error {
    Error::new("ERR increment or decrement would overflow")
}

/// Whether nothing was written, and some of the commands may succeed without the others.
pub(super) fn is_specific(problem: &Problem) -> bool {
    problem.outcome == Outcome::NotWritten
        && (!problem.retry
            || matches!(
                problem.code,
                Code::ConditionFailed | Code::DiskFull | Code::HistoryFull
            ))
}

/// A client's word for use in an error.
pub(super) fn quote(word: &[u8]) -> String {
    String::from_utf8_lossy(word.get(..MAX_QUOTED_BYTES).unwrap_or(word)).into_owned()
}
