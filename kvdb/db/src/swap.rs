//! The compare-and-swap loop of updates and merges.

use std::time::Duration;

use bytes::Bytes;
use crdt::{Backoff, Dot, Key};

use crate::{Db, DbError, Entry, ErrorKind, Op, Written};

/// The maximum number of attempts of one update. `CONTENTION` bounds the random pause after each.
const MAX_ATTEMPTS: u32 = 200;
const CONTENTION: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(250));
/// How often an attempt with an unknown outcome is retried.
pub const SWAP_RETRIES: u32 = 2;

/// What a database's `try_update` or `try_resolve` does with a key.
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

/// The state of a compare-and-swap loop, which changes a key on the condition that its winner is
/// unchanged.
#[derive(Debug)]
pub struct Swap {
    key: Key,
    count: usize,
    attempts: u32,
}

impl Swap {
    /// Starts a loop whose puts replace the first `count` siblings.
    pub fn new(key: Key, count: usize) -> Self {
        Self {
            key,
            count,
            attempts: 0,
        }
    }

    /// Builds the next attempt from `old`, the dots of the siblings with the winner first. Returns
    /// the op and the value that it puts, or `None` if there is nothing to write.
    pub fn attempt(&mut self, mut old: Vec<Dot>, update: Update) -> Option<(Op, Option<Bytes>)> {
        let key = self.key.clone();
        let (op, value) = match update {
            Update::Put(value) => {
                old.truncate(self.count);
                (Op::put_keeping_expiry(key, value.clone()), Some(value))
            }
            Update::Delete if !old.is_empty() => (Op::delete(key), None),
            Update::Delete | Update::Keep => return None,
        };
        self.attempts += 1;
        let op = match old.first() {
            Some(winner) => op.if_match(*winner).seen(old),
            None => op.if_absent(),
        };
        Some((op, value))
    }

    /// The longest pause after a failed attempt; `None` if the error is final.
    pub fn pause_after(&self, kind: ErrorKind) -> Option<Duration> {
        (kind == ErrorKind::ConditionFailed && self.attempts < MAX_ATTEMPTS)
            .then(|| CONTENTION.after(self.attempts))
    }
}

/// Whether a key's siblings differ in their bytes or expiry.
pub fn is_conflict<'a>(siblings: impl IntoIterator<Item = &'a Entry>) -> bool {
    let mut contents = siblings
        .into_iter()
        .map(|sibling| (&sibling.value, sibling.expiry));
    let first = contents.next();
    contents.any(|it| Some(it) != first)
}

/// The default [`Db::try_update`].
///
/// # Errors
/// If a database call or `change` fails.
pub async fn update<E: From<DbError>>(
    db: &impl Db,
    key: &str,
    mut change: impl FnMut(Option<&Entry>) -> Result<Update, E>,
) -> Result<Option<Bytes>, E> {
    swap(db, key, 1, |old| change(old.first())).await
}

/// The default [`Db::try_resolve`].
///
/// # Errors
/// If a database call or `merge` fails.
pub async fn resolve<E: From<DbError>>(
    db: &impl Db,
    key: &str,
    mut merge: impl FnMut(&[Entry]) -> Result<Update, E>,
) -> Result<Option<Bytes>, E> {
    let change = |old: &[Entry]| {
        if is_conflict(old) {
            merge(old)
        } else {
            Ok(Update::Keep)
        }
    };
    swap(db, key, usize::MAX, change).await
}

async fn swap<E: From<DbError>>(
    db: &impl Db,
    key: &str,
    count: usize,
    mut change: impl FnMut(&[Entry]) -> Result<Update, E>,
) -> Result<Option<Bytes>, E> {
    let mut swap = Swap::new(Key::parse(key).map_err(DbError::from)?, count);
    loop {
        let old = db.siblings(key).await?;
        let dots = old.iter().map(|it| it.dot).collect();
        let Some((op, value)) = swap.attempt(dots, change(&old)?) else {
            return Ok(None);
        };
        let Err(error) = settle(db, op).await else {
            return Ok(value);
        };
        let most = swap.pause_after(error.kind()).ok_or(error)?;
        let pause = db.random(most.as_micros().try_into().unwrap_or(u64::MAX));
        db.sleep(Duration::from_micros(pause)).await;
    }
}

async fn settle(db: &impl Db, op: Op) -> Result<Written, DbError> {
    let unknown = match db.batch([op]).await {
        Err(error) if error.kind() == ErrorKind::MaybeWritten => error,
        settled => return settled,
    };
    for _ in 0..SWAP_RETRIES {
        match db.retry(&unknown).await {
            Err(error) if error.kind() != ErrorKind::ConditionFailed => {}
            settled => return settled,
        }
    }
    Err(unknown)
}
