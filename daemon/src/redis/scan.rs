//! `SCAN`, `KEYS` and `DBSIZE`: listings of the range that a pattern's literal prefix allows.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use futures::StreamExt as _;
use kvdb::{After, Key, ListOptions};
use kvdb_client::api::ListLine;
use parking_lot::Mutex;

use super::data::Keyspace;
use super::errors::{not_an_integer, syntax};
use super::limits::{MAX_CURSORS, MAX_KEYS_BYTES, MAX_NAME_BYTES, SCAN_KEYS};
use super::reply::{Error, Reply};
use super::{glob, key, request, value};
use crate::problem::Problem;
use crate::service::budget::Charge;
use crate::service::read::Values;
use crate::service::snapshot::just_before;

/// Clients parse cursors as numbers, and JavaScript's have 53 bits.
const CURSOR_LIMIT: u64 = 1 << 53;

/// The latest scan positions. They belong to the node, because a pool may continue a scan on another connection. They are random, so
/// that no other client and no other node mistakes one for its own.
#[derive(Default)]
pub(super) struct Cursors(Mutex<CursorTable>);

/// The position of each cursor.
#[derive(Default)]
struct CursorTable {
    positions: HashMap<u64, Key>,
    /// The cursors, oldest first.
    order: VecDeque<u64>,
}

impl Cursors {
    fn save(&self, position: Key) -> u64 {
        let CursorTable { positions, order } = &mut *self.0.lock();
        if order.len() >= MAX_CURSORS
            && let Some(oldest) = order.pop_front()
        {
            positions.remove(&oldest);
        }
        let cursor = rand::random_range(1..CURSOR_LIMIT);
        positions.insert(cursor, position);
        order.push_back(cursor);
        cursor
    }

    fn find(&self, cursor: &[u8]) -> Result<Option<Key>, Error> {
        match request::integer(cursor).map(u64::try_from) {
            Some(Ok(0)) => Ok(None),
            Some(Ok(cursor)) => self
                .0
                .lock()
                .positions
                .get(&cursor)
                .cloned()
                .map(Some)
                .ok_or_else(|| {
                    Error::new(
                        "REFUSED invalid cursor: it is too old or from another node; start again at 0",
                    )
                }),
            _ => Err(Error::new("ERR invalid cursor")),
        }
    }
}

pub(super) async fn scan(
    space: Keyspace<'_>,
    cursors: &Cursors,
    arguments: &[Bytes],
    memory: &mut Charge,
) -> Result<Reply, Error> {
    let (cursor, options) = arguments.split_first().ok_or_else(syntax)?;
    let after = cursors.find(cursor)?;
    let mut pattern = Bytes::from_static(b"*");
    let mut count = 0;
    let mut kind = None;
    for option in options.chunks(2) {
        let [name, value] = option else {
            return Err(syntax());
        };
        match name.to_ascii_uppercase().as_slice() {
            b"MATCH" => pattern = value.clone(),
            b"TYPE" => kind = Some(value),
            b"COUNT" => {
                let number = request::integer(value).ok_or_else(not_an_integer)?;
                count = usize::try_from(number)
                    .ok()
                    .filter(|it| *it > 0)
                    .ok_or_else(syntax)?;
            }
            _ => return Err(syntax()),
        }
    }
    let (mut names, next) = page(
        space,
        &pattern,
        after,
        count.clamp(SCAN_KEYS.0, SCAN_KEYS.1),
    )
    .await?;
    if let Some(kind) = kind {
        names = of_type(space, &names, kind).await?;
    }
    memory.set(request::size(&names)).await?;
    let cursor = next.map_or(0, |next| cursors.save(next));
    Ok(Reply::Array(vec![
        Reply::text(cursor.to_string()),
        array(names),
    ]))
}

async fn of_type(space: Keyspace<'_>, names: &[Bytes], kind: &[u8]) -> Result<Vec<Bytes>, Error> {
    /// So many values always fit in one read.
    const CHUNK: usize = 32;
    let mut matching = Vec::new();
    for names in names.chunks(CHUNK) {
        let keys: Result<Vec<_>, _> = names.iter().map(|it| key::encode(it)).collect();
        for (name, entry) in names
            .iter()
            .zip(space.read().each(&keys?, Values::Auto).await?.entries)
        {
            if entry.is_some_and(|entry| {
                kind.eq_ignore_ascii_case(value::type_name(&entry.value).as_bytes())
            }) {
                matching.push(name.clone());
            }
        }
    }
    Ok(matching)
}

pub(super) async fn keys(
    space: Keyspace<'_>,
    pattern: &Bytes,
    memory: &mut Charge,
) -> Result<Reply, Error> {
    let mut all = Vec::new();
    let mut bytes = 0;
    let mut after = None;
    loop {
        let (names, next) = page(space, pattern, after, SCAN_KEYS.1).await?;
        bytes += request::size(&names);
        if bytes > MAX_KEYS_BYTES {
            return Err(Error::new(format!(
                "REFUSED the keys take more than {MAX_KEYS_BYTES} bytes; use SCAN"
            )));
        }
        memory.set(bytes).await?;
        all.extend(names);
        after = next;
        if after.is_none() {
            return Ok(array(all));
        }
    }
}

/// Counts by listing, because a database's statistics include expired keys.
pub(super) async fn count(space: Keyspace<'_>) -> Result<usize, Error> {
    let pattern = Bytes::from_static(b"*");
    let mut count = 0;
    let mut after = None;
    loop {
        let (names, next) = page(space, &pattern, after, SCAN_KEYS.1).await?;
        count += names.len();
        after = next;
        if after.is_none() {
            return Ok(count);
        }
    }
}

fn array(names: Vec<Bytes>) -> Reply {
    Reply::Array(names.into_iter().map(Reply::Bulk).collect())
}

/// Examines up to `limit` keys. Returns the matches, and the position from which to continue.
async fn page(
    space: Keyspace<'_>,
    pattern: &Bytes,
    after: Option<Key>,
    limit: usize,
) -> Result<(Vec<Bytes>, Option<Key>), Problem> {
    if pattern.len() > MAX_NAME_BYTES {
        let detail = format!(
            "the pattern has {} bytes, the limit is {MAX_NAME_BYTES}",
            pattern.len()
        );
        return Err(Problem::bad_request(detail));
    }
    let (prefix, stem) = key::range(&glob::literal_prefix(pattern))?;
    let mut options =
        ListOptions::new(prefix).after(after.map(After::Key).or_else(|| just_before(&stem)));
    options.limit = Some(limit);
    let listing = space.read().list(options, Values::Omitted).await;
    let mut lines = listing.map_err(|failure| *failure.problem)?.value;
    let mut paths = Vec::new();
    let mut next = None;
    while let Some(line) = lines.next().await {
        match line {
            ListLine::Key(record) if record.key.starts_with(&stem) => paths.push(record.key),
            ListLine::Key(record) if record.key > stem => break,
            ListLine::End { end } => next = end.next.as_deref().map(Key::parse).transpose()?,
            ListLine::Error { error } => return Err(Problem(error)),
            _ => {}
        }
    }
    drop(lines);
    let pattern = pattern.clone();
    let filter = move || {
        let names = paths.iter().filter_map(|path| key::decode(path));
        Ok(names
            .filter(|name| glob::matches(&pattern, name))
            .map(Bytes::from)
            .collect())
    };
    Ok((space.caller.compute(filter).await?, next))
}
