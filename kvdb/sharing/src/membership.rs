//! Summarizes who has joined and left a group, so that cleanup notices each such change.

use sha2::{Digest as _, Sha256};

use super::{Roster, SubscriptionState};

/// A hash of the changes of rights and of the departures. New addresses and names leave it unchanged.
pub(crate) fn membership(roster: &Roster) -> [u8; 16] {
    let mut hash = Sha256::new();
    for change in &roster.changes {
        hash.update(change.id());
    }
    for (peer, signed) in &roster.presences {
        if signed.presence.state == SubscriptionState::Left {
            hash.update(peer.to_bytes());
            hash.update(signed.version.to_be_bytes());
        }
    }
    hash.finalize().first_chunk().copied().unwrap_or_default()
}
