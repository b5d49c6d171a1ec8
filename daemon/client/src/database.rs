//! One database: reads, writes and listings.

use std::io::Read;
use std::time::{Duration, UNIX_EPOCH};

use crdt::{DatabaseName, Dot, Key};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ureq::Body;
use ureq::http::{HeaderMap, Method, Response};

use crate::admin::Document;
use crate::api::internal::IMPORT_LINES;
use crate::api::{BatchOp, BatchRequest, Heads, KeyHistory, Siblings, Waited};
use crate::client::{Client, ExtraHeader, read_body, read_json};
use crate::deadline::Deadline;
use crate::encoding::Encoding;
use crate::error::ClientError;
use crate::problem::Code;
use crate::records::{Listing, Next, Records};
use crate::url::Url;
use crate::watch::{Watch, WatchState};

pub(crate) const SERVED_BY: &str = "kvdb-served-by";

/// A tuple, because [`Database::get_with_expiry`] was released with one.
type ValueWithExpiry = (Value, Option<u64>);

/// Everything but what RFC 3986 calls unreserved.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Percent-encodes a segment of a path or a parameter.
#[must_use]
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Generates a request id, which lets the server deduplicate retries of a write.
#[must_use]
pub fn new_request() -> String {
    // Ids that begin with the time are much cheaper for the server to index than random ones.
    let micros = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    format!("{:032x}", micros << 64 | u128::from(rand::random::<u64>()))
}

/// How durable a write must be before the server acknowledges it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Synced to disk on the node that accepts the write.
    Sync,
    /// Not yet synced; a power failure on that node can lose the write.
    Buffered,
    /// On disk on this many nodes, or the write fails with [`Code::Unconfirmed`].
    Require(u8),
    /// Waits for this many nodes, but succeeds with fewer at the deadline.
    Prefer(u8),
    /// On disk on one node.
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

/// The precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The key has no value.
    IfAbsent,
    /// The key's current value has this dot.
    IfMatch(Dot),
}

/// Options for puts, deletes and batches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Overrides the default durability of the node or database.
    pub durability: Option<Durability>,
    /// Ends the call, with its retries. The client waits another 0.5 s for the response that says whether the write exists.
    pub deadline: Option<Duration>,
    /// Write even if too few holders are ready to confirm, as a node outside a fleet always does.
    pub attempt: bool,
    /// A precondition; nothing is written if it fails.
    pub condition: Option<Condition>,
    /// The siblings to replace. If empty, the write replaces every value the node has at the key.
    pub seen: Vec<Dot>,
    /// Time to live; applies to puts.
    pub ttl: Option<Duration>,
    /// The request id that deduplicates retries: 32 hex digits. Defaults to [`new_request`].
    pub request: Option<String>,
}

impl WriteOptions {
    /// Encodes all options except the condition as query parameters for [`Database::send`], generating a request id if none is
    /// set.
    #[must_use]
    pub fn query(&self) -> String {
        let request = self.request.clone().unwrap_or_else(new_request);
        let seen: Vec<String> = self.seen.iter().map(ToString::to_string).collect();
        [
            format!("request={request}"),
            self.confirmation_query(),
            parameter("seen", (!seen.is_empty()).then(|| seen.join(","))),
            parameter("ttl_ms", self.ttl.map(|time| time.as_millis())),
        ]
        .concat()
    }

    pub(crate) fn touch_query(&self, ttl: Option<Duration>) -> String {
        Self {
            ttl,
            ..self.clone()
        }
        .query()
            + &parameter("no_ttl", ttl.is_none().then_some(true))
    }

    /// The parameters that the writes of one `write-many` request share.
    pub(crate) fn confirmation_query(&self) -> String {
        [
            parameter("durability", self.durability),
            parameter("deadline_ms", self.deadline.map(|time| time.as_millis())),
            parameter("attempt", self.attempt.then_some(true)),
        ]
        .concat()
    }

    pub(crate) fn batch_query(&self) -> Result<String, ClientError> {
        // Older servers ignore it. They reject the other single-key options.
        if self.condition.is_some() {
            return Err(ClientError::bad_input(
                "a condition applies to one key and cannot be set on a batch",
            ));
        }
        Ok(self.query())
    }

    /// The header of a condition.
    pub(crate) fn header(&self) -> Option<ExtraHeader> {
        self.condition.map(|condition| match condition {
            Condition::IfAbsent => ExtraHeader::new("if-none-match", "*"),
            Condition::IfMatch(dot) => ExtraHeader::new("if-match", format!("\"{dot}\"")),
        })
    }
}

/// Options for reads, listings and watches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Wait until this write is visible on the serving node.
    pub at: Option<Dot>,
    /// How long to wait for [`Self::at`].
    pub wait: Option<Duration>,
    /// Ends the call, with its retries, or the opening of a listing or watch. [`Self::wait`] adds to it.
    pub deadline: Option<Duration>,
    /// In a fleet: check the set of holders with the other members instead of relying on a lease.
    pub confirmed: bool,
    /// In a fleet: read the nearest copy without a quorum check. It may lack confirmed writes.
    pub stale: bool,
}

impl ReadOptions {
    /// The options of one of a call's requests.
    pub(crate) fn until(&self, deadline: Option<Deadline>) -> Result<Self, ClientError> {
        let deadline = deadline.map(Deadline::for_next_request).transpose()?;
        Ok(Self {
            deadline,
            ..self.clone()
        })
    }

    /// Encodes the options as query parameters, each preceded by `&`.
    #[must_use]
    pub fn query(&self) -> String {
        [
            parameter("at", self.at),
            parameter("wait", self.wait.map(|time| time.as_millis())),
            parameter("deadline_ms", self.deadline.map(|time| time.as_millis())),
            parameter("confirmed", self.confirmed.then_some(true)),
            parameter("stale", self.stale.then_some(true)),
        ]
        .concat()
    }
}

/// Selects the records of [`Database::scan`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct ListOptions {
    /// Only keys below this prefix.
    pub prefix: String,
    /// Resume after this key or common prefix.
    pub after: Option<String>,
    /// The maximum number of records.
    pub limit: Option<u32>,
    /// Only keys that match one of these regular expressions, if any are given.
    pub regex: Vec<String>,
    /// Only keys whose siblings differ in their bytes or expiry.
    pub conflicts: bool,
    /// Collapse nested keys into their common prefixes.
    pub delimiter: bool,
    /// List in descending order.
    pub reverse: bool,
    /// Omit the values.
    pub keys_only: bool,
    /// Consistency and deadline.
    pub read: ReadOptions,
}

impl ListOptions {
    /// The route and query, relative to the database.
    pub(crate) fn url(&self) -> Url {
        let route = if self.conflicts { "conflicts" } else { "list" };
        self.url_of(route, self.limit)
    }

    pub(crate) fn url_of(&self, route: &str, limit: Option<u32>) -> Url {
        Url::new(route)
            .with("prefix", &self.prefix)
            .optional("after", &self.after)
            .optional("limit", limit)
            .optional("regex", &self.regex)
            .optional("delimiter", self.delimiter.then_some('/'))
            .optional("reverse", self.reverse.then_some(true))
            .optional("keys_only", self.keys_only.then_some(true))
            .query(&self.read.query())
    }
}

/// A key's value and its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The bytes.
    pub bytes: Vec<u8>,
    /// The dot of the write, for use with [`Condition::IfMatch`].
    pub dot: String,
    /// The writer's hybrid logical clock at the time of the write.
    pub stamp: String,
    /// Fleet only: the holder that served the read.
    pub served_by: Option<String>,
}

impl Value {
    pub(crate) fn new(headers: &HeaderMap, bytes: Vec<u8>) -> Self {
        Self {
            bytes,
            dot: header(headers, "kvdb-dot").unwrap_or_default(),
            stamp: header(headers, "kvdb-stamp").unwrap_or_default(),
            served_by: header(headers, SERVED_BY),
        }
    }
}

pub(crate) fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    Some(headers.get(name)?.to_str().ok()?.to_owned())
}

/// One op of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Puts a value. The result has no dot if a server before release 0.7.0 reports that a simultaneous put has `replaced` the value.
    Put(Key, Vec<u8>),
    /// Deletes a key.
    Delete(Key),
}

impl Op {
    pub(crate) fn document(&self) -> BatchOp {
        match self {
            Self::Put(key, value) => {
                let (encoding, value) = Encoding::encode(value);
                BatchOp {
                    put: Some(key.to_string()),
                    encoding: Some(encoding),
                    value: Some(value),
                    ..BatchOp::default()
                }
            }
            Self::Delete(key) => BatchOp {
                delete: Some(key.to_string()),
                ..BatchOp::default()
            },
        }
    }
}

/// The result of a successful write.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Written {
    /// Fleet only: whether the requested number of holders acknowledged the write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed: Option<bool>,
    /// The dot of the write, or `None` if nothing was written, as when deleting an absent key.
    pub dot: Option<String>,
    /// Fleet only: the holders that have the write on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<String>>,
    /// The effect, such as `put`, `deleted`, `absent` or `repeated`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub op: Option<String>,
    /// The effect of each op of a batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ops: Option<Vec<String>>,
    /// Fleet only: the request id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// Fleet only: the holder that accepted the write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_by: Option<String>,
    /// Fleet only: whether the holder that evaluated the condition may have been out of date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<bool>,
    /// Fleet only: the write's latency in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<f64>,
}

impl Written {
    /// Before release 0.7.0, a put that a simultaneous put has replaced gets the dot of that other value.
    pub(crate) fn without_foreign_dot(mut self) -> Self {
        if self
            .op
            .iter()
            .chain(self.ops.iter().flatten())
            .any(|it| it == "replaced")
        {
            self.dot = None;
        }
        self
    }
}

/// A handle to a database on a node or in a fleet.
#[derive(Debug, Clone)]
pub struct Database {
    client: Client,
    /// The path of the database, without a slash at the end.
    path: String,
    /// See [`Self::with_new_request`].
    is_request_new: bool,
}

impl Database {
    pub(crate) fn new(client: Client, name: &DatabaseName) -> Self {
        Self {
            client,
            path: format!("/v1/databases/{name}"),
            is_request_new: false,
        }
    }

    /// As [`Client::with_retries`], for this handle only.
    #[must_use]
    pub fn with_retries(self, retry_for: Duration) -> Self {
        Self {
            client: self.client.with_retries(retry_for),
            ..self
        }
    }

    /// A handle for one write. `is_new` promises that its [`WriteOptions::request`] was never sent before.
    #[doc(hidden, alias = "internal")]
    #[must_use]
    pub fn with_new_request(&self, is_new: bool) -> Self {
        Self {
            is_request_new: is_new,
            ..self.clone()
        }
    }

    /// Returns a key's value, or `None` if the key is absent.
    ///
    /// # Errors
    /// If no server completes the read. A failure is never reported as `None`.
    pub fn get(&self, key: &Key, options: &ReadOptions) -> Result<Option<Value>, ClientError> {
        Ok(self.get_with_expiry(key, options)?.map(|(value, _)| value))
    }

    /// As [`Self::get`], with the value's expiry in Unix milliseconds.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn get_with_expiry(
        &self,
        key: &Key,
        options: &ReadOptions,
    ) -> Result<Option<ValueWithExpiry>, ClientError> {
        let path = format!("{}?{}", key_path(key), options.query());
        let response = match self.send(Method::GET, &path, "", &[]) {
            Err(error) if error.code() == Some(Code::KeyNotFound) => return Ok(None),
            response => response?,
        };
        let metadata = Value::new(response.headers(), Vec::new());
        let expiry =
            header(response.headers(), "kvdb-expires-ms").and_then(|text| text.parse().ok());
        let bytes = read_body(response, true)?;
        Ok(Some((Value { bytes, ..metadata }, expiry)))
    }

    /// Puts a value.
    ///
    /// # Errors
    /// If the write fails or the requested durability is not confirmed. [`ClientError::outcome`] says whether the write may
    /// exist. Retry with the same [`WriteOptions::request`] so that the server can deduplicate it.
    pub fn put(
        &self,
        key: &Key,
        value: &[u8],
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        self.put_with(key, value, options, &options.query())
    }

    pub(crate) fn put_with(
        &self,
        key: &Key,
        value: &[u8],
        options: &WriteOptions,
        query: &str,
    ) -> Result<Written, ClientError> {
        ClientError::check_value(value)?;
        self.write(
            Method::PUT,
            &format!("{}/{}?{query}", self.path, key_path(key)),
            "application/octet-stream",
            value,
            options,
        )
        .map(Written::without_foreign_dot)
    }

    /// Deletes a key. Deleting an absent key succeeds and writes nothing.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub fn delete(&self, key: &Key, options: &WriteOptions) -> Result<Written, ClientError> {
        self.write(
            Method::DELETE,
            &self.write_path(key, options),
            "",
            &[],
            options,
        )
    }

    /// Gives a key a new time to live, or none, without rewriting its value. The result has no dot if the key is absent.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub fn touch(
        &self,
        key: &Key,
        ttl: Option<Duration>,
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        let path = format!(
            "{}/{}?{}",
            self.path,
            key_path(key),
            options.touch_query(ttl)
        );
        self.write(Method::PATCH, &path, "", &[], options)
    }

    /// Applies ops atomically: they become visible and durable together. The last op on a key wins.
    ///
    /// # Errors
    /// As [`Self::put`], or if a single-key option is set: `condition`, `seen` or `ttl`.
    pub fn batch(&self, ops: &[Op], options: &WriteOptions) -> Result<Written, ClientError> {
        let batch = BatchRequest {
            ops: ops.iter().map(Op::document).collect(),
            durability: None,
        };
        self.apply(&batch, options)
    }

    /// As [`Self::batch`], for ops with their own conditions or TTLs.
    ///
    /// # Errors
    /// As [`Self::batch`].
    pub fn apply(
        &self,
        batch: &BatchRequest,
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        let url = self.batch_url(options)?;
        let body = serde_json::to_vec(batch).map_err(ClientError::bad_input)?;
        self.write(Method::POST, &url, "application/json", &body, options)
            .map(Written::without_foreign_dot)
    }

    /// As [`Self::apply`], for NDJSON with one [`BatchOp`] per line.
    ///
    /// # Errors
    /// As [`Self::batch`].
    pub fn apply_lines(
        &self,
        lines: &[u8],
        options: &WriteOptions,
    ) -> Result<Document<Written>, ClientError> {
        let url = self.batch_url(options)?;
        self.write(Method::POST, &url, "application/x-ndjson", lines, options)
    }

    pub(crate) fn batch_url(&self, options: &WriteOptions) -> Result<Url, ClientError> {
        Ok(self.url("/batch").query(&options.batch_query()?))
    }

    /// Returns all live values of a key, winner first.
    ///
    /// # Errors
    /// If no server completes the read.
    pub fn siblings(
        &self,
        key: &Key,
        options: &ReadOptions,
    ) -> Result<Document<Siblings>, ClientError> {
        let url = self.url("/siblings").with("key", key);
        self.client.get_json(&url.query(&options.query()))
    }

    /// Returns the blocks that no other block builds on.
    ///
    /// # Errors
    /// If no server completes the read.
    pub fn heads(&self, options: &ReadOptions) -> Result<Document<Heads>, ClientError> {
        self.client
            .get_json(&self.url("/heads").query(&options.query()))
    }

    /// Returns the latest changes of a key. The server may scan the database's whole retained history.
    ///
    /// # Errors
    /// If no server completes the read.
    pub fn history(
        &self,
        key: &Key,
        limit: Option<u32>,
        options: &ReadOptions,
    ) -> Result<Document<KeyHistory>, ClientError> {
        let url = self
            .url("/history")
            .with("key", key)
            .optional("limit", limit);
        self.client.get_json(&url.query(&options.query()))
    }

    /// Waits until the node has a write, or until `holders` nodes have it on disk.
    ///
    /// # Errors
    /// On timeout, or as [`Client::send`].
    pub fn wait_for(
        &self,
        dot: Dot,
        holders: Option<u32>,
        timeout: Duration,
    ) -> Result<Waited, ClientError> {
        let url = self.url("/wait").with("timeout_ms", timeout.as_millis());
        self.client
            .get_json(&url.with("dot", dot).optional("holders", holders))
    }

    /// Waits until a peer has all of the node's current writes on disk.
    ///
    /// # Errors
    /// As [`Self::wait_for`].
    pub fn wait_for_peer(&self, peer: &str, timeout: Duration) -> Result<Waited, ClientError> {
        let url = self.url("/wait").with("timeout_ms", timeout.as_millis());
        self.client.get_json(&url.with("peer", peer))
    }

    pub(crate) fn write_path(&self, key: &Key, options: &WriteOptions) -> String {
        format!("{}/{}?{}", self.path, key_path(key), options.query())
    }

    pub(crate) fn write<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        body: &[u8],
        options: &WriteOptions,
    ) -> Result<T, ClientError> {
        ClientError::check_body(body)?;
        let header = options.header();
        let is_new = self.is_request_new || options.request.is_none();
        let process = self.client.name_process(is_new);
        self.client
            .send_with(method, path, kind, header.as_ref(), process.as_ref(), body)
            .and_then(|response| read_json(response, false))
            .map_err(|error| error.of_write(path))
    }

    /// Lists the entries below a prefix such as `/rack` from one snapshot. An empty prefix lists all entries.
    ///
    /// # Errors
    /// If no server starts the listing. The iterator yields an error if the listing is interrupted.
    pub fn list(&self, prefix: &str) -> Result<Listing<impl Read + use<>>, ClientError> {
        self.list_with(prefix, &ReadOptions::default())
    }

    /// As [`Self::list`], with read options.
    ///
    /// # Errors
    /// As [`Self::list`].
    pub fn list_with(
        &self,
        prefix: &str,
        options: &ReadOptions,
    ) -> Result<Listing<impl Read + use<>>, ClientError> {
        let options = ListOptions {
            prefix: prefix.to_owned(),
            read: options.clone(),
            ..ListOptions::default()
        };
        self.scan(&options).map(Listing::new)
    }

    /// As [`Self::list_with`], without transferring the values.
    ///
    /// # Errors
    /// As [`Self::list`].
    pub fn keys(
        &self,
        prefix: &str,
        options: &ReadOptions,
    ) -> Result<impl Iterator<Item = Result<Key, ClientError>> + use<>, ClientError> {
        let mut open = Some(self.scan(&ListOptions {
            prefix: prefix.to_owned(),
            keys_only: true,
            read: options.clone(),
            ..ListOptions::default()
        })?);
        Ok(std::iter::from_fn(move || {
            let mut records = open.take()?;
            let key = match records.next() {
                Ok(Next::Record(record, _)) => record.key.unwrap_or_default(),
                Ok(Next::End(_)) => return None,
                Err(error) => return Some(Err(error)),
            };
            open = Some(records);
            Some(Key::parse(&key).map_err(ClientError::retry))
        }))
    }

    /// Streams a filtered or paged listing.
    ///
    /// # Errors
    /// If no server starts the listing.
    pub fn scan(&self, options: &ListOptions) -> Result<Records<impl Read + use<>>, ClientError> {
        self.records(&options.url())
    }

    /// Streams a listing from a route relative to the database, such as `list?prefix=%2Frack&keys_only=true`.
    ///
    /// # Errors
    /// If no server starts the listing.
    pub fn records(&self, below: &str) -> Result<Records<impl Read + use<>>, ClientError> {
        let response = self.send(Method::GET, below, "", &[])?;
        Ok(Records::new(response.into_body().into_reader()))
    }

    /// Watches the keys below a prefix, reconnecting as needed. `from` is `now`, `list` (current entries first), or the token of
    /// an earlier event.
    #[must_use]
    pub fn watch(&self, prefix: &str, from: &str, keys_only: bool) -> Watch {
        self.watch_with(prefix, from, keys_only, &ReadOptions::default())
    }

    /// As [`Self::watch`], with read options that apply each time the watch connects.
    #[must_use]
    pub fn watch_with(
        &self,
        prefix: &str,
        from: &str,
        keys_only: bool,
        options: &ReadOptions,
    ) -> Watch {
        let state = WatchState::new("prefix", prefix, from, keys_only, options);
        Watch::new(self.clone(), state)
    }

    /// As [`Self::watch_with`], for exactly one key.
    #[must_use]
    pub fn watch_key(
        &self,
        key: &Key,
        from: &str,
        keys_only: bool,
        options: &ReadOptions,
    ) -> Watch {
        let state = WatchState::new("key", key.as_str(), from, keys_only, options);
        Watch::new(self.clone(), state)
    }

    /// Sends a request to a route relative to the database.
    ///
    /// # Errors
    /// As [`Client::send`].
    pub fn send(
        &self,
        method: Method,
        below: &str,
        kind: &str,
        body: &[u8],
    ) -> Result<Response<Body>, ClientError> {
        self.client
            .send(method, &format!("{}/{below}", self.path), kind, body)
    }

    pub(crate) fn url(&self, below: &str) -> Url {
        Url::new(format!("{}{below}", self.path))
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn with_timeouts(self, response: Duration, idle: Duration) -> Self {
        Self {
            client: self.client.with_timeouts(response, idle),
            ..self
        }
    }

    /// As [`Self::apply_lines`] or its split variant, for one batch of an import.
    ///
    /// # Errors
    /// As [`Self::batch`].
    #[doc(hidden, alias = "internal")]
    pub fn import_lines(
        &self,
        lines: &[u8],
        is_split: bool,
        options: &WriteOptions,
    ) -> Result<Document<Written>, ClientError> {
        let mut url = self.batch_url(options)?;
        if is_split {
            url = url.with("split", true);
        }
        self.write(Method::POST, &url, IMPORT_LINES, lines, options)
    }
}

/// The path of a key below its database: each segment encoded, so that nothing on the way can change it.
pub(crate) fn key_path(key: &Key) -> String {
    format!("keys/{}", encode_key(key))
}

pub(crate) fn encode_key(key: &Key) -> String {
    let segments: Vec<String> = key.as_str().split('/').skip(1).map(encode).collect();
    segments.join("/")
}

/// `&name=value`, or nothing without a value.
fn parameter(name: &str, value: Option<impl std::fmt::Display>) -> String {
    value.map_or_else(String::new, |value| format!("&{name}={value}"))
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
