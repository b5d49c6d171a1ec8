//! Helpers for concurrent writers: decoded siblings, and [`Claims`].

use crdt::{Claims, Dot, Key};
use ureq::http::{HeaderMap, Method};

use crate::api::internal::{Sibling, Siblings};
use crate::database::{header, key_path};
use crate::problem::{Code, Outcome};
use crate::{ClientError, Database, Entry, ReadOptions, WriteOptions, read_body};

/// One of a key's concurrent values.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Version {
    /// Identifies the value in [`WriteOptions::seen`] and in conditions.
    pub dot: Dot,
    /// The value.
    pub value: Vec<u8>,
    /// When the value expires, in Unix milliseconds.
    pub expires_ms: Option<u64>,
    /// The peer id of the node that wrote it, if known.
    pub author: Option<String>,
    /// That node's name, if it is known and the key has several values. A peer chooses its own, which need not be unique.
    pub author_name: Option<String>,
}

impl Version {
    /// Whether a key's values differ in their bytes or expiry.
    pub(crate) fn is_conflict(all: &[Self]) -> bool {
        let mut pairs = all.iter().zip(all.iter().skip(1));
        pairs.any(|(a, b)| (&a.value, a.expires_ms) != (&b.value, b.expires_ms))
    }

    /// Decodes the response to a read of siblings.
    pub(crate) fn all(found: Result<&Siblings, &ClientError>) -> Result<Vec<Self>, ClientError> {
        let found = match found {
            Err(error) if error.code() == Some(Code::KeyNotFound) => return Ok(Vec::new()),
            found => found.map_err(Clone::clone)?,
        };
        let decode = |sibling: &Sibling| {
            Some(Self {
                dot: sibling.dot.parse().ok()?,
                value: sibling.encoding.decode(sibling.value.clone()).ok()?,
                expires_ms: sibling.expires_ms,
                author: sibling.author.clone(),
                author_name: sibling.author_name.clone(),
            })
        };
        let versions: Option<_> = found.siblings.iter().map(decode).collect();
        versions.ok_or_else(|| ClientError::retry("the response contains an invalid sibling"))
    }
}

pub(crate) fn count_siblings(headers: &HeaderMap) -> usize {
    header(headers, "kvdb-siblings")
        .and_then(|count| count.parse().ok())
        .unwrap_or(1)
}

impl Entry {
    pub(crate) fn of_get(key: &Key, headers: &HeaderMap, value: Vec<u8>) -> Self {
        Self {
            key: key.as_str().to_owned(),
            value,
            dot: header(headers, "kvdb-dot").unwrap_or_default(),
            siblings: count_siblings(headers),
        }
    }
}

impl Database {
    /// As [`Self::get`], with the number of the key's siblings. A plain put replaces them all; see [`Self::resolve`].
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn entry(&self, key: &Key, options: &ReadOptions) -> Result<Option<Entry>, ClientError> {
        let path = format!("{}?{}", key_path(key), options.query());
        let mut response = match self.send(Method::GET, &path, "", &[]) {
            Err(error) if error.code() == Some(Code::KeyNotFound) => return Ok(None),
            response => response?,
        };
        let headers = std::mem::take(response.headers_mut());
        Ok(Some(Entry::of_get(
            key,
            &headers,
            read_body(response, true)?,
        )))
    }

    /// As [`Self::siblings`], decoded. The result is empty if the key is absent.
    ///
    /// # Errors
    /// If no server completes the read.
    pub fn versions(&self, key: &Key, options: &ReadOptions) -> Result<Vec<Version>, ClientError> {
        let url = self
            .url("/siblings")
            .with("key", key)
            .query(&options.query());
        Version::all(self.client().get_json(&url).as_ref())
    }

    /// Claims a resource, then reads its claims. Claiming again keeps the claimant's place and renews a TTL.
    ///
    /// # Errors
    /// As [`Self::put`] and [`Self::resolve_claims`]. Repeating the call is safe.
    pub fn claim(
        &self,
        resource: &Key,
        claimant: &str,
        options: &WriteOptions,
    ) -> Result<Claims, ClientError> {
        let mut read = ReadOptions {
            deadline: options.deadline,
            ..ReadOptions::default()
        };
        let key = self.resolve_claims(resource, &read)?.key_for(claimant);
        let written = self.put(&key.map_err(ClientError::bad_input)?, b"", options)?;
        read.at = written.dot.and_then(|dot| dot.parse().ok());
        self.resolve_claims(resource, &read).map_err(|mut error| {
            error.outcome = Outcome::Written;
            error
        })
    }

    /// Reads the claims to a resource from one snapshot.
    ///
    /// # Errors
    /// If the listing fails, or contains other keys or more than [`Claims::MAX`].
    pub fn resolve_claims(
        &self,
        resource: &Key,
        options: &ReadOptions,
    ) -> Result<Claims, ClientError> {
        let mut claims = Claims::new(resource);
        for key in self.keys(resource.as_str(), options)? {
            claims.insert(key?).map_err(ClientError::bad_input)?;
        }
        Ok(claims)
    }

    /// Withdraws a claim, if it exists. The next claimant succeeds a withdrawn winner.
    ///
    /// # Errors
    /// As [`Self::claim`].
    pub fn release_claim(&self, resource: &Key, claimant: &str) -> Result<(), ClientError> {
        let claims = self.resolve_claims(resource, &ReadOptions::default())?;
        for key in claims.keys_of(claimant) {
            self.delete(&key, &WriteOptions::default())?;
        }
        Ok(())
    }
}
