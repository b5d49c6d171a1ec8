//! Backs up the node to a local directory, streaming progress records and a final result.

use std::path::PathBuf;

use axum::response::Response;
use kvdb::{BackupError, BackupInfo, BackupOptions, BackupProgress};
use serde_json::{Value, json};

use super::app::{App, Call};
use super::progress::{Told, records};
use crate::limits::MAX_BACKUPS_KEPT;
use crate::problem::{Code, Problem};

/// `POST /v1/backup?to=&keep=`. A client that goes away ends it after the piece under way.
pub(super) fn backup(app: &App, mut call: Call) -> Result<Response, Problem> {
    let to = PathBuf::from(call.query.need("to")?);
    let keep = call.query.take_number("keep", 1..=MAX_BACKUPS_KEPT)?;
    call.query.finish()?;
    if !to.is_absolute() {
        return Err(Problem::new(
            Code::BadRequest,
            "to= must be an absolute path on the node's machine",
        ));
    }
    let mut options = BackupOptions::default();
    options.keep = keep
        .and_then(|keep| usize::try_from(keep).ok())
        .unwrap_or(options.keep);
    let node = app.node().clone();
    let work = |told: Told| async move {
        let progress = move |at: BackupProgress| {
            told.tell(&json!({ "copying": { "bytes": at.bytes, "of": at.of } }))
        };
        node.backup(&to, &options, progress).await
    };
    Ok(records(work, outcome))
}

fn outcome(done: &BackupInfo) -> Value {
    json!({ "backup": done.number, "files": done.files, "bytes": done.bytes, "copied_bytes": done.copied })
}

impl From<BackupError> for Problem {
    fn from(error: BackupError) -> Self {
        let detail = error.to_string();
        let code = match error {
            BackupError::NotABackup { .. } | BackupError::OtherFormat { .. } => Code::BadRequest,
            BackupError::Busy { .. } => Code::BackupBusy,
            BackupError::Unavailable { .. } => Code::DirectoryUnavailable,
            BackupError::Closed => Code::Closed,
            BackupError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
                Code::DiskFull
            }
            _ => Code::BackupFailed,
        };
        Self::new(code, detail)
    }
}
