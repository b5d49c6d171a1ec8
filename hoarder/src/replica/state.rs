//! The file `replica.state`, which enrolls a directory and caches the grant.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use hoarder_proto::internal::Edge;
use hoarder_proto::replicas::MAX_STANDING_BYTES;
use kvdb::Node;
use kvdb::internal::{EdgeStore, RebaseError};

use crate::driver::state::replace_file;

pub(super) const FILE: &str = "replica.state";
/// A file of release 0.4.0, with the state that had to survive the deletion of [`FILE`].
const PAST: &str = "replica.past";

pub(super) fn write(directory: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_file(&directory.join(FILE), bytes)
}

pub(crate) fn save(directory: &Path, edge: &Edge) -> io::Result<()> {
    write(directory, &edge.encode_file())
}

pub(crate) fn remove(directory: &Path) -> io::Result<()> {
    std::fs::remove_file(directory.join(FILE))
}

pub(crate) fn load(directory: &Path) -> Result<Edge, String> {
    read(&directory.join(FILE))
}

/// Moves what earlier releases kept in files into the store.
pub(super) async fn migrate(
    node: &Node,
    directory: &Path,
    edge: &mut Edge,
) -> Result<(), RebaseError> {
    let mut copies = node.databases()?;
    copies.sort_by_key(|it| std::cmp::Reverse(it.generation));
    let records = copies
        .iter()
        .filter_map(|info| edge.released_record(node.peer_id(), &info.name, info.generation));
    EdgeStore(node.clone())
        .import_released(records.collect())
        .await?;
    if edge.clear_released() {
        save(directory, edge)?;
    }
    match std::fs::remove_file(directory.join(PAST)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// The state from which a node without a state file joins.
pub(crate) fn initial(directory: &Path) -> Result<Edge, String> {
    let path = directory.join(PAST);
    match path.try_exists() {
        Ok(false) => Ok(Edge::default()),
        _ => read(&path).map_err(|it| format!("{it} for all the earlier databases; any other becomes a local database, whose writes are neither sent nor reported")),
    }
}

fn read(path: &Path) -> Result<Edge, String> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_STANDING_BYTES).read_to_end(&mut bytes));
    let edge = read.and_then(|_| Edge::decode_file(&bytes).map_err(io::Error::other));
    edge.map_err(|error| {
        format!(
            "cannot read {}: {error}; delete it and join again with a new replica invitation",
            path.display()
        )
    })
}
