//! [`Db`] over HTTP.

mod reads;
mod writes;

use std::time::{Duration, SystemTime};

use crdt::Prefix;
use futures::stream::BoxStream;
use kvdb_db::internal::write_op_of;
use kvdb_db::{Change, Db, DbError, Durability, Entry, ErrorKind, Op, Written};

use super::AsyncDatabase;
use crate::deadline::MIN_DEADLINE;
use crate::problem::{Code, Outcome};
use crate::{ClientError, ReadOptions};

/// A server accepts no longer deadline.
const MAX_DEADLINE: Duration = Duration::from_secs(60);

impl From<ClientError> for DbError {
    fn from(error: ClientError) -> Self {
        let kind = match error.code() {
            _ if error.outcome != Outcome::NotWritten => ErrorKind::MaybeWritten,
            Some(Code::RequestArriving) => ErrorKind::MaybeWritten,
            Some(Code::ConditionFailed) => ErrorKind::ConditionFailed,
            Some(Code::DatabaseNotFound | Code::Dropped) => ErrorKind::NoDatabase,
            Some(Code::ReadFailed | Code::DatabaseDamaged | Code::Internal | Code::Poisoned) => {
                ErrorKind::Failed
            }
            // Unlike an embedded node, a daemon that has closed may return.
            _ if error.retry && !error.misconfigured => ErrorKind::Unavailable,
            _ => ErrorKind::Invalid,
        };
        Self::new(kind, error)
    }
}

/// The inherent methods of the same names take precedence, so pass the handle to a function that takes `&impl Db`.
impl Db for AsyncDatabase {
    type Watch = BoxStream<'static, Result<Change, DbError>>;

    async fn get(&self, key: &str) -> Result<Option<Entry>, DbError> {
        Ok(reads::get(self, key.parse()?).await?)
    }

    async fn siblings(&self, key: &str) -> Result<Vec<Entry>, DbError> {
        Ok(reads::siblings(self, key.parse()?).await?)
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Entry>, DbError> {
        Ok(reads::list(self, Prefix::parse(prefix)?).await?)
    }

    async fn watch(&self, prefix: &str) -> Result<Self::Watch, DbError> {
        Ok(reads::watch(self, Prefix::parse(prefix)?).await?)
    }

    async fn batch(&self, ops: impl IntoIterator<Item = Op>) -> Result<Written, DbError> {
        let ops: Vec<_> = ops.into_iter().map(write_op_of).collect();
        writes::send(self, writes::batch(self, &ops)?).await
    }

    async fn counter(&self, key: &str) -> Result<i64, DbError> {
        Ok(self.counter(&key.parse()?, &ReadOptions::default()).await?)
    }

    async fn add(&self, key: &str, amount: i64) -> Result<Written, DbError> {
        writes::send(self, writes::add(self, &key.parse()?, amount)?).await
    }

    async fn retry(&self, error: &DbError) -> Result<Written, DbError> {
        writes::retry(self, error).await
    }

    fn with_durability(&self, durability: Durability) -> Self {
        let mut database = self.clone();
        database.defaults.durability = Some(match durability {
            Durability::Require(holders) => crate::Durability::Require(holders),
            Durability::Prefer(holders) => crate::Durability::Prefer(holders),
            Durability::Local => crate::Durability::Local,
        });
        database
    }

    /// A deadline below 100 ms counts as 100 ms.
    fn with_deadline(&self, deadline: Duration) -> Self {
        let mut database = self.clone();
        database.defaults.deadline = Some(match deadline {
            // Every implementation refuses it.
            Duration::ZERO => deadline,
            _ => deadline.clamp(MIN_DEADLINE, MAX_DEADLINE),
        });
        database
    }

    fn with_confirmed_reads(&self) -> Self {
        let mut database = self.clone();
        database.defaults.confirmed = true;
        database
    }

    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn random(&self, end: u64) -> u64 {
        rand::random_range(0..end.max(1))
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}
