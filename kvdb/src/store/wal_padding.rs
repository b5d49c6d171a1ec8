//! Appends zeros to the live write-ahead log, ahead of RocksDB's write position.
//!
//! An fsync after an append must also commit the file's new length and extents. An fsync after an overwrite need not, which
//! saves a disk round trip. RocksDB writes at its own offset, and skips zeros when it replays a log.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use kvdb_proto::format::wal::BLOCK_BYTES;
use parking_lot::{Mutex, RwLock};

use super::files;

/// The zeros appended at a time.
const PADDING_BYTES: usize = 256 << 10;
/// Padding doubles the bytes written, which pays off only for syncs up to this size.
const SMALL_SYNC_BYTES: usize = 32 << 10;
/// Consecutive small syncs after which padding starts.
const MIN_SMALL_SYNCS: usize = 16;

#[derive(Debug, Default)]
pub(super) struct WalPadding {
    usage: Mutex<Usage>,
    /// Excludes writes while zeros are appended, because `O_APPEND` is not atomic on every file system.
    writing: RwLock<()>,
}

#[derive(Debug, Default)]
struct Usage {
    /// An upper bound of the zeros left, apart from alignment.
    padding: usize,
    unsynced: usize,
    small_syncs: usize,
}

impl Usage {
    fn wrote(&mut self, bytes: usize) {
        self.padding = self.padding.saturating_sub(bytes);
        self.unsynced = self.unsynced.saturating_add(bytes);
    }

    /// Records a sync, and returns whether to pad the log before it.
    fn sync(&mut self) -> bool {
        self.small_syncs = match std::mem::take(&mut self.unsynced) {
            0 => return false,
            1..=SMALL_SYNC_BYTES => self.small_syncs.saturating_add(1),
            _ => 0,
        };
        let due = self.padding == 0 && self.small_syncs >= MIN_SMALL_SYNCS;
        if due {
            self.padding = PADDING_BYTES;
        }
        due
    }
}

impl WalPadding {
    /// Runs a write that adds at least `bytes` to the log.
    pub(super) fn write<T>(&self, bytes: usize, write: impl FnOnce() -> T) -> T {
        self.usage.lock().wrote(bytes);
        let _writing = self.writing.read();
        write()
    }

    /// Runs `read` while no write adds to the log.
    pub(super) fn without_writes<T>(&self, read: impl FnOnce() -> T) -> T {
        let _writing = self.writing.write();
        read()
    }

    /// Pads the newest log in the directory if that is due. The next sync makes the padding durable.
    pub(super) fn before_sync(&self, directory: &Path) {
        if !self.usage.lock().sync() {
            return;
        }
        let _writing = self.writing.write();
        if let Err(error) = pad(directory) {
            // The log works without padding, and RocksDB reports a full or failing disk itself.
            tracing::debug!(%error, "cannot pad the write-ahead log");
        }
    }
}

fn pad(directory: &Path) -> io::Result<()> {
    let Some((_, path)) = files::on_disk(directory, "log")?.pop_last() else {
        return Ok(());
    };
    let mut log = File::options().append(true).open(path)?;
    // End the padding on a block boundary. Anywhere else, RocksDB could mistake the last few zeros for a torn record header.
    let excess = log.metadata()?.len() % BLOCK_BYTES as u64;
    let zeros = PADDING_BYTES - usize::try_from(excess).unwrap_or_default();
    log.write_all(&vec![0; zeros])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paddings(syncs: impl IntoIterator<Item = usize>) -> usize {
        let mut usage = Usage::default();
        let pads = |bytes: &usize| {
            usage.wrote(*bytes);
            usage.sync()
        };
        syncs.into_iter().filter(pads).count()
    }

    #[test]
    fn only_a_run_of_small_syncs_is_padded() {
        assert_eq!(paddings([1; MIN_SMALL_SYNCS - 1]), 0);
        assert_eq!(paddings([1; MIN_SMALL_SYNCS]), 1);
        assert_eq!(paddings([0; 100]), 0);
        assert_eq!(paddings([1, SMALL_SYNC_BYTES + 1].repeat(100)), 0);
    }

    #[test]
    fn padding_is_renewed_only_when_used_up() {
        let syncs = MIN_SMALL_SYNCS + PADDING_BYTES / 1_024;
        assert_eq!(paddings(vec![1_024; syncs - 1]), 1);
        assert_eq!(paddings(vec![1_024; syncs]), 2);
    }
}
