//! Prefix deletion and purge. These calls are not atomic; repeat one that fails.

#![expect(
    clippy::missing_errors_doc,
    reason = "every call fails as `Client::send` does"
)]

use std::time::Duration;

use crdt::{Key, Prefix};
use ureq::http::Method;

use crate::api::{PrefixDeleted, PurgeReport};
use crate::url::Url;
use crate::{ClientError, Database, WriteOptions};

impl Database {
    /// Deletes all keys below a prefix. `/a` covers `/a/b`, but not `/a`.
    pub fn delete_prefix(&self, prefix: &Prefix) -> Result<PrefixDeleted, ClientError> {
        self.delete_prefix_with(prefix, &WriteOptions::default())
    }

    /// As [`Self::delete_prefix`], with a durability, a deadline for confirmation, or `attempt`. Refuses the other options.
    pub fn delete_prefix_with(
        &self,
        prefix: &Prefix,
        options: &WriteOptions,
    ) -> Result<PrefixDeleted, ClientError> {
        if options.condition.is_some()
            || options.request.is_some()
            || options.ttl.is_some()
            || !options.seen.is_empty()
        {
            return Err(ClientError::bad_input(
                "a prefix deletion takes no condition, request id, TTL or seen dots",
            ));
        }
        let url = self.url("/delete-prefix").with("prefix", prefix);
        let url = url.query(&options.confirmation_query());
        self.client().call(Method::POST, &url)
    }

    /// Deletes a key and erases its values from every node's disk, waiting up to `wait` (at most
    /// 60 s). Nodes that are then pending finish in the background.
    pub fn purge(&self, key: &Key, wait: Duration) -> Result<PurgeReport, ClientError> {
        let url = self.purge_url(wait).with("key", key);
        self.client().call(Method::POST, &url)
    }

    /// As [`Self::purge`], for all keys below a prefix.
    pub fn purge_prefix(
        &self,
        prefix: &Prefix,
        wait: Duration,
    ) -> Result<PurgeReport, ClientError> {
        let url = self.purge_url(wait).with("prefix", prefix);
        self.client().call(Method::POST, &url)
    }

    /// Reports the progress of earlier purges, waiting up to `wait` (at most 60 s).
    pub fn purge_status(&self, wait: Duration) -> Result<PurgeReport, ClientError> {
        self.client().get_json(&self.purge_url(wait))
    }

    fn purge_url(&self, wait: Duration) -> Url {
        self.url("/purge").with("wait", wait.as_millis())
    }
}
