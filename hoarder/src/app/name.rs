//! Keeps the name of a standalone peer or an edge replica across restarts. As on a member, the name belongs to the identity, so a copy
//! with a new one does not inherit it.

use kvdb::Node;

use crate::join::Bootstrap;
use crate::{MemberName, Replica};

/// The local record, which has the peer id, a space and the name.
const RECORD: &str = "name";

/// Returns the given name, or else the saved one, or else the default, and saves the result. A start must work on a full disk, so a
/// failure is only logged.
pub(super) async fn keep(
    node: Node,
    given: Option<MemberName>,
    default: fn() -> Option<MemberName>,
) -> Option<MemberName> {
    let choose = move || {
        let prefix = format!("{} ", node.peer_id());
        let records = node.local_records().unwrap_or_default();
        let record = String::from_utf8_lossy(records.get(RECORD).map_or(&[], |it| it));
        let saved: Option<MemberName> = record.strip_prefix(&prefix).and_then(|it| it.parse().ok());
        let name = given.or_else(|| saved.clone()).or_else(default)?;
        let record = prefix + name.as_str();
        if saved.as_ref() != Some(&name)
            && let Err(error) = node.put_local_record(RECORD, record.as_bytes(), &[])
        {
            tracing::warn!(%error, "cannot save this node's name; the next start needs it again");
        }
        Some(name)
    };
    kvdb::task::spawn_blocking(choose).await.ok().flatten()
}

/// The name to send with an invitation. An edge replica's name replaces the one that the fleet has recorded; `None` keeps that.
pub(super) async fn for_invitation(
    node: &Node,
    bootstrap: &Bootstrap,
    given: Option<MemberName>,
    default: fn() -> Option<MemberName>,
) -> Option<MemberName> {
    if !matches!(bootstrap, Bootstrap::Join(token) if token.replica) {
        given.or_else(default)
    } else if Replica::is_enrolled(node.data_dir()) {
        // Releases up to 0.7.0 saved no name, so only the fleet may know it.
        keep(node.clone(), given, || None).await
    } else {
        keep(node.clone(), given, default).await
    }
}
