//! Reads a directory tree, one value per regular file. Symbolic links are not followed.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{MAIN_SEPARATOR, Path};

use crdt::limits::MAX_VALUE_BYTES;
use kvdb_platform::paths::check_file_name;
use walkdir::WalkDir;

use crate::Position;
use crate::collector::{Collector, Record, Stop, too_large};

/// Deeper than this, `walkdir` closes a directory and buffers its remaining entries.
const MAX_OPEN_DIRECTORIES: usize = 128;

pub(crate) fn read(root: &Path, out: &mut Collector<'_>) -> Result<(), Stop> {
    if root.read_dir().is_ok_and(|mut all| all.next().is_none()) {
        return out.incomplete(&Position::File(root.to_owned()), "the directory is empty");
    }
    for entry in WalkDir::new(root)
        .min_depth(1)
        .max_open(MAX_OPEN_DIRECTORIES)
    {
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) => {
                let position = Position::File(error.path().unwrap_or(root).to_owned());
                out.push(&position, Err(io::Error::from(error).kind().to_string()))?;
                continue;
            }
        };
        let path = entry.path();
        let position = Position::File(path.to_owned());
        if entry.file_type().is_file() {
            let record = read_file(root, path).map_err(|error| error.to_string());
            out.push(&position, record.map(Some))?;
        } else if entry.file_type().is_symlink() {
            out.report.note(&position, "symbolic link skipped");
        } else if !entry.file_type().is_dir() {
            out.report.note(&position, "special file skipped");
        } else if path.read_dir().is_ok_and(|mut all| all.next().is_none()) {
            out.report.note(&position, "empty directory skipped");
        }
    }
    Ok(())
}

fn read_file(root: &Path, path: &Path) -> io::Result<Record> {
    let key = path.strip_prefix(root).ok().and_then(Path::to_str);
    let key = key.ok_or_else(|| io::Error::other("the name is not UTF-8; rename it"))?;
    // Windows would open `a` for the name `a.`, which other systems can create.
    Path::new(key).ancestors().try_for_each(check_file_name)?;
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    if size > MAX_VALUE_BYTES as u64 {
        return Err(io::Error::other(too_large(size)));
    }
    let mut bytes = Vec::new();
    // The file may be growing.
    file.take(MAX_VALUE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(Record::new(key.replace(MAIN_SEPARATOR, "/"), bytes))
}
