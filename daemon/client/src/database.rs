//! One database: reads, writes and listings.

use std::io::Read;
use std::time::Duration;

use crdt::{DatabaseName, Dot, Key};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use ureq::Body;
use ureq::http::{Method, Response};

use crate::client::{Client, read_body, read_json};
use crate::encoding::Encoding;
use crate::error::ClientError;
use crate::problem::Code;
use crate::records::{Listing, Records};
use crate::watch::Watch;

/// Everything but what RFC 3986 calls unreserved.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Percent-encodes a segment of a path or a parameter.
#[must_use]
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// A name for a write, by which a second try of it is known.
#[must_use]
pub fn new_request() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// When a write is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Once it is on the disk of the node that takes it.
    Sync,
    /// Before that: it may be lost when that machine loses power.
    Buffered,
    /// In a fleet: once so many holders have it on disk; else the answer is [`Code::Unconfirmed`].
    Require(u8),
    /// In a fleet: once so many have it, or at the deadline with those that do.
    Prefer(u8),
    /// In a fleet: once one holder has it on disk.
    Local,
}

impl std::fmt::Display for Durability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Sync => f.write_str("sync"),
            Self::Buffered => f.write_str("buffered"),
            Self::Require(holders) => write!(f, "require({holders})"),
            Self::Prefer(holders) => write!(f, "prefer({holders})"),
            Self::Local => f.write_str("local"),
        }
    }
}

/// What must be at the key for a write to happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// Nothing.
    IfAbsent,
    /// What this write put there.
    IfMatch(Dot),
}

/// How to write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// When it is answered; without, as the node or the database has it.
    pub durability: Option<Durability>,
    /// In a fleet: how long it may take to be confirmed.
    pub deadline: Option<Duration>,
    /// In a fleet: write also where too few holders are ready to confirm it.
    pub attempt: bool,
    /// What must be there, or nothing is written.
    pub condition: Option<Condition>,
    /// The writes that it replaces; without, all that the node has at the key.
    pub seen: Vec<Dot>,
    /// How long the value lives; for puts.
    pub ttl: Option<Duration>,
    /// Its name, 32 hex digits; without, one is drawn ([`new_request`]). The same write with the same name happens once.
    pub request: Option<String>,
}

impl WriteOptions {
    /// The parameters that say all this but the condition, for [`Database::send`]. The name is among them, given or drawn.
    #[must_use]
    pub fn query(&self) -> String {
        let request = self.request.clone().unwrap_or_else(new_request);
        let seen: Vec<String> = self.seen.iter().map(ToString::to_string).collect();
        let said = [
            ("durability", self.durability.map(|durability| durability.to_string())),
            ("deadline_ms", self.deadline.map(|time| time.as_millis().to_string())),
            ("attempt", self.attempt.then(|| "true".to_owned())),
            ("seen", (!seen.is_empty()).then(|| seen.join(","))),
            ("ttl_ms", self.ttl.map(|time| time.as_millis().to_string())),
        ];
        let said = said.into_iter().filter_map(|(name, value)| Some(format!("&{name}={}", value?)));
        format!("request={request}{}", said.collect::<String>())
    }

    /// The header of a condition.
    fn header(&self) -> Option<(&'static str, String)> {
        self.condition.map(|condition| match condition {
            Condition::IfAbsent => ("if-none-match", "*".to_owned()),
            Condition::IfMatch(dot) => ("if-match", format!("\"{dot}\"")),
        })
    }
}

/// How to read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Not before this write can be read there.
    pub at: Option<Dot>,
    /// How long to wait for it.
    pub wait: Option<Duration>,
    /// In a fleet: how long a holder may take to be reached and to answer; without, as the node has it.
    pub deadline: Option<Duration>,
    /// In a fleet: check the set of holders with the other members instead of relying on a lease.
    pub confirmed: bool,
    /// In a fleet: read the nearest copy without a quorum check. It may lack confirmed writes.
    pub stale: bool,
}

impl ReadOptions {
    /// The parameters that say all this, each after a `&`.
    #[must_use]
    pub fn query(&self) -> String {
        let said = [
            ("at", self.at.map(|dot| dot.to_string())),
            ("wait", self.wait.map(|wait| wait.as_millis().to_string())),
            ("deadline_ms", self.deadline.map(|time| time.as_millis().to_string())),
            ("confirmed", self.confirmed.then(|| "true".to_owned())),
            ("stale", self.stale.then(|| "true".to_owned())),
        ];
        said.into_iter().filter_map(|(name, value)| Some(format!("&{name}={}", value?))).collect()
    }
}

/// What is at a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The bytes.
    pub bytes: Vec<u8>,
    /// The write that put them, for [`Condition::IfMatch`].
    pub dot: String,
    /// When it was put, by its writer's clock.
    pub stamp: String,
    /// In a fleet: the holder that answered.
    pub served_by: Option<String>,
}

/// One op of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Puts a value.
    Put(Key, Vec<u8>),
    /// Deletes what is there.
    Delete(Key),
}

impl Op {
    fn document(&self) -> serde_json::Value {
        match self {
            Self::Put(key, value) => {
                let (encoding, value) = Encoding::encode(value);
                serde_json::json!({ "put": key.as_str(), "encoding": encoding, "value": value })
            }
            Self::Delete(key) => serde_json::json!({ "delete": key.as_str() }),
        }
    }
}

/// What became of a write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Written {
    /// The write; none if there was nothing to write, as where nothing is to be deleted.
    pub dot: Option<String>,
    /// What was done: `put`, `deleted`, `absent`, `repeated` and others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub op: Option<String>,
    /// The same of each op of a batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ops: Option<Vec<String>>,
    /// In a fleet: the nodes that have it on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<String>>,
    /// In a fleet: as many as were asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed: Option<bool>,
    /// In a fleet: a condition was judged by a holder that may have lacked something.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<bool>,
    /// In a fleet: the holder that took it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_by: Option<String>,
    /// In a fleet: the name by which it is known again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// In a fleet: how long that took, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<f64>,
}

/// One database of a node, or of a fleet.
#[derive(Debug, Clone)]
pub struct Database {
    client: Client,
    /// The path of the database, without a slash at the end.
    path: String,
}

impl Database {
    pub(crate) fn new(client: Client, name: &DatabaseName) -> Self {
        Self { client, path: format!("/v1/databases/{name}") }
    }

    /// What is at a key, or `None` where nothing is.
    ///
    /// # Errors
    /// When no node answers. That is never taken for an absence.
    pub fn get(&self, key: &Key, options: &ReadOptions) -> Result<Option<Value>, ClientError> {
        let response = match self.send(Method::GET, &format!("{}?{}", key_path(key), options.query()), "", &[]) {
            Ok(response) => response,
            Err(error) if error.code() == Some(Code::KeyNotFound) => return Ok(None),
            Err(error) => return Err(error),
        };
        let header = |name: &str| Some(response.headers().get(name)?.to_str().ok()?.to_owned());
        let (dot, stamp) = (header("kvdb-dot").unwrap_or_default(), header("kvdb-stamp").unwrap_or_default());
        let served_by = header("kvdb-served-by");
        Ok(Some(Value { dot, stamp, served_by, bytes: read_body(response, true)? }))
    }

    /// Puts a value.
    ///
    /// # Errors
    /// When it was not written, or is not known to be written as durably as asked: [`ClientError::outcome`] tells. A second try with
    /// the same [`WriteOptions::request`] does not write twice.
    pub fn put(&self, key: &Key, value: &[u8], options: &WriteOptions) -> Result<Written, ClientError> {
        self.write(Method::PUT, key, "application/octet-stream", value, options)
    }

    /// Deletes what is at a key. Where nothing is, nothing is written, which is no error.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub fn delete(&self, key: &Key, options: &WriteOptions) -> Result<Written, ClientError> {
        self.write(Method::DELETE, key, "", &[], options)
    }

    /// Does several things at once: all of them can be read at the same moment, and are lost or kept together. The last op on a key
    /// counts.
    ///
    /// # Errors
    /// As [`Self::put`], and for options that are about one key: a condition, `seen` and `ttl`.
    pub fn batch(&self, ops: &[Op], options: &WriteOptions) -> Result<Written, ClientError> {
        // The node would not look at it. What else is about one key it refuses.
        if options.condition.is_some() {
            return Err(ClientError::bad_input("a batch has no condition: it would be about one key"));
        }
        let body = serde_json::json!({ "ops": ops.iter().map(Op::document).collect::<Vec<_>>() }).to_string();
        let below = format!("batch?{}", options.query());
        read_json(self.send(Method::POST, &below, "application/json", body.as_bytes())?, false)
    }

    fn write(&self, method: Method, key: &Key, kind: &str, body: &[u8], options: &WriteOptions) -> Result<Written, ClientError> {
        let path = format!("{}/{}?{}", self.path, key_path(key), options.query());
        let header = options.header();
        let header = header.as_ref().map(|(name, value)| (*name, value.as_str()));
        read_json(self.client.send_with(method, &path, kind, header, body)?, false)
    }

    /// All entries below a prefix such as `/rack`, or all there are with an empty one, as they were at one moment.
    ///
    /// # Errors
    /// When no node answers; and as an item when the listing breaks off.
    pub fn list(&self, prefix: &str) -> Result<Listing<impl Read + use<>>, ClientError> {
        self.list_with(prefix, &ReadOptions::default())
    }

    /// As [`Self::list`], with read options.
    ///
    /// # Errors
    /// As [`Self::list`].
    pub fn list_with(&self, prefix: &str, options: &ReadOptions) -> Result<Listing<impl Read + use<>>, ClientError> {
        self.records(&format!("list?prefix={}{}", encode(prefix), options.query())).map(Listing::new)
    }

    /// The records of a listing from any route below the database, such as `list?prefix=%2Frack&keys_only=true`.
    ///
    /// # Errors
    /// When no node answers.
    pub fn records(&self, below: &str) -> Result<Records<impl Read + use<>>, ClientError> {
        Ok(Records::new(self.send(Method::GET, below, "", &[])?.into_body().into_reader()))
    }

    /// Follows the keys below a prefix, over broken connections. `from` is `now`, `list` (all that is there comes first), or the
    /// token of an earlier event.
    #[must_use]
    pub fn watch(&self, prefix: &str, from: &str, keys_only: bool) -> Watch {
        self.watch_with(prefix, from, keys_only, &ReadOptions::default())
    }

    /// As [`Self::watch`], with read options that apply each time the watch connects.
    #[must_use]
    pub fn watch_with(&self, prefix: &str, from: &str, keys_only: bool, options: &ReadOptions) -> Watch {
        Watch::new(self.clone(), prefix, from, keys_only, options)
    }

    /// Sends a request to any route below the database; see [`Client::send`].
    ///
    /// # Errors
    /// As there.
    pub fn send(&self, method: Method, below: &str, kind: &str, body: &[u8]) -> Result<Response<Body>, ClientError> {
        self.client.send(method, &format!("{}/{below}", self.path), kind, body)
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// The same database, asked with another patience.
    pub(crate) fn with_patience(self, answer: Duration, silence: Duration) -> Self {
        Self { client: self.client.with_patience(answer, silence), ..self }
    }
}

/// The path of a key below its database: each segment encoded, so that nothing on the way can change it.
fn key_path(key: &Key) -> String {
    let segments: Vec<String> = key.as_str().split('/').skip(1).map(encode).collect();
    format!("keys/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k07_keys_are_encoded_segment_by_segment() {
        let key = Key::parse("/a b/c%2F#?+;é/..x").unwrap();
        assert_eq!(key_path(&key), "keys/a%20b/c%252F%23%3F%2B%3B%C3%A9/..x");
    }
}
