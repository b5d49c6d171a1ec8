//! Converts the responses to reads and watches to entries.

use crdt::{Expiry, Key, Prefix, Stamp};
use futures::stream::{self, BoxStream, StreamExt as _};
use kvdb_db::{Change, DbError, Entry};

use crate::api::{KeyRecord, Sibling, Siblings};
use crate::asynchronous::server::Call;
use crate::client::parse_json;
use crate::database::header;
use crate::problem::Code;
use crate::url::Url;
use crate::{AsyncDatabase, AsyncWatch, ClientError, Next, ReadOptions, WatchEvent};

fn malformed() -> ClientError {
    ClientError::invalid(true, "a malformed entry")
}

fn stamp(text: &str) -> Option<Stamp> {
    let (ms, count) = text.split_once('.')?;
    let ms = ms.parse::<u64>().ok()?;
    let count = count.parse::<u16>().ok()?;
    Some(Stamp(ms << 16 | u64::from(count)))
}

fn entry(record: KeyRecord) -> Option<Entry> {
    Some(Entry {
        key: record.key.parse().ok()?,
        value: record.encoding?.decode(record.value?).ok()?.into(),
        len: record.length,
        dot: record.dot.parse().ok()?,
        stamp: stamp(&record.stamp)?,
        expiry: record.expires_ms.and_then(Expiry::at_unix_ms),
        siblings: record.siblings,
    })
}

pub(super) async fn get(db: &AsyncDatabase, key: Key) -> Result<Option<Entry>, ClientError> {
    let Some((headers, value)) = db.read_key(&key, &ReadOptions::default()).await? else {
        return Ok(None);
    };
    let decode = || {
        let expiry = header(&headers, "kvdb-expires-ms").map(|it| it.parse());
        Some(Entry {
            key,
            len: value.len().try_into().ok()?,
            value: value.into(),
            dot: header(&headers, "kvdb-dot")?.parse().ok()?,
            stamp: stamp(&header(&headers, "kvdb-stamp")?)?,
            expiry: expiry.transpose().ok()?.and_then(Expiry::at_unix_ms),
            siblings: header(&headers, "kvdb-siblings")?.parse().ok()?,
        })
    };
    decode().map(Some).ok_or_else(malformed)
}

pub(super) async fn siblings(db: &AsyncDatabase, key: Key) -> Result<Vec<Entry>, ClientError> {
    let query = db.defaults.read(&ReadOptions::default()).query();
    let url = Url::new("siblings").with("key", &key).query(&query);
    let all = match db.router.read(&Call::get(db.router.path(&url))).await {
        Err(error) if error.code() == Some(Code::KeyNotFound) => return Ok(Vec::new()),
        response => parse_json::<Siblings>(&response?.1, true)?.siblings,
    };
    let siblings = all.len();
    let decode = |sibling: Sibling| {
        let value = sibling.encoding.decode(sibling.value).ok()?;
        Some(Entry {
            key: key.clone(),
            len: value.len().try_into().ok()?,
            value: value.into(),
            dot: sibling.dot.parse().ok()?,
            stamp: stamp(&sibling.stamp)?,
            expiry: sibling.expires_ms.and_then(Expiry::at_unix_ms),
            siblings,
        })
    };
    let entries: Option<_> = all.into_iter().map(decode).collect();
    entries.ok_or_else(malformed)
}

pub(super) async fn list(db: &AsyncDatabase, prefix: Prefix) -> Result<Vec<Entry>, ClientError> {
    let mut listing = db.list(prefix.as_str()).await?;
    let mut entries = Vec::new();
    while let Next::Record(_, line) = listing.next_record().await? {
        entries.push(entry(parse_json(line, true)?).ok_or_else(malformed)?);
    }
    Ok(entries)
}

pub(super) async fn watch(
    db: &AsyncDatabase,
    prefix: Prefix,
) -> Result<BoxStream<'static, Result<Change, DbError>>, ClientError> {
    let events = db.watch(prefix.as_str(), "list", false).connect().await?;
    let db = db.clone();
    let changes = stream::try_unfold(Watch { db, events }, |mut watch| async {
        loop {
            if let Some(change) = watch.next().await? {
                return Ok(Some((change, watch)));
            }
        }
    });
    Ok(changes.boxed())
}

struct Watch {
    db: AsyncDatabase,
    events: AsyncWatch,
}

impl Watch {
    /// The change of the next event, if it has one.
    async fn next(&mut self) -> Result<Option<Change>, ClientError> {
        let (kind, data) = match self.events.next().await? {
            WatchEvent::Event { kind, data, .. } => (kind, data),
            WatchEvent::BrokeOff { .. } => return Ok(None),
            WatchEvent::Reset { .. } => return Ok(Some(Change::Reset)),
        };
        let key = data
            .get("key")
            .and_then(|key| key.as_str()?.parse().ok())
            .ok_or_else(malformed);
        Ok(match kind.as_str() {
            "listed" => Some(Change::Listed),
            "delete" => Some(Change::Deleted(key?)),
            "put" => {
                let record: KeyRecord = serde_json::from_value(data).map_err(|_| malformed())?;
                if record.value.is_some() {
                    Some(Change::Put(entry(record).ok_or_else(malformed)?))
                } else {
                    // The value is too large for an event. If it has changed meanwhile, its event follows.
                    let current = get(&self.db, key?).await?;
                    current
                        .filter(|it| it.dot.to_string() == record.dot)
                        .map(Change::Put)
                }
            }
            _ => None,
        })
    }
}
