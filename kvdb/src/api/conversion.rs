//! Converts the expiries of a standalone node's values when the node enters a fleet.
//!
//! **The rule.** A value keeps the expiry that clients see. If the fleet's [`Offset`] differs from the one that the node had, the node
//! touches each value that expires. Until then, it neither replicates the database nor deletes its expired values.
//!
//! A touch keeps the value's dot and stamp, so the copy merges as it would have without the conversion. Each page of touches is
//! recorded before it is written, so that a restart repeats the same touches and converts no value twice.

use crdt::internal::{Action, Lifetime, WriteOp};
use crdt::{
    DatabaseId, DatabaseName, Dot, Durability, Expiry, Key, Prefix, Store as _, View as _, WallTime,
};
use kvdb_proto::clock::internal::Offset;
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::list::{After, ListItem, ListOptions};
use kvdb_proto::replication::access::Access;

use super::database::Database;
use super::node::Node;
use crate::batch::Batch;
use crate::internal::op_of;
use crate::maintenance::blocking;
use crate::shards::FoundDatabase;
use crate::{DatabaseInfo, OpenDatabaseError};

/// The local record of a database that awaits conversion has this prefix, followed by the database's name.
const RECORD: &str = "unconverted/";
const PAGE_KEYS: usize = 1_024;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The converted expiry of one value.
#[derive(Debug, PartialEq, Eq)]
struct ExpiryChange {
    key: Key,
    dot: Dot,
    expiry: Expiry,
}

/// The progress of one database's conversion, as stored in its local record.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    /// The offset under which the values were written.
    offset: Offset,
    /// The latest page of touches, in key order. All earlier keys are converted.
    touches: Vec<ExpiryChange>,
}

impl Progress {
    /// Text fields, separated by NUL, which no key contains.
    fn encode(&self) -> String {
        let touches = self.touches.iter();
        let touches = touches.map(|ExpiryChange { key, dot, expiry }| {
            format!("\0{key}\0{dot}\0{}", expiry.unix_ms())
        });
        std::iter::once(self.offset.0.to_string())
            .chain(touches)
            .collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let fields: Vec<_> = str::from_utf8(bytes).ok()?.split('\0').collect();
        let (offset, touches) = fields.split_first()?;
        let touch = |fields: &[&str]| {
            let [key, dot, expiry] = fields else {
                return None;
            };
            let expiry = Expiry::at_unix_ms(expiry.parse().ok()?)?;
            Some(ExpiryChange {
                key: Key::parse(key).ok()?,
                dot: dot.parse().ok()?,
                expiry,
            })
        };
        Some(Self {
            offset: Offset(offset.parse().ok()?),
            touches: touches.chunks(3).map(touch).collect::<Option<_>>()?,
        })
    }
}

/// The conversions of a node that enters a fleet, as a member or an edge replica.
#[derive(Debug, Clone, Copy)]
pub struct Conversions<'a>(pub &'a Node);

impl Conversions<'_> {
    /// Records that the expiries in these databases are relative to the node's current offset. Call this before the node first adopts a
    /// fleet's time.
    ///
    /// # Errors
    /// A store cannot be read or written.
    pub async fn begin(self, names: Vec<DatabaseName>) -> Result<(), ReadError> {
        let node = self.0.clone();
        let offset = self.0.clock().offset();
        blocking(move || {
            let records = node.local_records()?;
            let touches = Vec::new();
            let progress = Progress { offset, touches }.encode();
            for name in names {
                if !records.contains_key(&record(&name)) && has_expiries(&node, &name)? {
                    node.put_local_record(&record(&name), progress.as_bytes(), &[])?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Suspends replication of the databases that await conversion, and returns them. Call this at every start in a fleet.
    ///
    /// # Errors
    /// A store cannot be read.
    pub async fn resume(self) -> Result<Vec<DatabaseInfo>, ReadError> {
        let node = self.0.clone();
        let pending = blocking(move || {
            let records = node.local_records()?;
            let mut databases = node.databases()?;
            databases.retain(|database| records.contains_key(&record(&database.name)));
            Ok(databases)
        });
        let pending = pending.await?;
        self.withhold(pending.iter().map(|it| it.id).collect(), true)
            .await;
        Ok(pending)
    }

    /// Converts a database that [`Self::resume`] has returned, and lets it replicate. The database stays open only if it was open during
    /// that call.
    ///
    /// # Errors
    /// The node lacks the fleet's time, or a store cannot be read or written. The call can be repeated.
    pub async fn finish(self, info: &DatabaseInfo) -> Result<(), Failure> {
        let node = self.0.clone();
        let name = record(&info.name);
        let clock = self.0.clock();
        if !clock.has_fleet() || clock.known().is_none() {
            return Err("the fleet's time is not known yet".into());
        }
        if let Some(stored) = blocking(move || Ok(node.local_records()?.remove(&name))).await? {
            let progress = Progress::decode(&stored).ok_or("the conversion's record is corrupt")?;
            if progress.offset != clock.offset() || !progress.touches.is_empty() {
                match self.0.existing_database(&info.name).await {
                    Ok(database) => {
                        self.convert(&database, progress, clock.offset()).await?;
                        if !info.open {
                            database.close().await?;
                        }
                    }
                    Err(OpenDatabaseError::NotFound(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let node = self.0.clone();
            let name = record(&info.name);
            blocking(move || node.home()?.read(|store| store.remove_local_record(&name))).await?;
        }
        self.withhold(vec![info.id], false).await;
        Ok(())
    }

    async fn convert(
        self,
        database: &Database,
        mut progress: Progress,
        to: Offset,
    ) -> Result<(), Failure> {
        tracing::info!(database = %database.name(), from_ms = progress.offset.0, to_ms = to.0, "converting expiries to the fleet's time");
        loop {
            write(database, &progress.touches).await?;
            let node = self.0.clone();
            let database = database.clone();
            let plan = blocking(move || {
                progress.touches = next_page(&node, &database, &progress, to)?;
                if !progress.touches.is_empty() {
                    let name = record(database.name());
                    node.put_local_record(&name, progress.encode().as_bytes(), &[])?;
                }
                Ok(progress)
            });
            progress = plan.await?;
            if progress.touches.is_empty() {
                return Ok(());
            }
        }
    }

    async fn withhold(self, databases: Vec<DatabaseId>, is_withheld: bool) {
        if let Some(net) = self.0.inner().net() {
            net.change_access(move |policy| {
                for database in databases {
                    policy.rules.withhold(database, is_withheld);
                }
            })
            .await;
        }
    }
}

fn record(name: &DatabaseName) -> String {
    format!("{RECORD}{name}")
}

/// Whether the database has a value with an expiry. Also true if the database cannot be found.
fn has_expiries(node: &Node, name: &DatabaseName) -> Result<bool, ReadError> {
    let Ok(Some(FoundDatabase { shard, record })) = node.inner().shards.find(name) else {
        return Ok(true);
    };
    shard.read(|store| {
        let view = store.view(&record.id)?;
        let first = view.expired(WallTime(crdt::limits::MAX_UINT)).next();
        Ok(first.transpose()?.is_some())
    })
}

/// The next page of touches after those in `progress`; empty at the end. Expired values are included, so that they stay expired.
fn next_page(
    node: &Node,
    database: &Database,
    progress: &Progress,
    to: Offset,
) -> Result<Vec<ExpiryChange>, ReadError> {
    let database = database.clone().as_of(WallTime(0));
    let mut options = ListOptions::new(Prefix::root()).keys_only();
    options.limit = Some(PAGE_KEYS);
    options.after = progress
        .touches
        .last()
        .map(|touch| After::Key(touch.key.clone()));
    let mut touches = Vec::new();
    loop {
        let page = database.list(&options)?;
        for item in page.items {
            let ListItem::Entry(entry) = item else {
                continue;
            };
            if entry.expiry.is_none() && entry.siblings == 1 {
                continue;
            }
            let row =
                database.with_view(|view| view.row(&entry.key).map_err(|it| read_error(&it)))?;
            for sibling in row.siblings() {
                let shown = progress.offset.shown(sibling.expiry);
                if let Some(shown) = shown.and_then(Expiry::at_unix_ms)
                    // A row does not record which node touched a value, so a touched value is converted regardless of its author.
                    && (row.generation(&sibling.dot) > 0 || !is_from_fleet(node, &database, sibling.dot)?)
                {
                    touches.push(ExpiryChange {
                        key: entry.key.clone(),
                        dot: sibling.dot,
                        expiry: to.stored(shown),
                    });
                }
            }
        }
        if !touches.is_empty() || page.next.is_none() {
            return Ok(touches);
        }
        options.after = page.next;
    }
}

/// Whether another member or edge replica wrote the value. If so, its expiry is already in the fleet's time, or that node converts it.
fn is_from_fleet(node: &Node, database: &Database, dot: Dot) -> Result<bool, ReadError> {
    let author = database.author(&dot.replica)?;
    let author = author.filter(|it| *it != node.peer_id());
    Ok(author.is_some_and(|author| {
        matches!(
            node.access(&author),
            Access::Member | Access::Replica { .. }
        )
    }))
}

/// Commits the touches. This bypasses an edge replica's grant, because the values were written before the grant applied.
async fn write(database: &Database, touches: &[ExpiryChange]) -> Result<(), Failure> {
    let touch = |ExpiryChange { key, dot, expiry }: &ExpiryChange| {
        let mut op = WriteOp::new(key.clone(), Action::Touch(Lifetime::Until(*expiry)));
        op.seen = Some(vec![*dot]);
        Batch::from(op_of(op)).durability(Durability::Buffered)
    };
    let pinned = database.pin().await;
    let batches = touches.iter().map(touch).collect();
    for written in database.engine().write_all(database.id(), batches).await {
        written?;
    }
    drop(pinned);
    Ok(database.sync().await?)
}

#[cfg(test)]
mod tests {
    use kvdb_proto::clock::internal::Terms;

    use super::*;
    use crate::{NodeOptions, Op};

    const HOUR_MS: u64 = 3_600_000;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_sibling_is_converted_once_wherever_the_node_stops() {
        let key = |n: usize| Key::parse(&format!("/{n:04}")).unwrap();
        for steps in 0..4 {
            let directory = tempfile::tempdir().unwrap();
            let options = NodeOptions::new(directory.path());
            let node = Node::open(options).await.unwrap();
            let name = DatabaseName::parse("a").unwrap();
            let database = node.database(&name).await.unwrap();
            let now = node.time().0;
            let at = |ms| Expiry::at_unix_ms(now + ms).unwrap();
            let puts = (0..=PAGE_KEYS).map(|n| Op::put_until(key(n), "v", at(3 * HOUR_MS)));
            let puts = puts.fold(Batch::new(), Batch::op);
            database.batch(puts).await.unwrap();
            let short = Op::put_until(key(0), "short", at(HOUR_MS));
            for op in [short, Op::put(key(0), "plain")] {
                database.batch(op.seen([])).await.unwrap();
            }
            let contents = |offset: Offset| {
                let database = database.clone().as_of(WallTime(0));
                let siblings = (0..=PAGE_KEYS).flat_map(|n| database.siblings(&key(n)).unwrap());
                siblings
                    .map(|sibling| (sibling.dot, offset.shown(sibling.expiry)))
                    .collect::<Vec<_>>()
            };
            let before = contents(Offset(0));

            let conversions = Conversions(&node);
            conversions.begin(vec![name.clone()]).await.unwrap();
            let [info] = &conversions.resume().await.unwrap()[..] else {
                panic!("one database awaits conversion");
            };
            node.act_as_holder(Box::new(|_| Box::pin(std::future::ready(Some(false)))));
            node.clock().join_fleet(directory.path());
            conversions.finish(info).await.unwrap_err();
            let offset = Offset(-2 * HOUR_MS.cast_signed());
            let holdback = None;
            node.clock().set(None, Terms { offset, holdback });

            let mut progress = Progress::decode(b"0").unwrap();
            for step in 0..steps {
                if step % 2 == 0 {
                    progress.touches = next_page(&node, &database, &progress, offset).unwrap();
                    node.put_local_record(&record(&name), progress.encode().as_bytes(), &[])
                        .unwrap();
                } else {
                    write(&database, &progress.touches).await.unwrap();
                }
            }
            conversions.finish(info).await.unwrap();
            assert!(contents(offset) == before, "stopped after {steps} steps");
            assert!(conversions.resume().await.unwrap().is_empty());
        }
    }
}
