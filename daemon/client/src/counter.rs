//! Counters.

use crdt::Key;
use ureq::http::Method;

use crate::api::internal::{Counter, CounterAdd};
use crate::database::encode_key;
use crate::{ClientError, Database, ReadOptions, WriteOptions, Written};

impl Database {
    /// Returns a counter's value, which is 0 before the first add.
    ///
    /// # Errors
    /// If no server completes the read, the counter has overflowed, or other keys lie below it.
    pub fn counter(&self, key: &Key, options: &ReadOptions) -> Result<i64, ClientError> {
        let url = self.url(&format!("/{}", read_path(key, options)));
        self.client().get_json::<Counter>(&url).map(|it| it.value)
    }

    /// Adds to a counter, or subtracts a negative amount. Adds on disconnected nodes all count.
    ///
    /// # Errors
    /// As [`Self::put`] and [`Self::counter`], or if `condition`, `seen` or `ttl` is set.
    pub fn add(
        &self,
        key: &Key,
        amount: i64,
        options: &WriteOptions,
    ) -> Result<Written, ClientError> {
        let url = self.url(&format!("/{}", add_path(key, options)?));
        let body =
            serde_json::to_vec(&CounterAdd { add: amount }).map_err(ClientError::bad_input)?;
        self.write(Method::POST, &url, "application/json", &body, options)
    }
}

pub(crate) fn read_path(key: &Key, options: &ReadOptions) -> String {
    format!("counters/{}?{}", encode_key(key), options.query())
}

pub(crate) fn add_path(key: &Key, options: &WriteOptions) -> Result<String, ClientError> {
    if options.condition.is_some() || !options.seen.is_empty() || options.ttl.is_some() {
        return Err(ClientError::bad_input(
            "condition, seen and ttl do not apply to a counter",
        ));
    }
    Ok(format!("counters/{}?{}", encode_key(key), options.query()))
}
