//! Keeps a standalone peer from entering a fleet by accident. The fleet would get its databases, and cut it off from its peers for good.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use hoarder_proto::registry::registry_name;
use kvdb::internal::EdgeStore;
use kvdb::{DatabaseName, Node, PeerId};
use kvdb_sharing::Group;

use super::Enrollment;
use crate::replica::state;
use crate::{FleetError, Replica};

/// The local flag of a node that has run as `kvdb peer`, and so has kept its databases private.
const PEER: &str = "peer";

/// Records that the node runs as `kvdb peer`. A start must work on a full disk, so a failure is only logged.
pub(crate) async fn mark_peer(node: Node) {
    let mark = move || {
        let is_new = is_peer(&node).is_ok_and(|it| !it);
        if is_new && let Err(error) = node.set_local_flag(PEER) {
            tracing::warn!(%error, "cannot mark the directory as a peer's; until the next start, `kvdb up` may accept it without `--leave-peers`");
        }
    };
    drop(kvdb::task::spawn_blocking(mark).await);
}

fn is_peer(node: &Node) -> Result<bool, FleetError> {
    Ok(node.local_records().map_err(failed)?.contains_key(PEER))
}

/// Fails if a node without a fleet shares a database by tickets, has peers other than `members`, or has data as a `kvdb peer`, unless
/// its user has confirmed that.
pub(crate) async fn check_leaves_no_peers(
    node: &Node,
    directory: &Path,
    members: &BTreeSet<PeerId>,
) -> Result<(), FleetError> {
    if node.may_leave_peers()
        || Enrollment::exists(directory)
        || directory.join("fleet.state").exists()
    {
        return Ok(());
    }
    if !Replica::is_enrolled(directory) {
        return refusal(node, members).await?.map_or(Ok(()), Err);
    }
    // `Replica::enroll` has no access to the store, so it is checked here. A refusal undoes the enrollment, or the directory could
    // not start as a standalone peer again.
    if let Some(members) = unused_enrollment(node, directory).await
        && let Some(refusal) = refusal(node, &members).await?
    {
        state::remove(directory).map_err(failed)?;
        return Err(refusal);
    }
    Ok(())
}

/// The members that `Replica::enroll` has recorded, if the node has never had a database of a fleet.
async fn unused_enrollment(node: &Node, directory: &Path) -> Option<BTreeSet<PeerId>> {
    let edge = state::load(directory).ok()?;
    let assignment = edge.follower().assignment()?;
    let is_unused = assignment.databases.is_empty()
        && edge.grant().is_none()
        && edge.redeemed().is_empty()
        && EdgeStore(node.clone()).records().await.ok()?.is_empty();
    is_unused.then(|| assignment.members.keys().copied().collect())
}

async fn refusal(
    node: &Node,
    members: &BTreeSet<PeerId>,
) -> Result<Option<FleetError>, FleetError> {
    let peers = &node.all_known_peers().await - members;
    let state = match (shared_database(node)?, peers.first()) {
        (Some(name), _) => format!("shares {name} by tickets"),
        (None, Some(peer)) => format!("syncs with {} other(s), such as {peer}", peers.len()),
        (None, None) if is_peer(node)? && has_data(node)? => "has private databases".to_owned(),
        (None, None) => return Ok(None),
    };
    // Exempt former members and replicas: after a restore or the loss of a store, their known peers are the nodes of their own fleet.
    if node.databases().map_err(failed)?.is_empty()
        || Enrollment::is_private(node).map_err(failed)?
        || node.has_database(&registry_name()).map_err(failed)?
    {
        return Ok(None);
    }
    Ok(Some(failed(format!(
        "{} belongs to a standalone node that {state}; start it with `kvdb peer` to keep it standalone, and use another \
         directory for the fleet. `kvdb up --leave-peers` (in Rust, `leave_peers`) gives its databases, private ones too, to a fleet \
         that its peers cannot reach; the only way back is then `kvdb export`, and `kvdb import` at a peer",
        node.data_dir().display()
    ))))
}

/// The trash counts, because a fleet erases it, and after a mistaken delete it has the only copy.
fn has_data(node: &Node) -> Result<bool, FleetError> {
    let databases = node.databases().map_err(failed)?;
    if databases.iter().any(|database| database.keys > 0) {
        return Ok(true);
    }
    let trash = node.trash_usage().map_err(failed)?;
    Ok(trash.is_some_and(|trash| trash.entries > 0))
}

/// One of the databases that the node subscribes to by ticket.
fn shared_database(node: &Node) -> Result<Option<DatabaseName>, FleetError> {
    for (key, value) in node.local_records().map_err(failed)? {
        if key.starts_with("group/") {
            let corrupt = |_| {
                failed(format!(
                    "the record {key} is corrupt, or from a newer release"
                ))
            };
            let group = Group::decode(node.peer_id(), value).map_err(corrupt)?;
            if group.is_subscribed() {
                return Ok(Some(group.database().0.clone()));
            }
        }
    }
    Ok(None)
}

fn failed(cause: impl Display) -> FleetError {
    let cause = cause.to_string();
    FleetError::Start { cause }
}
