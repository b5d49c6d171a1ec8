//! Remembers that a node is private: that its API requires a token even of its own user, and accepts the one in the file `token`.

use kvdb::Node;
use kvdb::internal::Sharing;

/// An empty local record. It is in the store, so a restored node is private too.
pub(super) const RECORD: &str = "http-private";

/// Records the setting `http.private` if it is given, and returns whether the node is private.
pub(crate) async fn choose(node: &Node, setting: Option<bool>) -> Result<bool, String> {
    let node = node.clone();
    let chosen = kvdb::task::spawn_blocking(move || {
        // If the records are unreadable, the API requires tokens anyway.
        let was_private = node.local_records().is_ok_and(|it| it.contains_key(RECORD));
        match setting {
            Some(true) if !was_private => node.set_local_flag(RECORD).map(|()| true),
            Some(false) if was_private => Sharing(&node).remove_record(RECORD).map(|()| false),
            _ => Ok(was_private),
        }
    });
    let chosen = chosen.await.map_err(|error| error.to_string())?;
    chosen.map_err(|error| format!("cannot record http.private: {error}"))
}
