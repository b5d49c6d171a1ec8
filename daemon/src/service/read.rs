//! Gets, listings, siblings, stats and waits.

use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt as _};
use hoarder::read::{self, ReadFailure, ReadStream, Reader, ReplicaStats};
use kvdb::{After, DatabaseName, Dot, Entry, Key, ListItem, ListOptions, Patterns, PeerId, Prefix};
use kvdb_client::api::{self, ListLine};
use kvdb_client::{End, ReadOptions};

use super::auth::Caller;
use super::backend::Service;
use super::budget::{Call, Charge, Resource};
use super::errors::ReadProblem;
use super::grant::Target;
use super::node;
use super::strings;
use crate::config::Scope;
use crate::encoding::Encoding;
use crate::limits::{DEFAULT_WAIT_MS, MAX_VALUE_BYTES};
use crate::problem::Problem;
use kvdb::internal::Offset;

/// A listing's memory in multiples of its current value: the store reads ahead, and the value is encoded.
const LISTING_COPIES: usize = 6;

/// The result of a read, and where it came from.
pub(crate) struct Served<T> {
    pub(crate) value: T,
    /// The holder; `None` on a standalone node.
    pub(crate) by: Option<PeerId>,
    /// The holder was not ready.
    pub(crate) stale: bool,
}

impl<T> Served<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Served<U> {
        Served {
            value: convert(self.value),
            by: self.by,
            stale: self.stale,
        }
    }
}

pub(crate) type ReadResult<T> = Result<Served<T>, ReadProblem>;

/// How listings and watches encode values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Values {
    /// Text if the value is UTF-8, otherwise base64.
    Auto,
    Base64,
    Omitted,
}

impl Values {
    pub(super) fn encode(self, value: &[u8]) -> Option<(Encoding, String)> {
        match self {
            Self::Auto => Some(Encoding::encode(value)),
            Self::Base64 => Some((Encoding::Base64, Encoding::base64(value))),
            Self::Omitted => None,
        }
    }
}

/// A caller's read of one database. A standalone node has the only replica that it can read, so
/// `stale`, `confirmed` and `deadline` have no effect there.
pub(crate) struct Read<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) database: DatabaseName,
    pub(crate) options: ReadOptions,
}

/// A reader, with the slot for its wait.
pub(super) struct Admitted {
    reader: Reader,
    _wait: Option<Charge>,
}

impl std::ops::Deref for Admitted {
    type Target = Reader;

    fn deref(&self) -> &Reader {
        &self.reader
    }
}

impl Read<'_> {
    /// Compiles the patterns of a listing.
    pub(crate) async fn patterns(&self, texts: Vec<String>) -> Result<Patterns, Problem> {
        let _slot = self.caller.slot(Resource::Listings).await?;
        self.caller.compute(|| Ok(Patterns::new(texts)?)).await
    }

    pub(crate) async fn get(&self, key: &Key) -> ReadResult<Option<Entry>> {
        let (service, reader) = self.open_for(Target::Key(key)).await?;
        self.served(service, self.caller.get_in_turn(|| reader.get(key)).await)
    }

    pub(crate) async fn list(
        &self,
        mut options: ListOptions,
        values: Values,
    ) -> ReadResult<BoxStream<'static, ListLine>> {
        let (service, reader) = self.open_for(Target::Prefix(&options.prefix)).await?;
        let slot = self.admit(Call::Listing, options.prefix.clone()).await?;
        let charges = ListingCharges {
            slot,
            memory: self.caller.charge(Resource::Bytes),
        };
        let limit = options.limit;
        // One extra item shows whether there is another page.
        options.limit = limit.map(|limit| limit.saturating_add(1));
        options.keys_only = values == Values::Omitted;
        let items = self.served(service, reader.list(options).await)?;
        let offset = node::offset(self.caller);
        Ok(items.map(|items| list_lines(charged(items, charges), limit, values, offset)))
    }

    pub(crate) async fn siblings(
        &self,
        key: &Key,
    ) -> ReadResult<BoxStream<'static, api::internal::Sibling>> {
        let (service, reader) = self.open_for(Target::Key(key)).await?;
        // The values are read together, so their memory is reserved first.
        let count = self
            .served(service, reader.get(key).await)?
            .value
            .map_or(0, |entry| entry.siblings);
        let mut memory = self.caller.charge(Resource::Bytes);
        memory.set(count * MAX_VALUE_BYTES).await?;
        let found = reader.siblings(key).await;
        let found = self.served(service, found)?;
        memory.try_set(found.value.iter().map(|it| it.entry.value.len()).sum())?;
        let offset = node::offset(self.caller);
        // Most reads are those of `update` and find one value, so they skip the lookup.
        let authors = found
            .value
            .iter()
            .filter(|_| found.value.len() > 1)
            .filter_map(|it| it.author)
            .collect();
        let names = super::authors::names(&service.kvdb, &self.database, authors).await;
        let encode = move |one: read::Sibling| {
            let _held_by_the_stream = &memory;
            sibling(
                &one,
                one.author.and_then(|author| names.get(&author).cloned()),
                offset,
            )
        };
        Ok(found.map(|all| stream::iter(all).map(encode).boxed()))
    }

    pub(crate) async fn stats(&self) -> ReadResult<api::DatabaseStats> {
        let (service, reader) = self.open().await?;
        let _slots = self.admit(Call::Stats, Prefix::root()).await?;
        let found = reader.stats().await;
        let found = self.served(service, found)?;
        Ok(found.map(|replica| describe_stats(&self.database, &replica)))
    }

    /// Waits until a replica has merged the write, or until `copies` nodes have it on disk.
    pub(crate) async fn wait(
        &self,
        dot: Dot,
        copies: Option<usize>,
        timeout: Duration,
    ) -> ReadResult<api::Waited> {
        let (service, reader) = self.open_for(Target::NoKeys).await?;
        let _slot = self.admit(Call::Wait, Prefix::root()).await?;
        let began = std::time::Instant::now();
        service.check_not_rebased(&self.database, dot).await?;
        let found = reader.wait(dot, copies, timeout).await;
        if found.is_ok() && copies.is_none() {
            let left = timeout.saturating_sub(began.elapsed());
            service.await_fleet(&self.database, dot, left).await?;
        }
        Ok(self.served(service, found)?.map(|holders| api::Waited {
            covered: true,
            dot: Some(dot.to_string()),
            holders: copies.map(|_| strings(holders)),
            peer: None,
        }))
    }

    /// Waits until the peer has on disk all that this node has now. It is never forwarded.
    pub(crate) async fn wait_for_peer(
        &self,
        peer: &str,
        timeout: Duration,
    ) -> Result<api::Waited, Problem> {
        let service = self
            .caller
            .authorize_in(Scope::Read, &self.database, Target::Database)?;
        let peer = super::fleet::resolve_peer(self.caller, peer).await?;
        let replicas = service.replicas(&self.database).await?;
        if peer == service.id {
            return Err(Problem::bad_request(format!(
                "peer={peer} is this node itself; give the id of the peer to wait for"
            )));
        }
        let _slot = self.caller.slot(Resource::Waits).await?;
        futures::future::try_join_all(replicas.iter().map(|it| it.wait_for_peer(peer, timeout)))
            .await?;
        Ok(api::Waited {
            covered: true,
            dot: None,
            holders: None,
            peer: Some(peer.to_string()),
        })
    }

    /// Opens the database for a read that may reveal any part of it.
    pub(super) async fn open(&self) -> Result<(&Service, Admitted), Problem> {
        self.open_for(Target::Database).await
    }

    pub(super) async fn open_for(
        &self,
        target: Target<'_>,
    ) -> Result<(&Service, Admitted), Problem> {
        let service = self
            .caller
            .authorize_in(Scope::Read, &self.database, target)?;
        let mut reader = service.reader(&self.database, &self.options).await?;
        let mut wait = None;
        if let Some(dot) = self.options.at {
            Box::pin(service.check_not_rebased(&self.database, dot)).await?;
            wait = Some(self.admit(Call::Wait, Prefix::root()).await?);
            reader = reader.at(dot, self.dot_wait());
        }
        Ok((
            service,
            Admitted {
                reader,
                _wait: wait,
            },
        ))
    }

    /// See [`Caller::admit`].
    pub(super) async fn admit(&self, call: Call, prefix: Prefix) -> Result<Charge, Problem> {
        self.caller
            .admit(call, &self.database, &prefix.into())
            .await
    }

    fn dot_wait(&self) -> Duration {
        let default = Duration::from_millis(DEFAULT_WAIT_MS);
        self.options.wait.unwrap_or(default)
    }

    pub(super) fn served<T>(
        &self,
        service: &Service,
        result: Result<read::Served<T>, ReadFailure>,
    ) -> ReadResult<T> {
        match result {
            Ok(served) => Ok(Served {
                value: served.value,
                by: service.member_id().and(Some(served.served_by)),
                stale: served.stale,
            }),
            Err(mut failure) => {
                failure.served_by = service.member_id().and(failure.served_by);
                Err(ReadProblem::new(&self.database, failure))
            }
        }
    }
}

struct ListingCharges {
    slot: Charge,
    memory: Charge,
}

/// Holds a listing's slot, and memory for its current item.
fn charged(
    items: ReadStream<ListItem>,
    charges: ListingCharges,
) -> BoxStream<'static, Result<ListItem, Problem>> {
    let next = |(mut items, ListingCharges { slot, mut memory }): (ReadStream<_>, _)| async move {
        let Some(item) = items.try_next().await? else {
            return Ok(None);
        };
        let bytes = match &item {
            ListItem::Entry(entry) => entry.value.len(),
            ListItem::CommonPrefix(_) => 0,
        };
        memory.set(LISTING_COPIES * bytes).await?;
        Ok(Some((item, (items, ListingCharges { slot, memory }))))
    };
    stream::try_unfold((items, charges), next).boxed()
}

/// Yields at most `limit` records, followed by an end or error line.
fn list_lines(
    items: BoxStream<'static, Result<ListItem, Problem>>,
    limit: Option<usize>,
    values: Values,
    offset: Offset,
) -> BoxStream<'static, ListLine> {
    let start = Some((items, 0, None::<After>));
    let lines = stream::unfold(start, move |state| async move {
        let (mut items, count, last) = state?;
        let next = match items.next().await {
            None => None,
            Some(Ok(_)) if limit == Some(count) => last.map(|last| last.to_string()),
            Some(Ok(item)) => {
                let state = (items, count + 1, Some(item.position()));
                return Some((list_line(item, values, offset), Some(state)));
            }
            Some(Err(Problem(error))) => return Some((ListLine::Error { error }, None)),
        };
        let end = End { count, next };
        Some((ListLine::End { end }, None))
    });
    lines.boxed()
}

pub(crate) fn list_line(item: ListItem, values: Values, offset: Offset) -> ListLine {
    match item {
        ListItem::CommonPrefix(prefix) => ListLine::Prefix {
            prefix: prefix.as_str().to_owned(),
        },
        ListItem::Entry(entry) => {
            let (encoding, value) = values.encode(&entry.value).unzip();
            ListLine::Key(api::KeyRecord {
                dot: entry.dot.to_string(),
                encoding,
                expires_ms: offset.shown(entry.expiry),
                key: entry.key.as_str().to_owned(),
                length: entry.len,
                siblings: entry.siblings,
                stamp: entry.stamp.to_string(),
                value,
            })
        }
    }
}

fn sibling(
    read::Sibling { entry, author }: &read::Sibling,
    author_name: Option<String>,
    offset: Offset,
) -> api::internal::Sibling {
    let (encoding, value) = Encoding::encode(&entry.value);
    api::internal::Sibling {
        author: author.map(|peer| peer.to_string()),
        author_name,
        dot: entry.dot.to_string(),
        encoding,
        expires_ms: offset.shown(entry.expiry),
        stamp: entry.stamp.to_string(),
        value,
    }
}

pub(super) fn describe_stats(name: &DatabaseName, replica: &ReplicaStats) -> api::DatabaseStats {
    let stats = &replica.stats;
    api::DatabaseStats {
        ahead_author: replica.ahead_author.map(|peer| peer.to_string()),
        ahead_blocks: stats.ahead_blocks,
        clock: stats.clock.to_string(),
        contradictions: stats.conflicts,
        digest: stats.digest.to_string(),
        disk_bytes: stats.disk_bytes,
        heads: stats.heads,
        history_bytes: stats.history_bytes,
        id: replica.id.to_string(),
        keys: stats.keys,
        log_floor: stats.log_floor,
        name: name.to_string(),
        pending_blocks: stats.pending_blocks,
        pending_bytes: stats.pending_bytes,
        replicas: stats.replicas,
        revision: stats.revision,
        unsafe_bytes: stats.unsafe_bytes,
        vv_hash: hex::encode(stats.vv_hash),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Code;

    #[tokio::test]
    async fn failed_listing_ends_with_an_error_line_and_no_end() {
        let prefix = ListItem::CommonPrefix(kvdb::Prefix::parse("/a").unwrap());
        let failure = ReadFailure {
            kind: read::FailureKind::ReadFailed,
            message: "bad sector".into(),
            served_by: None,
        };
        let items = stream::iter([Ok(prefix), Err(failure.into())]).boxed();
        let lines: Vec<_> = list_lines(items, None, Values::Auto, Offset(0))
            .collect()
            .await;
        let prefix = "/a".to_owned();
        let error = Problem::new(Code::ReadFailed, "bad sector").0;
        assert_eq!(
            lines,
            [ListLine::Prefix { prefix }, ListLine::Error { error }]
        );
    }
}
