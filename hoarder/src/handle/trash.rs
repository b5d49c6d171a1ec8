//! Lists and empties the trash of a database, over all its partitions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hoarder_proto::internal::files::FileKey;
use kvdb::internal::trash::{ChangeId, LossKind, TrashPosition, TrashedValue};
use kvdb::{Database, Dot, Key, PeerId, Prefix, Selection};
use kvdb_proto::identity::peer_of;

use super::{CallError, Databases, Handle};

/// The most entries in a page of the trash, and the most keys in a page of an undo.
pub const MAX_TRASH_PAGE: usize = 1_000;
/// A page ends once its values reach this size.
const PAGE_BYTES: usize = 1 << 20;
/// Bounds the memory for the lost values of one key.
const MAX_LOST_BYTES: u64 = 16 << 20;

/// Why a node has no trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoTrash {
    /// It is a member.
    #[error("a fleet has no trash; recover lost values from a backup (`kvdb backup --help`)")]
    Fleet,
    /// It is an edge replica.
    #[error(
        "an edge replica has no trash; recover lost values from a backup (`kvdb backup --help`)"
    )]
    Replica,
    /// It is a standalone node.
    #[error(
        "this node's trash is off; set store.trash = true (in Rust, `Builder::trash`) to keep the values that it loses from then on, \
         and recover earlier ones from a peer's trash or a backup (`kvdb backup --help`)"
    )]
    Off,
}

/// How a value was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// Its key was deleted.
    Deleted,
    /// Its key got another value.
    Replaced,
    /// A touch gave it an expiry.
    Expiring,
}

impl Loss {
    /// The word in the HTTP API and the CLI.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Replaced => "replaced",
            Self::Expiring => "expiring",
        }
    }
}

/// A value in a node's trash.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostValue {
    /// Its key.
    pub key: Key,
    /// The dot of the write that stored it.
    pub dot: Dot,
    /// `None` if the node no longer has the bytes.
    pub value: Option<Bytes>,
    /// The value's length in bytes.
    pub len: u32,
    /// What happened to it.
    pub loss: Loss,
    /// When it was written, by its writer's clock.
    pub written_at: SystemTime,
    /// When this node lost it, by its own clock.
    pub lost_at: SystemTime,
    /// The node that removed it. A node that has caught up by a snapshot does not know that.
    pub remover: Option<PeerId>,
    /// The batch or prefix deletion that removed it, for [`UndoOptions::change`](crate::UndoOptions::change()).
    pub change: ChangeId,
}

impl From<TrashedValue> for LostValue {
    fn from(lost: TrashedValue) -> Self {
        Self {
            change: lost.change(),
            key: lost.key,
            dot: lost.dot,
            value: lost.value,
            len: lost.len,
            loss: match lost.kind {
                LossKind::Deleted => Loss::Deleted,
                LossKind::Replaced => Loss::Replaced,
                LossKind::Expiring => Loss::Expiring,
            },
            written_at: UNIX_EPOCH + Duration::from_millis(lost.stamp.unix_ms()),
            lost_at: UNIX_EPOCH + Duration::from_millis(lost.lost_at.0),
            remover: lost.remover.as_ref().and_then(peer_of),
        }
    }
}

/// The request for one page of the trash.
#[derive(Debug, Clone)]
pub struct TrashQuery {
    /// The keys.
    pub selection: Selection,
    /// [`TrashPage::next`] of the previous page.
    pub after: Option<TrashPosition>,
    /// From 1 to [`MAX_TRASH_PAGE`].
    pub limit: usize,
    /// Without it, large values are left out.
    pub loads_values: bool,
}

/// Entries in the order of their keys and dots.
#[derive(Debug)]
pub struct TrashPage {
    /// The entries.
    pub entries: Vec<LostValue>,
    /// `None` on the last page.
    pub next: Option<TrashPosition>,
}

impl TrashQuery {
    /// The number of leading entries that fill a page; `None` if all of them do not.
    fn full_page(&self, entries: &[TrashedValue]) -> Option<usize> {
        let mut bytes = 0;
        entries.iter().zip(1..).find_map(|(lost, count)| {
            bytes += lost.value.as_ref().map_or(0, Bytes::len);
            (count >= self.limit || bytes >= PAGE_BYTES).then_some(count)
        })
    }

    /// At least a full page of one copy's entries, or all of them.
    async fn read(&self, copy: &Database) -> Result<Vec<TrashedValue>, CallError> {
        let mut entries = Vec::new();
        while self.full_page(&entries).is_none() {
            let after = entries.last().map(position).or_else(|| self.after.clone());
            let left = self.limit - entries.len();
            let more = copy.list_trash(self.selection.clone(), after, left, self.loads_values);
            let more = more.await?;
            if more.is_empty() {
                break;
            }
            entries.extend(more);
        }
        Ok(entries)
    }
}

fn position(lost: &TrashedValue) -> TrashPosition {
    TrashPosition {
        key: lost.key.clone(),
        dot: lost.dot,
    }
}

/// The heads and chunks that a file has lost, without the bytes of large ones.
pub(super) async fn lost_parts(
    copy: &Database,
    file: &FileKey,
) -> Result<Vec<TrashedValue>, CallError> {
    let end = file.end();
    let mut parts = Vec::new();
    let mut after = Some(TrashPosition {
        key: file.start(),
        dot: Dot {
            replica: crdt::ReplicaId([0; 16]),
            seq: 0,
        },
    });
    while let Some(start) = after.filter(|position| position.key < end) {
        let page = copy.list_trash(file.prefix().into(), Some(start), MAX_TRASH_PAGE, false);
        let mut page = page.await?;
        after = page.last().map(position);
        page.retain(|lost| FileKey::of_part(&lost.key).as_ref() == Some(file));
        parts.extend(page);
    }
    Ok(parts)
}

impl Databases {
    /// Checks that this node has a trash.
    ///
    /// # Errors
    /// It has none.
    pub fn check_trash(&self) -> Result<(), NoTrash> {
        if self.fleet.is_some() {
            Err(NoTrash::Fleet)
        } else if self.is_replica {
            Err(NoTrash::Replica)
        } else if self.copies.node.has_trash() {
            Ok(())
        } else {
            Err(NoTrash::Off)
        }
    }
}

#[expect(clippy::missing_errors_doc, reason = "the error type lists the causes")]
impl Handle<'_> {
    /// Reads one page of this node's trash.
    pub async fn trash_page(&self, query: &TrashQuery) -> Result<TrashPage, CallError> {
        self.all.check_trash()?;
        let mut entries = Vec::new();
        // One partition at a time, so that memory does not grow with their number.
        for copy in self.local(&query.selection).await? {
            entries.extend(query.read(&copy).await?);
            // The sort is stable, and one partition has all entries of a key.
            entries.sort_by(|a, b| a.key.cmp(&b.key));
            entries.truncate(query.full_page(&entries).unwrap_or(entries.len()));
        }
        let next = query.full_page(&entries).and(entries.last()).map(position);
        // The store orders a key's entries by their writers.
        entries.sort_by(|a, b| (&a.key, a.revision).cmp(&(&b.key, b.revision)));
        Ok(TrashPage {
            next,
            entries: entries.into_iter().map(LostValue::from).collect(),
        })
    }

    /// The values that a key has lost, with their bytes, up to about 16 MiB.
    pub async fn lost_values(&self, key: &Key) -> Result<Vec<TrashedValue>, CallError> {
        let copy = self.all.copies.open(self.parts()?.of_key(key)).await?;
        let mut values: Vec<TrashedValue> = Vec::new();
        while values.iter().map(|lost| u64::from(lost.len)).sum::<u64>() < MAX_LOST_BYTES {
            let after = values.last().map(position);
            let more = copy.list_trash(key.clone().into(), after, MAX_TRASH_PAGE, true);
            let more = more.await?;
            if more.is_empty() {
                break;
            }
            values.extend(more);
        }
        Ok(values)
    }

    /// Erases the database's entries from this node's trash, and returns their number.
    pub async fn empty_trash(&self) -> Result<u64, CallError> {
        self.all.check_trash()?;
        let mut erased = 0;
        for copy in self.local(&Prefix::root().into()).await? {
            erased += copy.empty_trash().await?;
        }
        Ok(erased)
    }
}
