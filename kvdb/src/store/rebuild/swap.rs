//! Replaces a store's files with those of its rebuild.
//!
//! The new files are in a subdirectory, since the store's own directory may be a mount point. Its name tells the next start what to do.
//!
//! | Name | The store's directory has | Next step |
//! | --- | --- | --- |
//! | `rebuild.draft` | The old files | Remove the draft |
//! | `rebuild.ready` | Some old files | Delete them |
//! | `rebuild.moving` | Some new files | Move the others there |

use std::path::{Path, PathBuf};
use std::{fs, io};

use kvdb_platform::fs::{rename, sync_directory};

use super::stand_in;
use crate::store::{CORRUPTION_FILE, watermark};

const DRAFT: &str = "rebuild.draft";
const READY: &str = "rebuild.ready";
const MOVING: &str = "rebuild.moving";

pub(super) fn draft(store: &Path) -> PathBuf {
    store.join(DRAFT)
}

/// Makes the draft the store's contents.
pub(super) fn commit(store: &Path) -> io::Result<()> {
    sync_directory(&draft(store))?;
    rename(&draft(store), &store.join(READY))
}

/// Completes a committed rebuild of a locked store, or undoes any other.
pub(in crate::store) fn finish(store: &Path) -> io::Result<()> {
    stand_in::remove_all(store)?;
    let ready = store.join(READY);
    let moving = store.join(MOVING);
    if ready.try_exists()? {
        // The commit must be durable before an old file goes.
        sync_directory(store)?;
        for name in replaced_files(store)? {
            fs::remove_file(store.join(name))?;
        }
        sync_directory(store)?;
        rename(&ready, &moving)?;
    }
    if moving.try_exists()? {
        sync_directory(store)?;
        for name in replaced_files(&moving)? {
            rename(&moving.join(&name), &store.join(&name))?;
        }
        sync_directory(store)?;
        fs::remove_dir_all(&moving)?;
        sync_directory(store)?;
    }
    if draft(store).try_exists()? {
        fs::remove_dir_all(draft(store))?;
    }
    Ok(())
}

/// Fails if the store's files are only in part the old or the new ones.
pub(in crate::store) fn check_finished(store: &Path) -> io::Result<()> {
    if store.join(READY).exists() || store.join(MOVING).exists() || stand_in::has_any(store)? {
        return Err(io::Error::other(
            "a rebuild of the store was interrupted; start the node to finish it",
        ));
    }
    Ok(())
}

/// The names of RocksDB's files, and of those that describe them.
fn replaced_files(directory: &Path) -> io::Result<Vec<String>> {
    let is_replaced = |name: &String| {
        let starts = ["CURRENT", "IDENTITY", "LOG", "MANIFEST-", "OPTIONS-"];
        starts.iter().any(|start| name.starts_with(start))
            || matches!(name.rsplit_once('.'), Some((_, "sst" | "blob" | "log")))
            || [CORRUPTION_FILE, watermark::FILE].contains(&name.as_str())
    };
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.extend(entry?.file_name().into_string().ok().filter(is_replaced));
    }
    Ok(names)
}
