//! The audit log: one line for each authenticated request to an admin route, and a sample of failed authentications.

use std::net::SocketAddr;

use axum::http::{Method, StatusCode, Uri};

use super::call::Exchange;
use super::params::decode;
use crate::config::Scope;

const MAX_PATH_CHARS: usize = 256;

/// Logs when dropped, so that a client cannot hide an action by cancelling its request.
pub(super) struct Audit<'a> {
    pub(super) exchange: &'a Exchange,
    pub(super) method: &'a Method,
    pub(super) uri: &'a Uri,
    pub(super) client: Option<SocketAddr>,
    pub(super) status: Option<StatusCode>,
}

impl Drop for Audit<'_> {
    fn drop(&mut self) {
        let Ok(caller) = self.exchange.caller() else {
            return;
        };
        if self.status == Some(StatusCode::UNAUTHORIZED) {
            caller.log_rejection(self.client);
        }
        if let Some(endpoint) = self.exchange.endpoint.get()
            && endpoint.scope == Some(Scope::Admin)
            && let Some(token) = caller.name()
        {
            // The query is left out because it may contain keys.
            let parts = self.uri.path().split('/').take(MAX_PATH_CHARS).map(|part| {
                let text = decode(part).unwrap_or(part.into());
                let is_secret = caller.is_secret(&text);
                if is_secret { "(hidden)" } else { part }
            });
            let path: String = parts
                .collect::<Vec<_>>()
                .join("/")
                .chars()
                .take(MAX_PATH_CHARS)
                .collect();
            let client = self.client.map(tracing::field::display);
            let action = endpoint.label;
            let method = self.method.as_str();
            let status = self.status.as_ref().map_or("cancelled", StatusCode::as_str);
            tracing::info!(target: "kvdb::audit", token, action, method, path, status, client, "admin request");
        }
    }
}
