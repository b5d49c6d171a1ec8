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
use crate::{ClientError, Database};

impl Database {
    /// Deletes all keys below a prefix. `/a` covers `/a/b`, but not `/a`.
    pub fn delete_prefix(&self, prefix: &Prefix) -> Result<PrefixDeleted, ClientError> {
        let url = self.url("/delete-prefix").with("prefix", prefix);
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
