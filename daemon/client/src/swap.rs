//! Compare-and-swap loops: `update` and `resolve`.

use std::time::{Duration, UNIX_EPOCH};

use crdt::{Backoff, Key};

use crate::deadline::Deadline;
use crate::problem::{Code, Outcome};
use crate::{ClientError, Condition, Database, ReadOptions, Version, WriteOptions, Written};

const MAX_ATTEMPTS: u32 = 200;
/// The longest random pause after each failed attempt.
const CONTENTION: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(250));

/// The decisions of one loop, for the blocking and the async client.
pub(crate) struct Swap<'a> {
    options: &'a WriteOptions,
    attempts: u32,
    deadline: Option<Deadline>,
    /// The server keeps the expiry. One of release 0.3.0 cannot, and gets the remaining time by this machine's clock.
    keeps_ttl: bool,
}

impl<'a> Swap<'a> {
    pub(crate) fn new(options: &'a WriteOptions) -> Result<Self, ClientError> {
        if options.condition.is_some() || !options.seen.is_empty() || options.request.is_some() {
            return Err(ClientError::bad_input(
                "update and resolve set the condition, seen dots and request id themselves",
            ));
        }
        Ok(Self {
            options,
            attempts: 0,
            deadline: options.deadline.map(Deadline::after),
            keeps_ttl: options.ttl.is_none(),
        })
    }

    pub(crate) fn read(&self) -> ReadOptions {
        ReadOptions {
            deadline: self.deadline.map(Deadline::for_server),
            ..ReadOptions::default()
        }
    }

    /// Replaces `old` if its first value is still the winner. Also returns the write's query.
    pub(crate) fn write(&self, old: &[Version]) -> (WriteOptions, String) {
        let expiries: Option<Vec<_>> = old.iter().map(|it| it.expires_ms).collect();
        let remaining = expiries.into_iter().flatten().max().map(|at| {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            Duration::from_millis(at)
                .saturating_sub(now)
                .max(Duration::from_millis(1))
        });
        let winner = old.first().map(|it| Condition::IfMatch(it.dot));
        let options = WriteOptions {
            condition: Some(winner.unwrap_or(Condition::IfAbsent)),
            seen: old.iter().map(|it| it.dot).collect(),
            ttl: self.options.ttl.or(remaining.filter(|_| !self.keeps_ttl)),
            deadline: self.deadline.map(Deadline::for_server),
            ..self.options.clone()
        };
        let query = options.query() + if self.keeps_ttl { "&keep_ttl=true" } else { "" };
        (options, query)
    }

    /// The pause before the next attempt, or `None` if the write succeeded.
    pub(crate) fn pause(
        &mut self,
        written: Result<Written, ClientError>,
    ) -> Result<Option<Duration>, ClientError> {
        let Err(error) = written else { return Ok(None) };
        let is_unsupported = error.code() == Some(Code::BadRequest)
            && error.outcome == Outcome::NotWritten
            && error.to_string().contains("keep_ttl");
        if is_unsupported && std::mem::take(&mut self.keeps_ttl) {
            return Ok(Some(Duration::ZERO));
        }
        self.attempts += 1;
        // After an attempt with an unknown outcome, the value that won may be this one.
        let lost =
            error.code() == Some(Code::ConditionFailed) && error.outcome == Outcome::NotWritten;
        let pause = CONTENTION.after(self.attempts).mul_f64(rand::random());
        let is_late = self.deadline.is_some_and(|it| it.left() <= pause);
        if !lost || is_late || self.attempts == MAX_ATTEMPTS {
            return Err(error);
        }
        Ok(Some(pause))
    }
}

impl Database {
    /// Replaces a key's value with `change(value)` by compare-and-swap, and returns the new value. If `change` returns `None`,
    /// nothing is written. The expiry stays unless the options have a TTL, and so do the siblings that no fleet has ordered
    /// before the winner.
    ///
    /// `change` runs again whenever another write came first, up to 200 times. A standalone node or edge replica compares with its
    /// own copy, so updates on different nodes become siblings.
    ///
    /// # Errors
    /// As [`Self::put`], or if the options have a condition, seen dots or a request id.
    pub fn update<V: Into<Vec<u8>>>(
        &self,
        key: &Key,
        options: &WriteOptions,
        mut change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        self.swap(key, options, 1, |old| {
            change(old.first().map(|it| &it.value[..])).map(Into::into)
        })
    }

    /// Replaces a key's siblings with `merge(siblings)`, and returns the new value. Returns `None` if the key has no conflict.
    ///
    /// # Errors
    /// As [`Self::update`].
    pub fn resolve<V: Into<Vec<u8>>>(
        &self,
        key: &Key,
        options: &WriteOptions,
        mut merge: impl FnMut(&[Version]) -> V,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        self.swap(key, options, usize::MAX, |old| {
            Version::is_conflict(old).then(|| merge(old).into())
        })
    }

    /// Replaces the first `count` siblings.
    fn swap(
        &self,
        key: &Key,
        options: &WriteOptions,
        count: usize,
        mut change: impl FnMut(&[Version]) -> Option<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        let mut swap = Swap::new(options)?;
        loop {
            let mut old = self.versions(key, &swap.read())?;
            old.truncate(count);
            let Some(value) = change(&old) else {
                return Ok(None);
            };
            let (options, query) = swap.write(&old);
            match swap.pause(self.put_with(key, &value, &options, &query))? {
                Some(pause) => std::thread::sleep(pause),
                None => return Ok(Some(value)),
            }
        }
    }
}
