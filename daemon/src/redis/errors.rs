//! Error replies. Those that Redis also has keep its wording, which clients match.

use super::reply::Error;
use crate::problem::{Code, Outcome, Problem};

const MAX_QUOTED_BYTES: usize = 32;

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        let detail = &problem.detail;
        let text = match problem.code {
            _ if problem.outcome != Outcome::NotWritten => {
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
            _ => format!("ERR {detail}"),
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

/// Clients fall back to other commands when they see "unknown command".
pub(super) fn unsupported(words: &[impl AsRef<[u8]>]) -> Error {
    let words: Vec<_> = words.iter().map(|word| quote(word.as_ref())).collect();
    Error::new(format!(
        "ERR unknown command '{}': unsupported by kvdb, which serves only a string subset of Redis",
        words.join(" ")
    ))
}

/// A client's word for use in an error.
pub(super) fn quote(word: &[u8]) -> String {
    String::from_utf8_lossy(word.get(..MAX_QUOTED_BYTES).unwrap_or(word)).into_owned()
}
