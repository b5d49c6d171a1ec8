//! The files `replica.state` and `replica.past`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use hoarder_proto::internal::Edge;
use hoarder_proto::replicas::MAX_STANDING_BYTES;

use crate::driver::state::replace_file;

pub(super) const FILE: &str = "replica.state";
/// Has [`Edge::detached`], for when the operator deletes [`FILE`].
const PAST: &str = "replica.past";

pub(crate) fn save(directory: &Path, edge: &Edge) -> io::Result<()> {
    replace_file(&directory.join(PAST), &edge.detached().encode_file())?;
    replace_file(&directory.join(FILE), &edge.encode_file())
}

pub(crate) fn load(directory: &Path) -> Result<Edge, String> {
    read(&directory.join(FILE))
}

/// Writes [`PAST`] again if it is missing or corrupt. A full disk must not prevent a start.
pub(super) fn repair(directory: &Path, edge: &Edge) {
    if read(&directory.join(PAST)).is_err()
        && let Err(error) = save(directory, edge)
    {
        tracing::warn!(%error, "cannot rewrite {PAST}; check the disk");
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
    let read = File::open(path).and_then(|it| it.take(MAX_STANDING_BYTES).read_to_end(&mut bytes));
    let edge = read.and_then(|_| Edge::decode_file(&bytes).map_err(io::Error::other));
    edge.map_err(|error| {
        format!(
            "cannot read {}: {error}; delete it and join again with a new replica invitation",
            path.display()
        )
    })
}
