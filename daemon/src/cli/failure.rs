//! Command failures: an exit code and a one-line message.

use std::fmt::Display;
use std::io;
use std::process::ExitCode;

use kvdb_client::ClientError;
use kvdb_client::problem::{Code, Outcome, Problem};
use kvdb_platform::errors::Cause;

use super::own_node::DEFAULT_SERVER;

/// Exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    /// The reader closed the pipe, which is not a failure.
    Done = 0,
    /// The key is not there, or a condition does not hold.
    Absent = 1,
    /// Invalid input; a retry would fail too.
    BadInput = 2,
    /// Not reached, or refused for now; nothing was written. Retry.
    Retry = 3,
    /// A write may have happened.
    Unknown = 4,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// A failed command.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) exit: Exit,
    /// Empty if the command has printed it.
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(exit: Exit, message: impl Display) -> Self {
        // One line, whatever a server or a file name puts into it.
        let message = message.to_string().replace(|c: char| c.is_control(), " ");
        Self { exit, message }
    }

    pub(super) fn absent(message: impl Display) -> Self {
        Self::new(Exit::Absent, message)
    }

    pub(super) fn bad_input(message: impl Display) -> Self {
        Self::new(Exit::BadInput, message)
    }

    pub(super) fn retry(message: impl Display) -> Self {
        Self::new(Exit::Retry, message)
    }

    /// A failed write to standard output. A closed pipe, as after `head`, counts as success.
    pub(super) fn output(error: &io::Error) -> Self {
        let exit = if error.kind() == io::ErrorKind::BrokenPipe {
            Exit::Done
        } else {
            Exit::BadInput
        };
        Self::new(exit, format!("cannot write the output: {error}"))
    }

    /// Adds the request id to retry with, if the write may exist.
    pub(super) fn of_request(self, id: &str) -> Self {
        match self.exit {
            // No peer can confirm the write until the user has acted.
            Exit::Unknown if self.message.contains("the write stays on this node") => self.and(
                &format!("; after that, the same command with --request {id} confirms it"),
            ),
            Exit::Unknown => self.and(&format!(
                "; retry with --request {id} to avoid a duplicate write"
            )),
            _ => self,
        }
    }

    /// Appends to the message.
    pub(super) fn and(mut self, more: &str) -> Self {
        self.message.push_str(more);
        self
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let exit = match error.code() {
            _ if error.outcome != Outcome::NotWritten => Exit::Unknown,
            Some(Code::KeyNotFound | Code::ConditionFailed) => Exit::Absent,
            _ if error.retry => Exit::Retry,
            _ => Exit::BadInput,
        };
        Self::new(exit, with_next_step(&error))
    }
}

/// Adds or translates the advice for someone at a shell.
fn with_next_step(error: &ClientError) -> String {
    let message = error.to_string();
    match (error.code(), message.split_once("PUT /v1/databases/")) {
        (Some(Code::DatabaseNotFound), Some((start, name))) => {
            let shared = if start.contains("in the fleet") {
                ""
            } else {
                ", or get a shared one with `kvdb subscribe`"
            };
            format!(
                "{start}`kvdb db create {name}`{shared}; `kvdb databases` lists the existing ones"
            )
        }
        (Some(Code::DatabaseExists), _) => message.replace(" or PATCH", ""),
        (None, _) if Cause::ConnectionRefused.is_in(&message) => {
            let advice = if message.contains(DEFAULT_SERVER.trim_start_matches("http://")) {
                "start a node with `kvdb peer` or `kvdb up`, or name a running one with --server"
            } else {
                "start that node, or correct the address in --server or KVDB_SERVER"
            };
            format!("{message}; {advice}")
        }
        (None, _) if Cause::ConnectionReset.is_in(&message) || message.contains("protocol: ") => {
            message
                + "; check that --server has the node's HTTP port (7070 by default), not its peer port"
        }
        _ => message,
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        ClientError::from(problem).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_map_to_exit_codes() {
        for (code, exit) in [
            (Code::KeyNotFound, Exit::Absent),
            (Code::ConditionFailed, Exit::Absent),
            (Code::DatabaseNotFound, Exit::BadInput),
            (Code::ValueTooLong, Exit::BadInput),
            (Code::Unauthorized, Exit::BadInput),
            (Code::ConditionUnsupported, Exit::BadInput),
            (Code::QueueFull, Exit::Retry),
            (Code::Poisoned, Exit::Retry),
            (Code::ReadFailed, Exit::Retry),
            (Code::CommitFailed, Exit::Unknown),
        ] {
            assert_eq!(Failure::from(Problem::new(code, "")).exit, exit, "{code:?}");
        }
        assert_eq!(Failure::bad_input("a\nb\u{1b}[1m").message, "a b [1m");
    }
}
