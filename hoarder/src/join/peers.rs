//! Keeps a standalone peer from entering a fleet by accident. The fleet would get its databases, and cut it off from its peers for good.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use hoarder_proto::internal::group::Group;
use hoarder_proto::registry::registry_name;
use kvdb::internal::{all_known_peers, may_leave_peers};
use kvdb::{DatabaseName, Node, PeerId};

use super::Enrollment;
use crate::{FleetError, Replica};

/// Fails if a node without a fleet shares a database by tickets, or has peers other than `members`, unless its user has confirmed that.
pub(crate) async fn check_leaves_no_peers(
    node: &Node,
    directory: &Path,
    members: &BTreeSet<PeerId>,
) -> Result<(), FleetError> {
    if may_leave_peers(node)
        || Enrollment::exists(directory)
        || Replica::is_enrolled(directory)
        || directory.join("fleet.state").exists()
    {
        return Ok(());
    }
    let peers = &all_known_peers(node).await - members;
    let (state, command) = match (shared_database(node)?, peers.first()) {
        (Some(name), _) => (format!("shares {name} by tickets"), "peer"),
        (None, Some(peer)) => (
            format!("syncs with {} other(s), such as {peer}", peers.len()),
            "run",
        ),
        (None, None) => return Ok(()),
    };
    // A node that was restored, or has lost its store, knows its fleet as peers.
    if node.databases().map_err(failed)?.is_empty()
        || Enrollment::is_private(node).map_err(failed)?
        || node.has_database(&registry_name()).map_err(failed)?
    {
        return Ok(());
    }
    Err(failed(format!(
        "{} belongs to a standalone node that {state}; start it with `kvdb {command}` to stay with its peers, and use another \
         directory for the fleet. `kvdb up --leave-peers` (in Rust, `leave_peers`) gives its databases, private ones too, to a fleet \
         that its peers cannot reach; the only way back is then `kvdb export`, and `kvdb import` at a peer",
        node.data_dir().display()
    )))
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
