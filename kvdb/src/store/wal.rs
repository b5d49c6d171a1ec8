//! Finds a store's write-ahead logs and checks them before RocksDB opens them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kvdb_proto::format::wal::{self, LogCondition};

/// Checks the logs of a closed store.
pub(super) fn condition(directory: &Path) -> io::Result<LogCondition> {
    wal::condition(
        logs(directory)?
            .iter()
            .map(|path| Ok((path, File::open(path)?))),
    )
}

/// The logs, oldest first.
fn logs(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .and_then(|stem| stem.parse::<u64>().ok());
        if let (Some(number), Some("log")) =
            (number, path.extension().and_then(|ending| ending.to_str()))
        {
            logs.push((number, path));
        }
    }
    logs.sort_unstable();
    Ok(logs.into_iter().map(|(_, path)| path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_are_ordered_by_number() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["9.log", "10.log", "8.sst"].map(|name| dir.path().join(name));
        for path in &paths {
            fs::write(path, b"").unwrap();
        }
        assert_eq!(logs(dir.path()).unwrap(), paths[..2]);
    }
}
