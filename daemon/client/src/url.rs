//! Builds and reads a request's path and query.

use std::fmt::Display;
use std::ops::Deref;

use crate::encode;

/// The encoded value of a query parameter.
pub(crate) fn parameter<'a>(url: &'a str, name: &str) -> Option<&'a str> {
    let mut all = url.split_once('?')?.1.split('&');
    all.find_map(|parameter| parameter.strip_prefix(name)?.strip_prefix('='))
}

/// The first segment below a database, such as `keys`.
pub(crate) fn route(url: &str) -> Option<&str> {
    url.strip_prefix("/v1/databases/")?.split(['/', '?']).nth(1)
}

pub(crate) struct Url(String);

impl Url {
    pub(crate) fn new(path: impl Into<String>) -> Self {
        Self(path.into())
    }

    pub(crate) fn with(self, name: &str, value: impl Display) -> Self {
        self.query(&format!("{name}={}", encode(&value.to_string())))
    }

    /// Adds the parameter once per value.
    pub(crate) fn optional(self, name: &str, values: impl IntoIterator<Item: Display>) -> Self {
        values
            .into_iter()
            .fold(self, |url, value| url.with(name, value))
    }

    /// Adds parameters that are already encoded.
    pub(crate) fn query(mut self, encoded: &str) -> Self {
        if !encoded.is_empty() {
            self.0.push(if self.0.contains('?') { '&' } else { '?' });
            self.0.push_str(encoded.trim_start_matches('&'));
        }
        self
    }
}

impl Deref for Url {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}
