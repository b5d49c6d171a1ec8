//! [`Db`] on a real database.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::{Sealed, db_error};
use kvdb::{Batch, Entry, Op, Written};

use super::{Change, Database, Db, DbError, Error, ErrorKind};
use crate::{Durability, WriteOptions};

impl From<Error> for DbError {
    fn from(error: Error) -> Self {
        db_error(error.kind(), error)
    }
}

impl Sealed for Database {}

/// Each method calls the inherent one, which takes precedence.
impl Db for Database {
    type Watch = BoxStream<'static, Result<Change, DbError>>;

    async fn get(&self, key: &str) -> Result<Option<Entry>, DbError> {
        Ok(self.get(key).await?)
    }

    async fn siblings(&self, key: &str) -> Result<Vec<Entry>, DbError> {
        Ok(self.siblings(key).await?)
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Entry>, DbError> {
        Ok(self.list(prefix).await?.try_collect().await?)
    }

    async fn watch(&self, prefix: &str) -> Result<Self::Watch, DbError> {
        Ok(self.watch(prefix).await?.err_into().boxed())
    }

    async fn batch(&self, ops: impl IntoIterator<Item = Op>) -> Result<Written, DbError> {
        let batch = ops.into_iter().fold(Batch::new(), Batch::op);
        Ok(self.batch(batch).await?)
    }

    async fn update<V: Into<Bytes>>(
        &self,
        key: &str,
        change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Bytes>, DbError> {
        Ok(self.update(key, change).await?)
    }

    async fn retry(&self, error: &DbError) -> Result<Written, DbError> {
        let Some(error) = error.downcast_ref::<Error>() else {
            let cause = format!("no write can be retried after: {error}");
            return Err(db_error(ErrorKind::Invalid, cause));
        };
        Ok(self.retry(error).await?)
    }

    fn with_durability(&self, durability: Durability) -> Self {
        self.clone().with_writes(WriteOptions {
            durability: Some(durability),
            ..self.writes
        })
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}
