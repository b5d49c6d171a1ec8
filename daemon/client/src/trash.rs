//! The trash and undo. Each node has its own trash, so these calls need a client with one server, and the scope `admin`.

#![expect(
    clippy::missing_errors_doc,
    reason = "every call fails as `Client::send` does"
)]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crdt::{Key, Prefix};
use ureq::http::Method;

use crate::api::{TrashEmptied, TrashPage, UndoPage, Undone};
use crate::url::Url;
use crate::{ClientError, Database, Durability, WriteOptions};

/// Which page of the trash to read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrashOptions {
    /// Only keys below this prefix.
    pub prefix: String,
    /// Read the one key that `prefix` names, instead of the keys below it.
    pub exact: bool,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// The maximum number of entries, up to 1,000.
    pub limit: Option<u32>,
    /// Omit the values.
    pub keys_only: bool,
}

impl TrashOptions {
    /// The route and query, relative to the database.
    pub(crate) fn url(&self) -> Url {
        Url::new("trash")
            .with(if self.exact { "key" } else { "prefix" }, &self.prefix)
            .optional("after", &self.after)
            .optional("limit", self.limit)
            .optional("keys_only", self.keys_only.then_some(true))
    }
}

/// The time from which an undo looks for losses, by the server's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Since {
    /// An absolute time.
    Time(SystemTime),
    /// This long before the undo begins.
    Ago(Duration),
}

impl From<SystemTime> for Since {
    fn from(time: SystemTime) -> Self {
        Self::Time(time)
    }
}

impl From<Duration> for Since {
    fn from(age: Duration) -> Self {
        Self::Ago(age)
    }
}

/// Which values an undo puts back, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UndoOptions {
    /// Covers only the values that the server has lost since this time. With `overwrite`, each key gets its latest value from before that
    /// time. The undo of a prefix requires this or `change`.
    pub since: Option<Since>,
    /// Takes the values with this [`change`](crate::api::LostValue::change).
    pub change: Option<String>,
    /// Also replaces the value that a key has now.
    pub overwrite: bool,
    /// Discards the replaced values if the trash cannot hold them. Without it, such an undo fails with `would_lose` before it writes.
    pub force: bool,
    /// Writes nothing, and fills [`Undone::would_restore`].
    pub dry_run: bool,
    /// The durability of the puts; by default the node's.
    pub durability: Option<Durability>,
    /// The deadline of each request, which covers up to 1,000 keys.
    pub deadline: Option<Duration>,
}

/// The requests of one undo.
pub(crate) struct UndoRequests {
    first: String,
    after: Option<String>,
    is_done: bool,
    has_written: bool,
}

impl UndoRequests {
    /// `parameter` is `key` or `prefix`.
    pub(crate) fn new(parameter: &str, path: &str, options: &UndoOptions) -> Self {
        let url = Url::new("undo").with(parameter, path);
        let url = match options.since {
            None => url,
            Some(Since::Ago(age)) => url.with("within_ms", millis(age)),
            Some(Since::Time(time)) => url.with(
                "since_ms",
                time.duration_since(UNIX_EPOCH).map_or(0, millis),
            ),
        };
        let write = WriteOptions {
            durability: options.durability,
            deadline: options.deadline,
            ..WriteOptions::default()
        };
        let url = url.optional("change", &options.change);
        let url = url.optional("overwrite", options.overwrite.then_some(true));
        let url = url.optional("force", options.force.then_some(true));
        let url = url.optional("dry_run", options.dry_run.then_some(true));
        Self {
            first: url.query(&write.confirmation_query()).to_string(),
            after: None,
            is_done: false,
            has_written: false,
        }
    }

    /// The next request, relative to the database; `None` once the undo is complete.
    pub(crate) fn url(&self) -> Option<Url> {
        (!self.is_done).then(|| Url::new(&self.first).optional("after", &self.after))
    }

    /// Takes the response to that request.
    pub(crate) fn advance(
        &mut self,
        response: Result<UndoPage, ClientError>,
    ) -> Result<Undone, ClientError> {
        self.is_done = true;
        let page = match response {
            Err(error) if self.has_written => return Err(error.after_unknown()),
            response => response?,
        };
        self.is_done = page.next.is_none();
        self.after = page.next;
        self.has_written |= page.undone.restored > 0;
        Ok(page.undone)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Undone {
    pub(crate) fn and(mut self, page: Self) -> Self {
        self.restored += page.restored;
        self.unchanged += page.unchanged;
        self.skipped.extend(page.skipped);
        self.other_values.extend(page.other_values);
        self.incomplete |= page.incomplete;
        self.would_restore.extend(page.would_restore);
        self
    }
}

pub(crate) fn check_one_server(servers: usize) -> Result<(), ClientError> {
    let message =
        "each standalone node has its own trash, and a fleet has only its backups; use one server";
    (servers == 1)
        .then_some(())
        .ok_or_else(|| ClientError::bad_input(message))
}

impl Database {
    /// Reads one page of the values that the server has lost. Like the other calls of the trash, it needs a client with one
    /// server and the scope `admin`, and fails with `bad_request` on a node without a trash.
    pub fn trash(&self, options: &TrashOptions) -> Result<TrashPage, ClientError> {
        self.client().get_json(&self.trash_url(&options.url())?)
    }

    /// Puts back the last value that a key has lost. If the key has a value now, it is skipped unless the options say otherwise.
    pub fn undo(&self, key: &Key, options: &UndoOptions) -> Result<Undone, ClientError> {
        self.undo_pages("key", key.as_str(), options)
            .try_fold(Undone::default(), |all, page| Ok(all.and(page?)))
    }

    /// Puts back the last value of each key below a prefix that was lost since [`UndoOptions::since`]. Or it puts back what
    /// [`UndoOptions::change`] removed there. It deletes no key. After a failure, repeat it with the same absolute time or change.
    pub fn undo_prefix(
        &self,
        prefix: &Prefix,
        options: &UndoOptions,
    ) -> Result<Undone, ClientError> {
        self.undo_pages("prefix", prefix.as_str(), options)
            .try_fold(Undone::default(), |all, page| Ok(all.and(page?)))
    }

    /// Runs an undo one request at a time. `parameter` is `key` or `prefix`.
    #[doc(hidden, alias = "internal")]
    pub fn undo_pages(
        &self,
        parameter: &str,
        path: &str,
        options: &UndoOptions,
    ) -> impl Iterator<Item = Result<Undone, ClientError>> + use<'_> {
        let mut requests = UndoRequests::new(parameter, path, options);
        std::iter::from_fn(move || {
            let url = self.trash_url(&requests.url()?);
            Some(requests.advance(url.and_then(|url| self.client().call(Method::POST, &url))))
        })
    }

    /// Erases this database's values from the server's trash. Other nodes keep theirs.
    pub fn empty_trash(&self) -> Result<TrashEmptied, ClientError> {
        self.client()
            .call(Method::DELETE, &self.trash_url("trash")?)
    }

    fn trash_url(&self, route: &str) -> Result<Url, ClientError> {
        check_one_server(self.client().servers.len())?;
        Ok(self.url(&format!("/{route}")))
    }
}
