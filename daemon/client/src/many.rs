//! The multi-key get, and the fallback for servers without it.

use crdt::Key;

use crate::api::{GetMany, GetResult, GetResults};
use crate::database::{SERVED_BY, header};
use crate::deadline::Deadline;
use crate::limits::MAX_MANY_ITEMS;
use crate::problem::Code;
use crate::{ClientError, Database, ReadOptions, Value, read_json};

impl Database {
    /// Returns the value of each key, in order, with far fewer requests and quorum checks than
    /// separate gets. Each value is as recent as that of [`Self::get`], but they do not form a
    /// snapshot.
    ///
    /// # Errors
    /// If any key cannot be read.
    pub fn get_many(
        &self,
        keys: &[Key],
        options: &ReadOptions,
    ) -> Result<Vec<Option<Value>>, ClientError> {
        let deadline = options.deadline.map(Deadline::after);
        let mut values = Vec::with_capacity(keys.len());
        while values.len() < keys.len() {
            let url = self
                .url("/get-many")
                .query(&options.until(deadline)?.query());
            let page = keys.iter().skip(values.len()).take(MAX_MANY_ITEMS);
            let keys = page.clone().map(ToString::to_string).collect();
            let body = serde_json::to_vec(&GetMany { keys }).map_err(ClientError::bad_input)?;
            let response = match self.client().post_read(&url, &body) {
                Err(error) if lacks_route(&error) => {
                    for key in page {
                        values.push(self.get(key, &options.until(deadline)?)?);
                    }
                    continue;
                }
                response => response?,
            };
            let served_by = header(response.headers(), SERVED_BY);
            let results: GetResults = read_json(response, true)?;
            for value in results.values(page.len(), served_by)? {
                values.push(value?);
            }
        }
        Ok(values)
    }
}

/// Whether the server may predate the multi-key routes. It hides that from a write-only token.
pub(crate) fn lacks_route(error: &ClientError) -> bool {
    matches!(error.code(), Some(Code::RouteNotFound | Code::Forbidden))
}

impl GetResults {
    /// Decodes the response to a request for `count` keys.
    pub(crate) fn values(
        self,
        count: usize,
        served_by: Option<String>,
    ) -> Result<impl Iterator<Item = Result<Option<Value>, ClientError>>, ClientError> {
        if !(1..=count).contains(&self.results.len()) {
            return Err(ClientError::invalid(true, "wrong number of results"));
        }
        Ok(self.results.into_iter().map(move |result| match result {
            GetResult::Found(found) => {
                let bytes = found.encoding.decode(found.value);
                Ok(Some(Value {
                    bytes: bytes.map_err(|error| ClientError::invalid(true, error))?,
                    dot: found.dot,
                    stamp: found.stamp,
                    served_by: served_by.clone(),
                }))
            }
            GetResult::Absent {} => Ok(None),
            GetResult::Error(problem) => Err((*problem).into()),
        }))
    }
}
