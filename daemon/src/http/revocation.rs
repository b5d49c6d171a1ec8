//! Withholds data from a client whose token is revoked or expires during its request.

use std::sync::atomic::Ordering::Relaxed;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};

use super::call::Exchange;
use super::response::SERVED_BY;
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
pub(super) async fn enforce(exchange: &Exchange, caller: &Caller, response: Response) -> Response {
    let holder = response.headers().get(SERVED_BY);
    let holder = holder.filter(|_| caller.needs_revocations());
    let holder = holder.and_then(|value| value.to_str().ok()?.parse().ok());
    let checked = match exchange.endpoint.get() {
        Some(it) if it.scope != Some(Scope::Read) => Ok(()),
        Some(it) if it.names_database() && !exchange.has_quorum_check.load(Relaxed) => {
            caller.check_after_read(holder).await
        }
        _ => caller.check_valid(),
    };
    if let Err(problem) = checked {
        return problem.into_response();
    }
    let Some(kind) = Timeouts::of(response.headers()).stream else {
        return response;
    };
    response.map(|body| {
        let start = Some((body.into_data_stream(), caller.clone()));
        Body::from_stream(stream::unfold(start, move |state| async move {
            let (mut chunks, caller) = state?;
            let next = async {
                let chunk = chunks.next().await;
                // A listing has one snapshot, which is checked already.
                if matches!(kind, StreamKind::Watch) {
                    caller.check_after_read(holder).await?;
                }
                Ok::<_, Problem>(chunk)
            };
            let next = tokio::select! {
                biased;
                problem = caller.ended() => Err(problem),
                next = next => next,
            };
            match next {
                Ok(chunk) => Some((chunk?, Some((chunks, caller)))),
                // Chunks consist of whole records, so one can be appended after any of them.
                Err(problem) => Some((last_record(kind, &problem).map(Into::into), None)),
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
