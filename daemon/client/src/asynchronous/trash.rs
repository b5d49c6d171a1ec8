//! The trash and undo, for the async client.

#![expect(clippy::missing_errors_doc, reason = "documented on the type")]

use crdt::{Key, Prefix};
use hyper::Method;
use serde::de::DeserializeOwned;

use super::AsyncDatabase;
use super::server::Call;
use crate::api::{TrashEmptied, TrashPage, Undone};
use crate::client::parse_json;
use crate::trash::{UndoRequests, check_one_server};
use crate::{ClientError, TrashOptions, UndoOptions, WriteOptions};

impl AsyncDatabase {
    /// Reads one page of the values that the server has lost: see [`crate::Database::trash`].
    pub async fn trash(&self, options: &TrashOptions) -> Result<TrashPage, ClientError> {
        let call = Call::get(self.trash_path(&options.url())?);
        let (_, body) = self.router.read(&call).await?;
        parse_json(&body, true)
    }

    /// Puts back the last value that a key has lost: see [`crate::Database::undo`].
    pub async fn undo(&self, key: &Key, options: &UndoOptions) -> Result<Undone, ClientError> {
        self.run_undo("key", key.as_str(), options.clone()).await
    }

    /// Puts back the values that the keys below a prefix have lost: see [`crate::Database::undo_prefix`].
    pub async fn undo_prefix(
        &self,
        prefix: &Prefix,
        options: &UndoOptions,
    ) -> Result<Undone, ClientError> {
        self.run_undo("prefix", prefix.as_str(), options.clone())
            .await
    }

    /// Erases this database's values from the server's trash. Other nodes keep theirs.
    pub async fn empty_trash(&self) -> Result<TrashEmptied, ClientError> {
        self.change_trash(Method::DELETE, "trash").await
    }

    async fn run_undo(
        &self,
        parameter: &str,
        path: &str,
        mut options: UndoOptions,
    ) -> Result<Undone, ClientError> {
        let none = WriteOptions::default();
        let defaults = self.defaults.write(&none);
        options.durability = options.durability.or(defaults.durability);
        options.deadline = options.deadline.or(defaults.deadline);
        let mut requests = UndoRequests::new(parameter, path, &options);
        let mut undone = Undone::default();
        while let Some(url) = requests.url() {
            let response = self.change_trash(Method::POST, &url).await;
            undone = undone.and(requests.advance(response)?);
        }
        Ok(undone)
    }

    /// These changes have no request id, so only an attempt that wrote nothing is repeated.
    async fn change_trash<T: DeserializeOwned>(
        &self,
        method: Method,
        route: &str,
    ) -> Result<T, ClientError> {
        let call = Call {
            method,
            path: self.trash_path(route)?,
            ..Call::default()
        };
        let attempt = |timing| self.attempt_write(call.timed(timing));
        self.router.retry(&call.path, false, attempt).await
    }

    fn trash_path(&self, route: &str) -> Result<String, ClientError> {
        check_one_server(self.router.servers.settings.servers.len())?;
        Ok(self.router.path(route))
    }
}
