//! [`Db`] on an embedded database.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use kvdb::{Batch, Entry, Op, Written};

use super::{Change, Database, Db, DbError, Error, ErrorKind, Update};
use crate::{Durability, WriteOptions};

impl From<Error> for DbError {
    fn from(error: Error) -> Self {
        Self::new(error.kind(), error)
    }
}

/// Lets a caller's error type, which converts from a [`DbError`], convert from an [`Error`].
struct CallerError<E>(E);

impl<E: From<DbError>> From<Error> for CallerError<E> {
    fn from(error: Error) -> Self {
        Self(DbError::from(error).into())
    }
}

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

    async fn try_update<E: From<DbError>>(
        &self,
        key: &str,
        mut change: impl FnMut(Option<&Entry>) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        let update = self.try_update(key, |old| change(old).map_err(CallerError));
        update.await.map_err(|CallerError(error)| error)
    }

    async fn try_resolve<E: From<DbError>>(
        &self,
        key: &str,
        mut merge: impl FnMut(&[Entry]) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        let resolve = self.try_resolve(key, |old| {
            let entries: Vec<_> = old.iter().map(|it| it.entry.clone()).collect();
            merge(&entries).map_err(CallerError)
        });
        resolve.await.map_err(|CallerError(error)| error)
    }

    async fn counter(&self, key: &str) -> Result<i64, DbError> {
        Ok(self.counter(key).await?)
    }

    async fn add(&self, key: &str, amount: i64) -> Result<Written, DbError> {
        Ok(self.add(key, amount).await?)
    }

    async fn retry(&self, error: &DbError) -> Result<Written, DbError> {
        let Some(error) = error.downcast_ref::<Error>() else {
            let cause = format!("no write can be retried after: {error}");
            return Err(DbError::new(ErrorKind::Invalid, cause));
        };
        Ok(self.retry(error).await?)
    }

    fn with_durability(&self, durability: Durability) -> Self {
        self.clone().with_writes(WriteOptions {
            durability: Some(durability),
            ..self.writes
        })
    }

    fn with_deadline(&self, deadline: Duration) -> Self {
        let mut database = self.clone();
        database.reads.deadline = deadline;
        database.writes.deadline = deadline;
        database
    }

    fn with_confirmed_reads(&self) -> Self {
        let mut database = self.clone();
        database.reads.confirmed = true;
        database
    }

    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + crate::driver::wall_time()
    }

    fn random(&self, end: u64) -> u64 {
        rand::random_range(0..end.max(1))
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}
