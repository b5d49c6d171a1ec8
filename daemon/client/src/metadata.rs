//! Reads a value's metadata without the value.

use crdt::Key;
use ureq::http::{HeaderMap, Method};

use crate::conflicts::count_siblings;
use crate::database::{header, key_path};
use crate::problem::Code;
use crate::{ClientError, Database, ReadOptions};

/// What [`Database::head`] reports about a key's winning value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metadata {
    /// The dot of the write.
    pub dot: String,
    /// The length of the value in bytes.
    pub size: usize,
    /// The expiry in Unix milliseconds.
    pub expires_ms: Option<u64>,
    /// The number of live values at the key.
    pub siblings: usize,
}

impl Metadata {
    pub(crate) fn read(
        response: Result<HeaderMap, ClientError>,
    ) -> Result<Option<Self>, ClientError> {
        let headers = match response {
            Err(error) if error.code() == Some(Code::KeyNotFound) => return Ok(None),
            response => response?,
        };
        let size = header(&headers, "content-length").and_then(|text| text.parse().ok());
        Ok(Some(Self {
            dot: header(&headers, "kvdb-dot")
                .ok_or_else(|| ClientError::invalid(true, "no dot"))?,
            size: size.unwrap_or_default(),
            siblings: count_siblings(&headers),
            expires_ms: header(&headers, "kvdb-expires-ms").and_then(|text| text.parse().ok()),
        }))
    }
}

impl Database {
    /// As [`Self::get`], without transferring the value.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn head(&self, key: &Key, options: &ReadOptions) -> Result<Option<Metadata>, ClientError> {
        let path = format!("{}?{}", key_path(key), options.query());
        let response = self.send(Method::HEAD, &path, "", &[]);
        Metadata::read(response.map(|it| it.into_parts().0.headers))
    }
}
