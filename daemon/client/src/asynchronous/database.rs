//! Async reads and writes of one database.

#![expect(clippy::missing_errors_doc, reason = "documented on the type")]

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use crdt::{Key, Prefix};
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Method};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::defaults::Defaults;
use super::router::{Router, ServerAttempt};
use super::server::Call;
use super::streams::{AsyncListing, AsyncWatch};
use crate::api::internal::{Counter, CounterAdd};
use crate::api::{BatchOp, BatchRequest, GetMany, GetResults, ListPage, PrefixDeleted};
use crate::client::parse_json;
use crate::counter::{add_path, read_path};
use crate::database::{SERVED_BY, header, key_path};
use crate::deadline::Deadline;
use crate::limits::MAX_MANY_ITEMS;
use crate::many::lacks_route;
use crate::problem::Code;
use crate::swap::Swap;
use crate::url::Url;
use crate::watch::WatchState;
use crate::writes::Writes;
use crate::{
    Backlog, ClientError, Entry, ListOptions, Metadata, Op, ReadOptions, Value, Version,
    WriteOptions, Written, backlog,
};

/// An async handle to a database. Its methods have the results and errors of [`crate::Database`].
///
/// It also implements [`kvdb_db::Db`], whose `with_` methods set defaults for all calls except locks and registrations.
///
/// Concurrent calls run in no particular order.
///
/// # Cancel safety
/// Dropping a call affects no other call. A dropped write is not retried, but may be committed.
#[derive(Clone)]
pub struct AsyncDatabase {
    pub(super) router: Arc<Router>,
    pub(super) defaults: Defaults,
}

impl AsyncDatabase {
    pub(super) fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            defaults: Defaults::default(),
        }
    }

    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.router) > 1
    }

    /// Returns a key's value, or `None` if the key is absent.
    pub async fn get(
        &self,
        key: &Key,
        options: &ReadOptions,
    ) -> Result<Option<Value>, ClientError> {
        let found = self.read_key(key, options).await?;
        Ok(found.map(|(headers, body)| Value::new(&headers, body)))
    }

    /// As [`Self::get`], with the number of the key's siblings: see [`crate::Database::entry`].
    pub async fn entry(
        &self,
        key: &Key,
        options: &ReadOptions,
    ) -> Result<Option<Entry>, ClientError> {
        let found = self.read_key(key, options).await?;
        Ok(found.map(|(headers, body)| Entry::of_get(key, &headers, body)))
    }

    /// As [`Self::get`], without transferring the value.
    pub async fn head(
        &self,
        key: &Key,
        options: &ReadOptions,
    ) -> Result<Option<Metadata>, ClientError> {
        let options = &self.defaults.read(options);
        let call = Call {
            method: Method::HEAD,
            ..Call::get(self.key_url(key, &options.query()))
        };
        let response = self.router.read(&call).await;
        Metadata::read(response.map(|(headers, _)| headers))
    }

    /// Returns the value of each key, in order. The values do not form a snapshot.
    pub async fn get_many(
        &self,
        keys: &[Key],
        options: &ReadOptions,
    ) -> Result<Vec<Option<Value>>, ClientError> {
        let options = &self.defaults.read(options);
        let mut values = Vec::with_capacity(keys.len());
        let deadline = options.deadline.map(Deadline::after);
        while let Some(page) = keys
            .get(values.len()..)
            .and_then(|rest| rest.chunks(MAX_MANY_ITEMS).next())
        {
            let url = Url::new("get-many").query(&options.until(deadline)?.query());
            let keys = page.iter().map(ToString::to_string).collect();
            let body = serde_json::to_vec(&GetMany { keys }).map_err(ClientError::bad_input)?;
            let call = Call::post(self.router.path(&url), body, true);
            let (headers, body) = match self.router.read(&call).await {
                Err(error) if lacks_route(&error) => {
                    for key in page {
                        values.push(self.get(key, &options.until(deadline)?).await?);
                    }
                    continue;
                }
                response => response?,
            };
            let results: GetResults = parse_json(&body, true)?;
            for value in results.values(page.len(), header(&headers, SERVED_BY))? {
                values.push(value?);
            }
        }
        Ok(values)
    }

    /// Puts a value.
    pub async fn put(
        &self,
        key: &Key,
        value: &[u8],
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        self.write(key, Some(value), options).await
    }

    /// Deletes a key. Deleting an absent key succeeds and writes nothing.
    pub async fn delete(&self, key: &Key, options: &WriteOptions) -> Result<Written, ClientError> {
        self.write(key, None, options).await
    }

    /// Gives a key a new time to live, or none: see [`crate::Database::touch`].
    pub async fn touch(
        &self,
        key: &Key,
        ttl: Option<std::time::Duration>,
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        let options = &self.defaults.write(options);
        let call = Call {
            reads: false,
            method: Method::PATCH,
            path: self.key_url(key, &options.touch_query(ttl)),
            header: options.header(),
            body: Bytes::new(),
            ..Call::default()
        };
        self.send(&call, options.request.is_none()).await
    }

    /// Returns a counter's value, which is 0 before the first add.
    pub async fn counter(&self, key: &Key, options: &ReadOptions) -> Result<i64, ClientError> {
        let options = &self.defaults.read(options);
        let call = Call::get(self.router.path(&read_path(key, options)));
        let (_, body) = self.router.read(&call).await?;
        parse_json::<Counter>(&body, true).map(|it| it.value)
    }

    /// Adds to a counter: see [`crate::Database::add`].
    pub async fn add(
        &self,
        key: &Key,
        amount: i64,
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        let options = &self.defaults.write(options);
        let body =
            serde_json::to_vec(&CounterAdd { add: amount }).map_err(ClientError::bad_input)?;
        let path = self.router.path(&add_path(key, options)?);
        self.send(&Call::post(path, body, false), options.request.is_none())
            .await
    }

    /// Applies ops atomically.
    pub async fn batch(&self, ops: &[Op], options: &WriteOptions) -> Result<Written, ClientError> {
        let batch = BatchRequest {
            ops: ops.iter().map(Op::document).collect(),
            durability: None,
        };
        self.apply(&batch, options).await
    }

    /// As [`Self::batch`], for ops with their own conditions or TTLs.
    pub async fn apply(
        &self,
        batch: &BatchRequest,
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        let options = &self.defaults.write(options);
        let body = serde_json::to_vec(batch).map_err(ClientError::bad_input)?;
        let path = self.router.path("batch?") + &options.batch_query()?;
        let call = Call::post(path, body, false);
        self.send(&call, options.request.is_none())
            .await
            .map(Written::without_foreign_dot)
    }

    /// Applies independent ops: see [`crate::Database::write_many`].
    pub async fn write_many(
        &self,
        ops: &[BatchOp],
        options: &WriteOptions,
    ) -> Result<Vec<Written>, ClientError> {
        let options = &self.defaults.write(options);
        let writes = Mutex::new(Writes::new(ops, options)?);
        let pending = &writes;
        let attempt = |url: String, process: Option<HeaderValue>, timing| async move {
            let body = pending.lock().body();
            let ServerAttempt { server, result } = match body.map(|it| Call::post(url, it, false)) {
                Ok(call) => {
                    let call = Call {
                        process,
                        timing,
                        ..call
                    };
                    self.router.fetch(call).await
                }
                Err(error) => self.router.unsent(error),
            };
            let result = pending.lock().record(result.map(|(_, body)| body));
            if let Some(server) = self.router.servers.all.get(server) {
                self.router.observe(server, pending.lock().served_by());
            }
            let result = result.inspect_err(|error| self.router.failed(server, error));
            ServerAttempt { server, result }
        };
        let next_page = || writes.lock().next_page();
        while let Some(query) = next_page() {
            let url = self.router.path(&Url::new("write-many").query(&query));
            let process = self.router.name_process(true);
            let attempt = |timing| attempt(url.clone(), process.clone(), timing);
            if self.router.retry(&url, true, attempt).await.is_err() {
                break;
            }
        }
        writes.into_inner().finish()
    }

    /// Deletes all keys below a prefix. A failed call may have deleted some of them.
    pub async fn delete_prefix(&self, prefix: &Prefix) -> Result<PrefixDeleted, ClientError> {
        let query = self
            .defaults
            .write(&WriteOptions::default())
            .confirmation_query();
        let url = Url::new("delete-prefix")
            .with("prefix", prefix)
            .query(&query);
        let call = Call::post(self.router.path(&url), Vec::new(), false);
        self.router
            .retry(&call.path, false, |_| self.attempt_write(call.clone()))
            .await
    }

    /// Returns all values of a key, winner first, as [`crate::Database::versions`] does.
    pub async fn siblings(
        &self,
        key: &Key,
        options: &ReadOptions,
    ) -> Result<Vec<Version>, ClientError> {
        let options = &self.defaults.read(options);
        let url = Url::new("siblings")
            .with("key", key)
            .query(&options.query());
        let call = Call::get(self.router.path(&url));
        let found = self.router.read(&call).await;
        Version::all(found.and_then(|(_, body)| parse_json(&body, true)).as_ref())
    }

    /// Changes a value by compare-and-swap: see [`crate::Database::update`].
    pub async fn update<V: Into<Vec<u8>>>(
        &self,
        key: &Key,
        options: &WriteOptions,
        mut change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        self.swap(key, options, 1, |old| {
            change(old.first().map(|it| &it.value[..])).map(Into::into)
        })
        .await
    }

    /// Merges a key's siblings: see [`crate::Database::resolve`].
    pub async fn resolve<V: Into<Vec<u8>>>(
        &self,
        key: &Key,
        options: &WriteOptions,
        mut merge: impl FnMut(&[Version]) -> V,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        self.swap(key, options, usize::MAX, |old| {
            Version::is_conflict(old).then(|| merge(old).into())
        })
        .await
    }

    /// Replaces the first `count` siblings.
    async fn swap(
        &self,
        key: &Key,
        options: &WriteOptions,
        count: usize,
        mut change: impl FnMut(&[Version]) -> Option<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        let options = &self.defaults.write(options);
        let mut swap = Swap::new(options)?;
        loop {
            let mut old = self.siblings(key, &swap.read()).await?;
            old.truncate(count);
            let Some(value) = change(&old) else {
                return Ok(None);
            };
            let (options, query) = swap.write(&old);
            let call = Call {
                reads: false,
                method: Method::PUT,
                path: self.key_url(key, &query),
                header: options.header(),
                body: Bytes::copy_from_slice(&value),
                ..Call::default()
            };
            let written = self.send(&call, options.request.is_none()).await;
            match swap.pause(written)? {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return Ok(Some(value)),
            }
        }
    }

    /// Lists the entries below a prefix from one snapshot. An empty prefix lists all entries.
    pub async fn list(&self, prefix: &str) -> Result<AsyncListing, ClientError> {
        let options = ListOptions {
            prefix: prefix.to_owned(),
            ..ListOptions::default()
        };
        self.scan(&options).await
    }

    /// Streams a filtered or paged listing.
    pub async fn scan(&self, options: &ListOptions) -> Result<AsyncListing, ClientError> {
        let options = &self.defaults.list(options);
        self.router
            .stream(&options.url())
            .await
            .map(AsyncListing::new)
    }

    /// Reads one page, from an inclusive start: see [`crate::Database::list_page`].
    pub async fn list_page(
        &self,
        start: Option<&Key>,
        options: &ListOptions,
    ) -> Result<ListPage, ClientError> {
        let mut options = options.clone();
        if let Some(seek) = options.seek(start) {
            options.after = self.page(&seek).await?.keys.pop().map(|record| record.key);
        }
        Ok(options.trim(self.page(&options).await?, start))
    }

    async fn page(&self, options: &ListOptions) -> Result<ListPage, ClientError> {
        let options = &self.defaults.list(options);
        let call = Call::get(self.router.path(&options.page_url("list-page")?));
        let (_, body) = self.router.read(&call).await?;
        parse_json(&body, true)
    }

    /// Watches the keys below a prefix, connecting on the first [`AsyncWatch::next`]. `from` is
    /// `now`, `list` (current entries first), or the token of an earlier event.
    pub fn watch(&self, prefix: &str, from: &str, keys_only: bool) -> AsyncWatch {
        self.watch_with(prefix, from, keys_only, &ReadOptions::default())
    }

    /// As [`Self::watch`], with read options that apply each time the watch connects.
    pub fn watch_with(
        &self,
        prefix: &str,
        from: &str,
        keys_only: bool,
        options: &ReadOptions,
    ) -> AsyncWatch {
        let options = &self.defaults.read(options);
        let state = WatchState::new("prefix", prefix, from, keys_only, options);
        AsyncWatch::new(Arc::clone(&self.router), state)
    }

    /// As [`Self::watch_with`], for exactly one key.
    pub fn watch_key(
        &self,
        key: &Key,
        from: &str,
        keys_only: bool,
        options: &ReadOptions,
    ) -> AsyncWatch {
        let options = &self.defaults.read(options);
        let state = WatchState::new("key", key.as_str(), from, keys_only, options);
        AsyncWatch::new(Arc::clone(&self.router), state)
    }

    /// Waits until the server has sent its earlier writes: see [`crate::Database::wait_sent`].
    pub async fn wait_sent(&self, timeout: std::time::Duration) -> Result<Backlog, ClientError> {
        let servers = &self.router.servers;
        match servers.ask_only(backlog::path(Some(timeout))).await {
            Err(refusal) if backlog::may_be_peer(&refusal) => {
                let path = self.router.path(&backlog::peer_path(timeout));
                backlog::of_peer(servers.ask_only(path).await, refusal)
            }
            result => result,
        }
    }

    pub(super) async fn read_key(
        &self,
        key: &Key,
        options: &ReadOptions,
    ) -> Result<Option<(HeaderMap, Vec<u8>)>, ClientError> {
        let options = &self.defaults.read(options);
        let call = Call::get(self.key_url(key, &options.query()));
        match self.router.read(&call).await {
            Err(error) if error.code() == Some(Code::KeyNotFound) => Ok(None),
            response => response.map(Some),
        }
    }

    async fn write(
        &self,
        key: &Key,
        value: Option<&[u8]>,
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        let options = &self.defaults.write(options);
        let call = Call {
            reads: false,
            method: value.map_or(Method::DELETE, |_| Method::PUT),
            path: self.key_url(key, &options.query()),
            header: options.header(),
            body: Bytes::copy_from_slice(value.unwrap_or_default()),
            ..Call::default()
        };
        self.send(&call, options.request.is_none())
            .await
            .map(Written::without_foreign_dot)
    }

    /// Sends a write that has a request id, with retries. `is_new` means that the id was never sent before.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        call: &Call,
        is_new: bool,
    ) -> Result<T, ClientError> {
        let call = Call {
            process: self.router.name_process(is_new),
            ..call.clone()
        };
        let attempt = |timing| self.attempt_write(call.timed(timing));
        let written = self.router.retry(&call.path, true, attempt).await;
        written.map_err(|error| error.of_write(&call.path))
    }

    pub(super) async fn attempt_write<T: DeserializeOwned>(&self, call: Call) -> ServerAttempt<T> {
        let ServerAttempt { server, result } = self.router.fetch(call).await;
        let result = result.and_then(|(_, body)| parse_json(&body, false));
        ServerAttempt { server, result }
    }

    pub(super) fn key_url(&self, key: &Key, query: &str) -> String {
        self.router.path(&key_path(key)) + "?" + query
    }
}

impl fmt::Debug for AsyncDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AsyncDatabase")
            .field(&self.router.name)
            .finish()
    }
}
