//! Streams NDJSON progress for long operations, ending with the result or error.

use std::future::Future;

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::limits::STREAM_CHUNKS;
use crate::problem::Problem;

/// Where a work tells how far it is.
#[derive(Clone)]
pub(super) struct Told(mpsc::Sender<Bytes>);

impl Told {
    /// A record. One that finds no room is out of date by the time there is some.
    pub(super) fn tell(&self, record: &Value) {
        drop(self.0.try_send(line(record)));
    }
}

/// Does a work and sends what it tells. A client that goes away ends it at its next point of rest.
pub(super) fn records<T, E, F>(work: impl FnOnce(Told) -> F, outcome: fn(&T) -> Value) -> Response
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
    Problem: From<E>,
{
    let (sender, receiver) = mpsc::channel(STREAM_CHUNKS);
    let work = work(Told(sender.clone()));
    tokio::spawn(async move {
        tokio::select! {
            done = work => {
                let record = match done {
                    Ok(done) => json!({ "end": outcome(&done) }),
                    Err(error) => json!({ "error": Problem::from(error) }),
                };
                drop(sender.send(line(&record)).await);
            }
            () = sender.closed() => {}
        }
    });
    let lines = futures::stream::unfold(receiver, |mut receiver| async {
        let line: Result<Bytes, std::io::Error> = Ok(receiver.recv().await?);
        Some((line, receiver))
    });
    let mut response = Response::new(Body::from_stream(lines));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/x-ndjson"),
    );
    response
}

fn line(record: &Value) -> Bytes {
    Bytes::from(format!("{record}\n"))
}
