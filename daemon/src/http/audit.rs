//! The audit log: one line for each authenticated request to an admin route.

use axum::http::{Method, StatusCode, Uri};

use super::call::Exchange;
use crate::config::Scope;

const MAX_PATH_CHARS: usize = 256;

/// Logs when dropped, so that a client cannot hide an action by cancelling its request.
pub(super) struct Audit<'a> {
    pub(super) exchange: &'a Exchange,
    pub(super) method: &'a Method,
    pub(super) uri: &'a Uri,
    pub(super) status: Option<StatusCode>,
}

impl Drop for Audit<'_> {
    fn drop(&mut self) {
        if let Some(endpoint) = self.exchange.endpoint.get()
            && endpoint.scope == Some(Scope::Admin)
            && let Ok(caller) = self.exchange.caller()
            && let Some(token) = caller.name()
        {
            // The query is left out because it may contain keys.
            let path: String = self.uri.path().chars().take(MAX_PATH_CHARS).collect();
            let (action, method) = (endpoint.label, self.method.as_str());
            let status = self.status.as_ref().map_or("cancelled", StatusCode::as_str);
            tracing::info!(target: "kvdb::audit", token, action, method, path, status, "admin request");
        }
    }
}
