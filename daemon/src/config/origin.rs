//! Web origins, in the form in which browsers send them.

use std::str::FromStr;

use axum::http::{HeaderValue, Uri};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Origin(String);

impl Origin {
    pub(crate) fn matches(&self, header: &HeaderValue) -> bool {
        *header == self.0
    }

    /// Whether a page's URL has this origin.
    pub(crate) fn contains(&self, url: &str) -> bool {
        let path = url.strip_prefix(&self.0);
        path.is_some_and(|path| path.starts_with('/'))
    }
}

impl FromStr for Origin {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const SHAPE: &str = "expected a scheme, a host and an optional port, and nothing else";
        if text.contains('*') {
            return Err("wildcards are not supported; list each origin");
        }
        if !text.is_ascii() {
            return Err("write an international host name in its xn-- form");
        }
        let text = text.trim().to_ascii_lowercase();
        let uri: Uri = text.parse().map_err(|_| SHAPE)?;
        let (scheme, host) = uri.scheme_str().zip(uri.host()).ok_or(SHAPE)?;
        let site = format!("{scheme}://{host}");
        let full = match uri.port_u16() {
            Some(port) => format!("{site}:{port}"),
            None => site.clone(),
        };
        if host.is_empty() || text.strip_suffix('/').unwrap_or(&text) != full {
            return Err(SHAPE);
        }
        Ok(Self(match (scheme, uri.port_u16()) {
            ("http", Some(80)) | ("https", Some(443)) => site,
            _ => full,
        }))
    }
}
