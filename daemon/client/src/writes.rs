//! Independent writes that share requests. Each has its own request id, retries and outcome.

use std::ops::Range;

use serde::Deserialize;

use crate::api::{BatchOp, SingleWrite, WriteResponse};
use crate::client::parse_json;
use crate::deadline::Deadline;
use crate::error::WriteProblem;
use crate::limits::MAX_MANY_ITEMS;
use crate::problem::Outcome;
use crate::{ClientError, Database, WriteOptions, Written, new_request};

/// A larger write gets a request of its own.
const MAX_PAGE_BYTES: usize = 1 << 20;

impl Database {
    /// Applies any number of ops in few requests, neither atomically nor in order.
    ///
    /// # Errors
    /// If any op fails. [`ClientError::results`] then has the result of each. The error's outcome is `NotWritten` if no op
    /// was written, `Written` if all were, and otherwise `MaybeWritten`.
    ///
    /// Also if an option of a single write is set: `condition`, `seen`, `ttl` or `request`. Nothing is sent then.
    pub fn write_many(
        &self,
        ops: &[BatchOp],
        options: &WriteOptions,
    ) -> Result<Vec<Written>, ClientError> {
        let client = self.client();
        let mut writes = Writes::new(ops, options)?;
        while let Some(query) = writes.next_page() {
            let url = self.url("/write-many").query(&query);
            let process = client.name_process(true);
            let attempt = |at, timing| {
                let response = writes
                    .body()
                    .and_then(|body| client.post_once(at, timing, &url, process.as_ref(), &body));
                writes.record(response)?;
                client.follow(at, writes.served_by());
                Ok(())
            };
            if client.retry(&url, true, attempt).is_err() {
                break;
            }
        }
        writes.finish()
    }
}

struct Write {
    json: String,
    request: String,
    result: Result<Written, ClientError>,
}

impl Write {
    fn is_pending(&self) -> bool {
        self.result.as_ref().is_err_and(|error| error.retry)
    }

    fn record(&mut self, result: Result<Written, ClientError>) {
        let unknown = matches!(&self.result, Err(error) if error.outcome != Outcome::NotWritten);
        self.result = result
            .map_err(|error| {
                if unknown {
                    error.after_unknown()
                } else {
                    error
                }
            })
            .map_err(|error| error.of_write(&format!("request={}", self.request)));
    }
}

/// The state of one call, without I/O.
pub(crate) struct Writes {
    all: Vec<Write>,
    page: Range<usize>,
    options: WriteOptions,
    deadline: Option<Deadline>,
}

impl Writes {
    pub(crate) fn new(ops: &[BatchOp], options: &WriteOptions) -> Result<Self, ClientError> {
        if options.condition.is_some()
            || !options.seen.is_empty()
            || options.ttl.is_some()
            || options.request.is_some()
        {
            return Err(ClientError::bad_input(
                "condition, seen, ttl and request apply to one write and cannot be set on many",
            ));
        }
        let encode = |op: &BatchOp| {
            let request = new_request();
            let write = SingleWrite {
                op: op.clone(),
                request: Some(request.clone()),
            };
            Ok(Write {
                json: serde_json::to_string(&write).map_err(ClientError::bad_input)?,
                request,
                result: Err(ClientError::retry(
                    "not sent, because earlier writes of the call kept failing or used up its deadline",
                )),
            })
        };
        let all = ops.iter().map(encode).collect::<Result<_, ClientError>>()?;
        Ok(Self {
            all,
            page: 0..0,
            options: options.clone(),
            deadline: options.deadline.map(Deadline::after),
        })
    }

    /// Moves on to the writes of the next request, if any are left and there is time, and returns its query.
    pub(crate) fn next_page(&mut self) -> Option<String> {
        self.options.deadline = self
            .deadline
            .map(Deadline::for_next_request)
            .transpose()
            .ok()?;
        let start = self.page.end;
        let mut bytes = 0;
        let rest = self.all.iter().skip(start).take(MAX_MANY_ITEMS);
        let fitting = rest.take_while(|write| {
            bytes += write.json.len();
            bytes <= MAX_PAGE_BYTES
        });
        self.page = start..start + fitting.count().max(1);
        (start < self.all.len()).then(|| self.options.confirmation_query())
    }

    fn pending(&mut self) -> impl Iterator<Item = &mut Write> {
        let page = self.all.get_mut(self.page.clone()).unwrap_or_default();
        page.iter_mut().filter(|write| write.is_pending())
    }

    /// The body of the page's next attempt.
    pub(crate) fn body(&mut self) -> Result<Vec<u8>, ClientError> {
        let items: Vec<_> = self.pending().map(|write| write.json.as_str()).collect();
        let body = format!(r#"{{"writes":[{}]}}"#, items.join(",")).into_bytes();
        ClientError::check_body(&body).map(|()| body)
    }

    /// Records an attempt, and fails if a write needs another.
    pub(crate) fn record(
        &mut self,
        response: Result<Vec<u8>, ClientError>,
    ) -> Result<(), ClientError> {
        let count = self.pending().count();
        let results = response.and_then(|body| decode_results(&body, count));
        let results = results.unwrap_or_else(|error| vec![Err(error); count]);
        for (write, result) in self.pending().zip(results) {
            write.record(result);
        }
        self.pending()
            .try_for_each(|write| write.result.clone().map(drop))
    }

    /// The holder that executed one of the page's writes.
    pub(crate) fn served_by(&self) -> Option<&str> {
        let mut page = self.all.get(self.page.clone())?.iter();
        page.find_map(|write| write.result.as_ref().ok()?.served_by.as_deref())
    }

    pub(crate) fn finish(self) -> Result<Vec<Written>, ClientError> {
        ClientError::check_writes(self.all.into_iter().map(|write| write.result).collect())
    }
}

/// Parses [`WriteResults`](crate::api::WriteResults), and whether each failed condition is final.
fn decode_results(
    body: &[u8],
    count: usize,
) -> Result<Vec<Result<Written, ClientError>>, ClientError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Item {
        Written(Box<WriteResponse>),
        Error(Box<WriteProblem>),
    }
    #[derive(Deserialize)]
    struct Items {
        results: Vec<Item>,
    }
    let Items { results } = parse_json(body, false)?;
    if results.len() != count {
        return Err(ClientError::invalid(false, "wrong number of results"));
    }
    let decode = |result| match result {
        Item::Written(response) => Ok(response.written.without_foreign_dot()),
        Item::Error(problem) => Err(problem.into_error()),
    };
    Ok(results.into_iter().map(decode).collect())
}
