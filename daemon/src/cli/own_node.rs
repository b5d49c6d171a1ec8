//! The node of a command that names no server: that of the user's data directory.

use std::path::PathBuf;

use kvdb_client::local::{LocalNodes, OwnNode, default_directory, named_directory};

use super::owners::published_in;

/// The server of a user who has no data directory.
pub(super) const DEFAULT_SERVER: &str = "http://127.0.0.1:7070";

/// The directory in `KVDB_DATA_DIR`, or else the default one if a node has its store there. A relay keeps none.
fn data_directory() -> Option<PathBuf> {
    // A link counts also while its disk is missing.
    let has_store = |directory: &PathBuf| {
        let is_dangling = directory.is_symlink() && !directory.exists();
        is_dangling || directory.join("store").symlink_metadata().is_ok()
    };
    named_directory().or_else(|| default_directory().filter(has_store))
}

/// The only node that a command without a server may reach, if the user has a data directory.
pub(super) fn own_node() -> Option<OwnNode> {
    let directory = data_directory()?;
    Some(OwnNode {
        stopped: format!(
            "no node is serving your data directory {}; start it with `kvdb peer` or `kvdb up`, wait until it is ready, or name another node with --server or KVDB_SERVER",
            directory.display()
        ),
        nodes: LocalNodes::new(published_in(directory)),
    })
}

/// The nodes whose tokens a command finds: those in `KVDB_DATA_DIR` and in the default directory.
pub(super) fn users_nodes() -> LocalNodes {
    let directories = named_directory().into_iter().chain(default_directory());
    LocalNodes::new(directories.flat_map(published_in))
}

/// The URL that a command without a server would call now; `None` while the user's node does not run.
pub(super) fn default_server() -> Option<String> {
    match own_node() {
        Some(own) => own.nodes.first().map(|node| node.url.clone()),
        None => Some(DEFAULT_SERVER.to_owned()),
    }
}
