//! The writes that an edge replica has set aside: its site's writes that the grant excludes, and other nodes' writes that the fleet lost
//! when it was restored from a backup.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::{Fate, Manifests};
use crdt::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crdt::{Dot, Expiry, Key, Sibling, VersionVector, View};

use super::rebase::RebaseError;
use super::records::{CopyPhase, CopyRecord, List, Records, Update, read_dots, write_dots};
use super::unsent::{unsent_blocks, unsent_writes};
use crate::engine::internal::Space;
use crate::limits::MAX_PAGE_ITEMS;

/// The size at which a page ends.
const PAGE_BYTES: usize = 1 << 20;
/// The maximum number of entries that one commit removes from the list of lost writes.
const MAX_REGAINED: usize = 10_000;

/// A write of an edge replica that its grant kept out of the fleet. `Debug` hides the value.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExcludedWrite {
    /// The key.
    pub key: Key,
    /// The value that was put or touched; `None` for a delete.
    pub value: Option<Bytes>,
    /// The value's expiry.
    pub expiry: Option<Expiry>,
    /// For another node's write, the value that it put or touched, or those that it deleted. Empty for the site's own.
    pub(super) foreign: Vec<Dot>,
    /// For another node's touch, its generation.
    pub(super) generation: u64,
}

impl std::fmt::Debug for ExcludedWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ExcludedWrite({:?}, ..)", self.key)
    }
}

impl ExcludedWrite {
    pub(super) fn of(key: &Key, sibling: Option<&Sibling>) -> Self {
        Self {
            key: key.clone(),
            value: sibling.and_then(|it| it.value.clone()),
            expiry: sibling.and_then(|it| it.expiry),
            foreign: Vec::new(),
            generation: 0,
        }
    }
}

/// An excluded write's stored form.
pub fn encode_excluded(write: &ExcludedWrite) -> Bytes {
    let mut writer = Writer::default();
    writer.bytes(write.key.as_bytes());
    match &write.value {
        Some(value) => writer.bytes(value),
        None => writer.null(),
    };
    writer.uint(write.expiry.map_or(0, Expiry::unix_ms));
    if !write.foreign.is_empty() {
        writer.uint(write.generation);
        write_dots(&mut writer, &write.foreign);
    }
    writer.into_bytes()
}

/// Reverses [`encode_excluded`].
///
/// # Errors
/// The bytes are malformed.
pub fn decode_excluded(bytes: Bytes) -> Result<ExcludedWrite, RebaseError> {
    let mut reader = Reader::new(bytes);
    Ok(ExcludedWrite {
        key: Key::from_stored(&reader.bytes("a key", MAX_KEY_BYTES)?)?,
        value: reader.bytes_or_null("a value", MAX_VALUE_BYTES)?,
        expiry: Expiry::at_unix_ms(reader.uint("an expiry")?),
        generation: if reader.left() > 0 {
            reader.uint("a generation")?
        } else {
            0
        },
        foreign: read_dots(&mut reader)?,
    })
}

/// The last key segment of a counter's subtotal is this, followed by its writer in 16 hex digits.
pub const SUBTOTAL: &str = "count-";

/// Whether the key is a counter's subtotal. Only a subtotal's writer lists it as its own write: another replica of the site may have an
/// older value, and importing that would undo increments.
pub fn is_subtotal(key: &Key) -> bool {
    let name = key.as_str().rsplit('/').next().unwrap_or_default();
    name.strip_prefix(SUBTOTAL)
        .is_some_and(|suffix| suffix.len() == 16 && suffix.bytes().all(|it| it.is_ascii_hexdigit()))
}

/// Selects set-aside writes by author.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Authors {
    /// This replica and its site.
    Site,
    /// All other nodes.
    Others,
}

impl Update<'_> {
    /// Sets aside a write that the new copy does not contain.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn exclude(
        &mut self,
        record: &mut CopyRecord,
        write: &ExcludedWrite,
    ) -> Result<(), RebaseError> {
        let (list, next) = if write.foreign.is_empty() {
            (List::Excluded, &mut record.excluded)
        } else {
            record.lost += 1;
            (List::Lost, &mut record.next_lost)
        };
        *next += 1;
        self.put(list, &(*next - 1).to_be_bytes(), encode_excluded(write))
    }

    /// Lists an unsent write of a database that has left the grant.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn list_unsent(
        &mut self,
        record: &mut CopyRecord,
        write: &ExcludedWrite,
    ) -> Result<(), RebaseError> {
        let count = match record.phase {
            CopyPhase::Revoked(count) => count,
            _ => 0,
        };
        record.phase = CopyPhase::Revoked(count + 1);
        self.put(List::Revoked, &count.to_be_bytes(), encode_excluded(write))
    }
}

impl CopyRecord {
    /// The number of writes that are set aside.
    pub fn count(&self, authors: Authors) -> u64 {
        match authors {
            Authors::Site => self.own_writes(),
            Authors::Others => self.lost,
        }
    }

    /// Lists the site's writes beyond `sent`, because the database has left the grant. `me` is this replica's public key.
    ///
    /// # Errors
    /// The view cannot be read, or the store cannot be written.
    pub fn revoke(
        mut self,
        records: &dyn Records,
        view: &impl View,
        me: &[u8; 32],
        sent: &VersionVector,
        space: Space,
    ) -> Result<(), RebaseError> {
        let state = view.state()?;
        let mut update = Update::new(records, self.id());
        let mark = unsent_blocks(&state, sent, &self.site);
        self.phase = CopyPhase::Revoked(0);
        let mut bytes = 0;
        unsent_writes(view, &mark, sent, &mut |write, _| {
            bytes += encode_excluded(&write).len() as u64;
            Ok(())
        })?;
        let fits = space.reserve == 0 || space.for_rebases(bytes) <= space.free + space.reserve / 4;
        if mark.iter().any(|(writer, _)| {
            !fits || self.eviction.is_some() || state.floors.get(&writer) > sent.get(&writer)
        }) {
            let commits = mark.iter().map(|(writer, seq)| seq - sent.get(&writer));
            self.phase = CopyPhase::Unlisted(commits.sum());
        } else {
            let is_mates = |dot: &Dot| {
                state
                    .vv
                    .get(&dot.replica)
                    .is_some_and(|it| it.author.public_key != *me)
            };
            unsent_writes(view, &mark, sent, &mut |mut write, dot| {
                write
                    .foreign
                    .extend(dot.filter(|dot| is_subtotal(&write.key) && is_mates(dot)));
                if write.foreign.is_empty() {
                    update.list_unsent(&mut self, &write)
                } else {
                    update.exclude(&mut self, &write)
                }
            })?;
        }
        update.commit(&self)
    }

    /// Deletes the lost writes that the fleet has regained, from their authors or from another replica.
    ///
    /// # Errors
    /// The view cannot be read, or the store cannot be written.
    pub fn drop_regained(
        mut self,
        records: &dyn Records,
        view: &impl View,
    ) -> Result<(), RebaseError> {
        let merged = view.state()?.merged();
        let mut manifests = Manifests::default();
        manifests.read(&view.row(&Key::ballots())?, view)?;
        let mut update = Update::new(records, self.id());
        let mut regained = 0;
        let all = records.scan(List::Lost.key(&self.id(), &[]));
        for found in all.take(usize::try_from(self.lost)?) {
            let (name, bytes) = found?;
            let ExcludedWrite {
                key,
                value,
                foreign,
                generation,
                ..
            } = decode_excluded(bytes)?;
            let row = view.row(&key)?;
            let is_regained = foreign.iter().all(|dot| {
                let fate = manifests.fate(&key, manifests.original(&key, *dot), &row, &merged);
                match fate {
                    Fate::Alive(dot) => value.is_some() && row.generation(&dot) >= generation,
                    Fate::Gone => true,
                    Fate::Unknown => {
                        value.is_some() && !row.is_empty() && manifests.has_added(*dot, &merged)
                    }
                }
            });
            if is_regained && regained < MAX_REGAINED {
                update.clear(List::Lost, name.last_chunk::<8>().ok_or("a malformed key")?);
                regained += 1;
            }
        }
        self.lost -= regained as u64;
        if regained == 0 {
            Ok(())
        } else {
            update.commit(&self)
        }
    }
}

/// The next page of these copies' set-aside writes, after the first `skip`; empty at the end. Fails with `Unsupported` when only writes
/// that cannot be listed remain.
///
/// # Errors
/// The store cannot be read.
pub fn excluded_page(
    records: &dyn Records,
    copies: &[CopyRecord],
    authors: Authors,
    mut skip: u64,
) -> std::io::Result<Vec<ExcludedWrite>> {
    let mut page = Vec::new();
    let mut bytes = 0;
    for copy in copies {
        let lists = match (authors, copy.phase) {
            (Authors::Others, _) => vec![(List::Lost, copy.lost)],
            (_, CopyPhase::Revoked(count)) => {
                vec![(List::Excluded, copy.excluded), (List::Revoked, count)]
            }
            _ => vec![(List::Excluded, copy.excluded)],
        };
        for (list, count) in lists {
            for (_, record) in (0..count).zip(list.values(records, &copy.id())) {
                let record = record.map_err(std::io::Error::other)?;
                if skip > 0 {
                    skip -= 1;
                    continue;
                }
                bytes += record.len();
                page.push(decode_excluded(record).map_err(std::io::Error::other)?);
                if bytes >= PAGE_BYTES || page.len() >= MAX_PAGE_ITEMS {
                    return Ok(page);
                }
            }
        }
    }
    for copy in copies
        .iter()
        .filter(|_| authors == Authors::Site && page.is_empty())
    {
        if let CopyPhase::Unlisted(count) = copy.phase {
            let message = format!(
                "cannot list {count} unsent writes to {}, because their history was purged or compacted, or the disk was full; grant the database again, read-only if need be",
                copy.name.base_name()
            );
            return Err(std::io::Error::new(
                std::io::ErrorKind::Unsupported,
                message,
            ));
        }
    }
    Ok(page)
}
