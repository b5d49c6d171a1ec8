//! The writes that a grant has excluded, in files named `<database>.<number>.<count>`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crdt::DatabaseName;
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

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    number: u64,
    database: DatabaseName,
    count: u64,
    path: PathBuf,
}

impl Part {
    fn parse(path: PathBuf) -> Option<Self> {
        let mut fields = path.file_name()?.to_str()?.rsplitn(3, '.');
        Some(Self {
            count: fields.next()?.parse().ok()?,
            number: fields.next()?.parse().ok()?,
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
        parts.retain(|it| database.is_none_or(|name| it.database == *name));
        parts.sort();
        Ok(parts)
    }

    pub(super) fn next_number(&self, database: &DatabaseName) -> io::Result<u64> {
        Ok(self
            .parts(Some(database))?
            .last()
            .map_or(0, |it| it.number.saturating_add(1)))
    }

    /// Stores the writes that `find` reports, unless an earlier attempt has.
    pub(super) fn add(
        &self,
        database: &DatabaseName,
        number: u64,
        find: impl FnOnce(Report<'_>) -> Result<(), RebaseError>,
    ) -> Result<(), RebaseError> {
        if self.next_number(database)? > number {
            return Ok(());
        }
        let mut file = RecordWriter::create(self.0.join(format!("{database}.new")))?;
        find(&mut |write| file.push(&encode_excluded(&write)))?;
        match file.count {
            0 => Ok(()),
            count => file.commit(&self.0.join(format!("{database}.{number}.{count}"))),
        }
    }

    /// Their number in each database that has any.
    pub fn counts(&self) -> io::Result<BTreeMap<DatabaseName, u64>> {
        let mut counts = BTreeMap::new();
        for part in self.parts(None)? {
            let count = counts.entry(part.database).or_default();
            *count = part.count.saturating_add(*count);
        }
        Ok(counts)
    }

    /// Some of the writes after the first `skip`; empty at the end.
    pub fn page(&self, database: &DatabaseName, mut skip: u64) -> io::Result<Vec<ExcludedWrite>> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        for part in self.parts(Some(database))? {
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
