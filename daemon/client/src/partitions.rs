//! Calls for partitioned databases.

#![expect(
    clippy::missing_errors_doc,
    reason = "every call fails as `Client::send` does"
)]

use crdt::Partitioning;
use ureq::http::{Method, StatusCode};

use crate::api::internal::NewDatabase;
use crate::client::read_json;
use crate::{ClientError, Database, Document, WriteOptions, Written, api};

impl Database {
    /// As [`Self::create`], in partitions.
    pub fn create_partitioned(
        &self,
        partitioning: Partitioning,
        settings: &api::DatabaseSettings,
    ) -> Result<(api::DatabaseCreated, bool), ClientError> {
        let body = NewDatabase {
            durability: settings.durability.clone(),
            holders: settings.holders,
            partition_depth: Some(partitioning.depth()),
            partitions: Some(partitioning.count()),
        };
        let response = self.client().send_json(Method::PUT, &self.url(""), &body)?;
        let created = response.status() == StatusCode::CREATED;
        Ok((read_json(response, false)?, created))
    }

    /// The size and location of each partition.
    pub fn partitions(&self) -> Result<api::Partitions, ClientError> {
        self.client().get_json(&self.url("/partitions"))
    }

    /// As [`Self::apply_lines`], for keys of any entities. It is atomic only within each entity.
    pub fn apply_lines_split(
        &self,
        lines: &[u8],
        options: &WriteOptions,
    ) -> Result<Document<Written>, ClientError> {
        let url = self.batch_url(options)?.with("split", true);
        self.write(Method::POST, &url, "application/x-ndjson", lines, options)
    }
}
