//! The writes that a grant has excluded, in files named `<database>.<cause>.<count>`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crdt::DatabaseName;
use crdt::internal::partition::base_name;
use kvdb_proto::ExcludedWrite;
use kvdb_proto::internal::{RebaseError, decode_excluded, encode_excluded};
use kvdb_proto::limits::MAX_PAGE_ITEMS;

use super::records::{self, RecordWriter};

/// The size at which a page ends.
const PAGE_BYTES: usize = 1 << 20;

pub(super) type Report<'a> = &'a mut dyn FnMut(ExcludedWrite) -> Result<(), RebaseError>;

/// A replica's excluded writes. All methods block, and fail if the files cannot be read or written.
#[derive(Debug, Clone)]
pub struct Excluded(PathBuf);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// The rebase of this number has taken the writes out of the copy.
    Rebase(u64),
    /// The database has left the grant. The copy still has the writes.
    Revoked,
    /// The same, but their blocks are gone. Only a comparison with the fleet can find the deletes, so the file lists nothing.
    Unlisted,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    cause: Cause,
    database: DatabaseName,
    count: u64,
    path: PathBuf,
}

impl Part {
    fn number(&self) -> Option<u64> {
        match self.cause {
            Cause::Rebase(number) => Some(number),
            Cause::Revoked | Cause::Unlisted => None,
        }
    }

    fn parse(path: PathBuf) -> Option<Self> {
        let mut fields = path.file_name()?.to_str()?.rsplitn(3, '.');
        Some(Self {
            count: fields.next()?.parse().ok()?,
            cause: match fields.next()? {
                "revoked" => Cause::Revoked,
                "unlisted" => Cause::Unlisted,
                number => Cause::Rebase(number.parse().ok()?),
            },
            database: fields.next()?.parse().ok()?,
            path,
        })
    }
}

impl Excluded {
    /// Those of a data directory.
    pub fn of(directory: &Path) -> Self {
        Self(directory.join("excluded"))
    }

    /// The files of one database or of all, oldest first.
    fn parts(&self, database: Option<&DatabaseName>) -> io::Result<Vec<Part>> {
        let mut parts = Vec::new();
        if self.0.try_exists()? {
            for entry in self.0.read_dir()? {
                parts.extend(Part::parse(entry?.path()));
            }
        }
        parts.retain(|it| {
            database.is_none_or(|name| it.database == *name || base_name(&it.database) == *name)
        });
        parts.sort();
        Ok(parts)
    }

    pub(super) fn next_number(&self, database: &DatabaseName) -> io::Result<u64> {
        Ok(self
            .parts(Some(database))?
            .iter()
            .filter_map(Part::number)
            .max()
            .map_or(0, |it| it.saturating_add(1)))
    }

    /// Stores the writes that `find` reports, unless an earlier attempt has.
    pub(super) fn add(
        &self,
        database: &DatabaseName,
        cause: Cause,
        find: impl FnOnce(Report<'_>) -> Result<(), RebaseError>,
    ) -> Result<(), RebaseError> {
        if self
            .parts(Some(database))?
            .iter()
            .any(|it| it.cause == cause)
        {
            return Ok(());
        }
        let mut file = RecordWriter::create(self.0.join(format!("{database}.new")))?;
        find(&mut |write| file.push(&encode_excluded(&write)))?;
        match file.count {
            0 => Ok(()),
            count => file.commit(&self.path(database, cause, count)),
        }
    }

    pub(super) fn add_unlisted(
        &self,
        database: &DatabaseName,
        count: u64,
    ) -> Result<(), RebaseError> {
        RecordWriter::create(self.0.join(format!("{database}.new")))?.commit(&self.path(
            database,
            Cause::Unlisted,
            count,
        ))
    }

    fn path(&self, database: &DatabaseName, cause: Cause, count: u64) -> PathBuf {
        self.0.join(match cause {
            Cause::Rebase(number) => format!("{database}.{number}.{count}"),
            Cause::Revoked => format!("{database}.revoked.{count}"),
            Cause::Unlisted => format!("{database}.unlisted.{count}"),
        })
    }

    /// Whether the local copy still has some of a database's excluded writes.
    pub fn are_in_copy(&self, database: &DatabaseName) -> io::Result<bool> {
        Ok(self
            .parts(Some(database))?
            .iter()
            .any(|it| it.number().is_none()))
    }

    /// Forgets those, because the database is granted again.
    pub fn readmit(&self, database: &DatabaseName) -> io::Result<()> {
        let mut parts = self
            .parts(Some(database))?
            .into_iter()
            .filter(|it| it.number().is_none());
        parts.try_for_each(|it| records::remove(&it.path))
    }

    /// Their number in each database that has any.
    pub fn counts(&self) -> io::Result<BTreeMap<DatabaseName, u64>> {
        let mut counts = BTreeMap::new();
        for part in self.parts(None)? {
            let count = counts.entry(base_name(&part.database)).or_default();
            *count = part.count.saturating_add(*count);
        }
        Ok(counts)
    }

    /// Some of the writes after the first `skip`; empty at the end.
    pub fn page(&self, database: &DatabaseName, mut skip: u64) -> io::Result<Vec<ExcludedWrite>> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        for part in self.parts(Some(database))? {
            if part.cause == Cause::Unlisted && page.is_empty() {
                let message = format!(
                    "cannot list {} unsent writes to {database}, because their history was purged or compacted; grant the database again, read-only if need be",
                    part.count
                );
                return Err(io::Error::new(io::ErrorKind::Unsupported, message));
            }
            for record in records::read(&part.path)? {
                let record = record.map_err(io::Error::other)?;
                if skip > 0 {
                    skip -= 1;
                    continue;
                }
                bytes += record.len();
                page.push(decode_excluded(record).map_err(io::Error::other)?);
                if bytes >= PAGE_BYTES || page.len() >= MAX_PAGE_ITEMS {
                    return Ok(page);
                }
            }
        }
        Ok(page)
    }

    /// Deletes a database's writes if there are exactly `count`, and returns whether there were.
    pub fn discard(&self, database: &DatabaseName, count: u64) -> io::Result<bool> {
        let parts = self.parts(Some(database))?;
        if parts.iter().map(|it| it.count).fold(0, u64::saturating_add) != count {
            return Ok(false);
        }
        parts.iter().try_for_each(|it| records::remove(&it.path))?;
        Ok(true)
    }
}
