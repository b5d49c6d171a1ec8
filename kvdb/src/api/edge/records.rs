//! Files of checksummed records, which appear atomically. An empty record marks the end.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use crdt::snapshot::chunk_hash;
use kvdb_proto::internal::RebaseError;

const CHECKSUM_BYTES: usize = 8;

/// A file in the making. Dropping it frees the space.
pub(super) struct RecordWriter {
    scratch: PathBuf,
    file: BufWriter<File>,
    pub(super) count: u64,
}

impl RecordWriter {
    pub(super) fn create(scratch: PathBuf) -> io::Result<Self> {
        scratch
            .parent()
            .map_or(Ok(()), crate::fs::create_private_dir)?;
        let file = BufWriter::new(crate::fs::create_private_file(&scratch)?);
        Ok(Self {
            scratch,
            file,
            count: 0,
        })
    }

    pub(super) fn push(&mut self, record: &[u8]) -> Result<(), RebaseError> {
        self.file
            .write_all(&u32::try_from(record.len())?.to_be_bytes())?;
        self.file
            .write_all(chunk_hash(record).split_at(CHECKSUM_BYTES).0)?;
        self.count += 1;
        Ok(self.file.write_all(record)?)
    }

    pub(super) fn commit(mut self, path: &Path) -> Result<(), RebaseError> {
        self.push(&[])?;
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        std::fs::rename(&self.scratch, path)?;
        // The directory itself may be new.
        for directory in path.ancestors().skip(1).take(2) {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    }
}

impl Drop for RecordWriter {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.scratch));
    }
}

pub(super) fn read(path: &Path) -> io::Result<impl Iterator<Item = Result<Bytes, RebaseError>>> {
    let mut file = BufReader::new(File::open(path)?);
    let mut next = move || {
        let (mut length, mut checksum, mut record) = ([0; 4], [0; CHECKSUM_BYTES], Vec::new());
        file.read_exact(&mut length)?;
        file.read_exact(&mut checksum)?;
        (&mut file)
            .take(u32::from_be_bytes(length).into())
            .read_to_end(&mut record)?;
        if !chunk_hash(&record).starts_with(&checksum) {
            return Err(io::Error::other("checksum mismatch"));
        }
        Ok((!record.is_empty()).then(|| record.into()))
    };
    let describe = move |error| format!("cannot read {}: {error}", path.display()).into();
    Ok(std::iter::from_fn(move || next().map_err(describe).transpose()).fuse())
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    std::fs::remove_file(path)?;
    path.parent()
        .map_or(Ok(()), |it| File::open(it)?.sync_all())
}
