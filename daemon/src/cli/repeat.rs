//! Repeats the step of a command that has no request id, but that a second run completes.
//!
//! **The rule.** A step goes on at the next server only if the last one has stopped working on it: it has responded, or closed the
//! connection. A silent server may still be deleting, and the command must not report success before that has ended.

use kvdb_client::ClientError;
use kvdb_client::problem::Outcome;

use super::output::note;
use super::server_flags::ServerArgs;

/// Runs a step up to once for each server. Its argument says whether an earlier attempt may have done a part of it.
pub(super) fn repeat<T>(
    servers: &ServerArgs,
    mut step: impl FnMut(bool) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let mut result = step(false);
    for _ in 1..servers.count() {
        match &result {
            Err(error)
                if error.retry && error.outcome != Outcome::NotWritten && !error.is_silence() =>
            {
                note(format!("{error}; continuing at the next server"));
            }
            _ => break,
        }
        result = step(true).map_err(ClientError::after_unknown);
    }
    result
}
