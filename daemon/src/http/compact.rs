//! Compacts a database, streaming progress records and a final result.

use std::time::Duration;

use axum::response::Response;
use kvdb::{CompactError, CompactOptions, CompactProgress, Compacted, Database};
use serde_json::{Value, json};

use super::app::Call;
use super::progress::{Told, records};
use crate::problem::{Code, Problem};

/// `POST …/compact`. A client that goes away ends it after the piece under way.
pub(super) fn compact(database: Database, mut call: Call) -> Result<Response, Problem> {
    let options = CompactOptions {
        min_age: call
            .query
            .take_number("min_age_seconds", 0..=u64::from(u32::MAX))?
            .map(Duration::from_secs),
        max_bytes: call.query.take_number("max_bytes", 0..=u64::MAX)?,
        alone: call.query.take_flag("alone")?,
    };
    call.query.finish()?;
    let work =
        |told: Told| async move { database.compact(&options, |at| told.tell(&step(at))).await };
    Ok(records(work, outcome))
}

fn step(progress: CompactProgress) -> Value {
    match progress {
        CompactProgress::Dropping { blocks, of } => {
            json!({ "dropping": { "blocks": blocks, "of": of } })
        }
        _ => json!({ "rewriting": true }),
    }
}

fn outcome(done: &Compacted) -> Value {
    json!({
        "blocks": done.blocks, "bytes": done.bytes, "history_bytes": done.kept_bytes, "unsafe_bytes": done.unsafe_bytes,
        "log_floor": done.log_floor,
    })
}

impl From<CompactError> for Problem {
    fn from(error: CompactError) -> Self {
        match error {
            CompactError::Read(error) => error.into(),
            CompactError::Write(error) => error.into(),
            other => Self::new(Code::Internal, other.to_string()),
        }
    }
}
