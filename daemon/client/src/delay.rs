//! Bounds how late a change can take effect, by the server's own time.

use std::time::{Duration, Instant};

use ureq::http::{HeaderMap, HeaderName, HeaderValue};

use crate::ClientError;

pub(crate) const NOT_AFTER: HeaderName = HeaderName::from_static("kvdb-not-after-ms");

/// The header of a retry, with which a server refuses it if the database has been dropped since the call `began`.
pub(crate) fn retry_age(began: Instant) -> (HeaderName, HeaderValue) {
    let age = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    (HeaderName::from_static("kvdb-retry-age-ms"), age.into())
}

/// The value of [`NOT_AFTER`], given the headers of a response to `/healthz` that has just arrived.
pub(crate) fn not_after(health: &HeaderMap, delay: Duration) -> Result<HeaderValue, ClientError> {
    let time = health.get("kvdb-time-ms");
    let Some(time) = time.and_then(|value| value.to_str().ok()?.parse::<u64>().ok()) else {
        return Err(ClientError::bad_input(
            "cannot limit the request's delay, since /healthz has no kvdb-time-ms header; upgrade the server, or check the proxy",
        ));
    };
    let delay = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
    Ok(time.saturating_add(delay).into())
}
