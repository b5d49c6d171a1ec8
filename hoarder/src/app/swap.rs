//! The compare-and-swap loop of updates and merges.

use std::time::Duration;

use bytes::Bytes;
use crdt::Backoff;
use kvdb::{Batch, Key, Op, Written};

use super::{Database, Error, ErrorKind};
use crate::new_request;
use crate::read::Sibling;

/// Attempts of [`Database::update`] and [`Database::resolve`], and the longest random pause after each.
const MAX_ATTEMPTS: u32 = 200;
const CONTENTION: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(250));
/// Retries of a write with an unknown outcome.
const MAX_RETRIES: u32 = 2;

/// What [`Database::try_update`] or [`Database::try_resolve`] does with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update {
    /// Writes nothing.
    Keep,
    /// Puts this value.
    Put(Bytes),
    /// Deletes the key, with all its siblings.
    Delete,
}

impl Update {
    /// Converts a value to [`Self::Put`].
    pub fn put(value: impl Into<Bytes>) -> Self {
        Self::Put(value.into())
    }
}

/// Applies `change` on the condition that the winner is unchanged. A put replaces the first `count` siblings.
pub(super) async fn swap<E: From<Error>>(
    database: &Database,
    key: &str,
    count: usize,
    mut change: impl FnMut(&[Sibling]) -> Result<Update, E>,
) -> Result<Option<Bytes>, E> {
    let key = Key::parse(key).map_err(Error::from)?;
    let mut attempts = 0;
    loop {
        let reader = database.reader().await?;
        let mut old = reader.siblings(&key).await.map_err(Error::from)?.value;
        let (op, value) = match change(&old)? {
            Update::Put(value) => {
                old.truncate(count);
                (
                    Op::put_keeping_expiry(key.clone(), value.clone()),
                    Some(value),
                )
            }
            Update::Delete if !old.is_empty() => (Op::delete(key.clone()), None),
            Update::Delete | Update::Keep => return Ok(None),
        };
        let op = match old.first() {
            Some(winner) => op
                .if_match(winner.entry.dot)
                .seen(old.iter().map(|it| it.entry.dot)),
            None => op.if_absent(),
        };
        attempts += 1;
        match settle(database, op).await {
            Ok(_) => return Ok(value),
            Err(error) if error.kind() == ErrorKind::ConditionFailed && attempts < MAX_ATTEMPTS => {
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(CONTENTION.after(attempts).mul_f64(rand::random())).await;
    }
}

async fn settle(database: &Database, op: Op) -> Result<Written, Error> {
    let mut written = database.batch(Batch::from(op).request(new_request())).await;
    for _ in 0..MAX_RETRIES {
        match &written {
            Err(error) if error.request().is_some() => written = database.retry(error).await,
            _ => break,
        }
    }
    written
}
