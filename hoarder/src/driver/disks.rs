//! The `fleet.disks` file: ties the member's store id to the stores in its data directories.
//!
//! A store that lost writes, or was replaced, has a new id. The member then takes a new id too, so its claims count toward no
//! quorum until it has caught up. This needs no peer that remembers what the member had acknowledged.

use std::io;
use std::path::Path;

use kvdb::{DatabaseInfo, Node};

use super::migration::Failure;
use super::state::{State, replace_file};
use hoarder_proto::StoreId;
use hoarder_proto::registry::REGISTRY_NAME;

const FILE: &str = "fleet.disks";
/// Written to the file when a loss is detected. It matches no store id, so the next start detects the loss again if this one fails.
const LOST: &str = "lost\n";

/// Gives the member a new store id if it has lost data since its last start.
pub(super) async fn check(node: &Node, directory: &Path, state: &mut State) -> Result<(), Failure> {
    let path = directory.join(FILE);
    let recorded = match tokio::fs::read(&path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        bytes => String::from_utf8_lossy(&bytes?).into_owned(),
    };
    let shards = node.status().shards;
    let current: Vec<String> = shards
        .iter()
        .map(|shard| format!("{}\n", shard.store_id))
        .collect();
    let replaced = |line: &str| line.ends_with('\n') && !current.iter().any(|id| id == line);
    // The last two conditions cover a member that does not have the file yet.
    if recorded.split_inclusive('\n').any(replaced)
        || shards.iter().any(|shard| shard.lost_writes.is_some())
        || (state.opening > 1 && !node.has_database(&REGISTRY_NAME.parse()?)?)
    {
        write(&path, LOST.to_owned()).await?;
        tracing::warn!(
            "this member lost data; its copies serve once they have caught up; if no other holder has them, run `kvdb fleet recover`"
        );
        for info in node
            .databases()?
            .iter()
            .filter(|info| info.unavailable.is_none())
        {
            verify(node, info).await?;
        }
        state.rename(StoreId(rand::random())).await?;
    } else if recorded == current.concat() {
        return Ok(());
    }
    Ok(write(&path, current.concat()).await?)
}

/// Records the store of a data directory that a running member adds, so that its loss is noticed. Blocks the thread.
///
/// # Errors
/// The file in `directory` cannot be updated.
pub(crate) fn record_disk(directory: &Path, store: kvdb::store::StoreId) -> io::Result<()> {
    let path = directory.join(FILE);
    replace_file(
        &path,
        &format!("{}{store}\n", std::fs::read_to_string(&path)?),
    )
}

/// Fails if a database is corrupt. Catching up restores lost blocks, but not the missing rows of blocks that the version vector covers.
async fn verify(node: &Node, info: &DatabaseInfo) -> Result<(), Failure> {
    let database = node.existing_database(&info.name).await?;
    let verified = database.verify().await?;
    if !info.open {
        database.close().await?;
    }
    match verified.damages.first() {
        None => Ok(()),
        Some(damage) => Err(format!(
            "database {} is corrupt after a loss of data: {damage}; restore a backup, or start with only identity.key in an empty \
             data directory to copy it from the other holders",
            info.name
        )
        .into()),
    }
}

async fn write(path: &Path, text: String) -> io::Result<()> {
    let path = path.to_owned();
    kvdb::task::spawn_blocking(move || replace_file(&path, &text)).await?
}
