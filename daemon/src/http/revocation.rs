//! Withholds data from a client whose token is revoked or expires during its request.

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};

use super::call::Exchange;
use super::stall::Timeouts;
use crate::config::Scope;
use crate::problem::Problem;
use crate::service::{Caller, StreamKind};

/// Resolves when the token of a routed read ends. Other requests must run to their end.
pub(super) async fn of_read(exchange: &Exchange) -> Option<Problem> {
    let is_read = exchange.endpoint.get()?.scope == Some(Scope::Read);
    let caller = exchange.caller().ok();
    let caller = caller.filter(|caller| is_read && !caller.is_provisional())?;
    Some(caller.ended().await)
}

/// Ends a stream with an error record when the token ends. A read, which may have waited long, is checked once more.
pub(super) fn enforce(caller: &Caller, is_read: bool, response: Response) -> Response {
    if is_read && let Err(problem) = caller.check_valid() {
        return problem.into_response();
    }
    let Some(kind) = Timeouts::of(response.headers()).stream else {
        return response;
    };
    response.map(|body| {
        let start = Some((body.into_data_stream(), caller.clone()));
        Body::from_stream(stream::unfold(start, move |state| async move {
            let (mut chunks, caller) = state?;
            tokio::select! {
                biased;
                // Chunks consist of whole records, so one can be appended after any of them.
                problem = caller.ended() => Some((last_record(kind, &problem).map(Into::into), None)),
                chunk = chunks.next() => Some((chunk?, Some((chunks, caller)))),
            }
        }))
    })
}

fn last_record(kind: StreamKind, problem: &Problem) -> Result<String, axum::Error> {
    let problem = serde_json::to_string(problem).map_err(axum::Error::new)?;
    Ok(match kind {
        StreamKind::Listing => format!("{{\"error\":{problem}}}\n"),
        StreamKind::Watch => format!("event: error\ndata: {{\"error\":{problem}}}\n\n"),
    })
}
