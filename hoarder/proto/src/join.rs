//! Entering a fleet: invitations, formation from a shared secret, and the messages of `/kvdb/join/1`.

mod formation;

mod message;
mod secret;
#[cfg(test)]
mod tests;
mod token;

use thiserror::Error;

pub use crate::limits::{MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_INVITATIONS, MAX_TTL, MAX_USES};
pub use crate::registry::invitations::{
    Invitation, InvitationId, InvitationState, InviteError, InviteOptions,
};
pub use formation::{Election, Progress, Vote};

#[doc(inline)]
pub use kvdb_proto::internal::admission::{InvitationProof, InvitationSecret, Proof, Side};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use message::read_any;
pub use message::{Hello, Request, Response, Roster, SignedResponse, decode_roster, encode_roster};
pub use secret::{FleetSecret, ShortSecret};
pub use token::{Token, TokenError};

/// Shortest fleet secret.
pub const MIN_SECRET_BYTES: usize = 16;
/// Longest request. Unauthenticated peers can send one.
pub const MAX_REQUEST_BYTES: u64 = 32 << 10;

/// Why a node was not admitted. The fleet is unchanged, except possibly after [`Self::Unavailable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// The member did not issue this token.
    #[error("this is not a known invitation; create a new one with `kvdb invite`")]
    Unknown,
    /// The invitation has expired.
    #[error("the invitation has expired; create a new one with `kvdb invite`")]
    Expired,
    /// Other nodes have used the invitation up.
    #[error("the invitation was already used; create a new one with `kvdb invite`")]
    Used,
    /// The invitation was revoked, or its issuer was removed or lost its disk.
    #[error("the invitation was revoked; create a new one with `kvdb invite`")]
    Revoked,
    /// This identity was removed from the fleet.
    #[error(
        "this node was removed from the fleet; join from an empty data directory, or after `kvdb init --new-identity`"
    )]
    Removed,
    /// The fleet cannot take this node.
    #[error("the fleet or the site has reached its limit of members or replicas; remove one first")]
    Full,
    /// The nodes have different secrets.
    #[error("the node has a different fleet.secret, or none")]
    WrongSecret,
    /// The nodes expect different fleet sizes.
    #[error("the node has a different fleet.expect")]
    WrongSize,
    /// The admission could not be confirmed. Retrying is safe.
    #[error("the member cannot reach a majority of its fleet; check `kvdb members` there")]
    Unavailable,
    /// The invitation's grant does not fit the add-only prefixes that this replica or the site has had.
    #[error(
        "a prefix that has been add-only for this replica or the site cannot become writable, and their number is limited; use an invitation with the earlier prefixes, or join from an empty data directory"
    )]
    AddOnly,
}
