//! The file `replica.state`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use hoarder_proto::internal::Edge;
use hoarder_proto::replicas::MAX_STANDING_BYTES;

use crate::driver::state::replace_file;

pub(super) const FILE: &str = "replica.state";

pub(crate) fn save(directory: &Path, edge: &Edge) -> io::Result<()> {
    replace_file(&directory.join(FILE), &edge.encode_file())
}

pub(crate) fn load(directory: &Path) -> Result<Edge, String> {
    let (path, mut bytes) = (directory.join(FILE), Vec::new());
    let read = File::open(&path).and_then(|it| it.take(MAX_STANDING_BYTES).read_to_end(&mut bytes));
    let edge = read.and_then(|_| Edge::decode_file(&bytes).map_err(io::Error::other));
    edge.map_err(|error| {
        format!(
            "cannot read {}: {error}; delete it and join again with a new replica invitation",
            path.display()
        )
    })
}
