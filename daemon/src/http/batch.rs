//! Batches: several ops that become visible together.

mod document;

use axum::http::header;
use axum::response::Response;
use kvdb::OpOutcome;
use serde_json::{Map, json};

use super::app::{Call, blocking};
use super::body;
use super::fleet::{Target, Way, durability};
use crate::limits::MAX_BATCH_BODY_BYTES;
use crate::problem::{Code, Problem};
use document::BatchDocument;

/// `POST …/batch`: everything or nothing.
pub(super) async fn batch(target: &Target, mut call: Call) -> Result<Response, Problem> {
    let mut way = Way::take(&call.headers, &mut call.query)?;
    call.query.finish()?;
    let lines = match call
        .headers
        .get(header::CONTENT_TYPE)
        .map(|value| value.to_str().unwrap_or("?"))
    {
        None => false,
        Some(kind) if kind.starts_with("application/json") => false,
        Some(kind) if kind.starts_with("application/x-ndjson") => true,
        Some(kind) => {
            let detail = format!(
                "unsupported content-type {kind:?}; use application/json or application/x-ndjson"
            );
            return Err(Problem::new(Code::BadRequest, detail));
        }
    };
    let body = body::read(
        call.body,
        &call.headers,
        MAX_BATCH_BODY_BYTES,
        Code::BodyTooLong,
    )
    .await?;
    let document = if lines {
        BatchDocument::read_lines(&body)?
    } else {
        BatchDocument::read(&body)?
    };
    if let Some(word) = &document.durability {
        let asked = durability(word)?;
        if way.asked.is_some_and(|other| other != asked) {
            let detail = format!(
                "durability {word:?} in the body conflicts with the header or query parameter"
            );
            return Err(Problem::new(Code::BadRequest, detail));
        }
        way.asked = Some(asked);
    }
    // Decoding megabytes of base64 is short, but there may be many at once.
    let batch = blocking(move || document.batch()).await?;
    let done = target.write(batch, way).await?;
    let outcomes: Vec<&str> = done
        .written
        .ops
        .iter()
        .map(|outcome| word(*outcome))
        .collect();
    let dot = done.written.dot.map(|dot| dot.to_string());
    done.answer(&mut Map::from_iter([
        ("dot".to_owned(), json!(dot)),
        ("ops".to_owned(), json!(outcomes)),
    ]))
}

/// What an op did, in one word.
pub(super) fn word(outcome: OpOutcome) -> &'static str {
    match outcome {
        OpOutcome::Put => "put",
        OpOutcome::Deleted => "deleted",
        OpOutcome::Absent => "absent",
        OpOutcome::Overridden => "overridden",
        OpOutcome::Replaced => "replaced",
        OpOutcome::Repeated => "repeated",
    }
}
