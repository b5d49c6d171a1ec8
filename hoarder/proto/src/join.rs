//! Entering a fleet: invitations, formation from a shared secret, and the messages of `/kvdb/join/1`.

mod formation;
mod invitations;
mod message;
mod proof;
#[cfg(test)]
mod tests;
mod token;

use std::time::Duration;

use thiserror::Error;

pub use formation::{Election, Progress, Vote};
pub use invitations::{Invitation, InvitationId, InvitationState, InviteOptions};
pub(crate) use invitations::{Invitations, Record};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use message::read_any;
pub use message::{Hello, Request, Response, Roster, SignedResponse, decode_roster, encode_roster};
pub use proof::{FleetSecret, InvitationProof, InvitationSecret, Proof, ShortSecret, Side};
pub use token::{Token, TokenError};

/// Most invitations in the registry. Inactive ones are evicted first.
pub const MAX_INVITATIONS: usize = 1_024;
/// Most nodes that one invitation admits.
pub const MAX_USES: u32 = 1_000;
/// Longest lifetime of an invitation.
pub const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Shortest fleet secret.
pub const MIN_SECRET_BYTES: usize = 16;
/// Most addresses of one member in a token or roster.
pub const MAX_ADDRESSES: usize = 8;
/// Longest address in a token or roster.
pub const MAX_ADDRESS_BYTES: usize = 384;
/// Longest request. Unauthenticated peers can send one.
pub const MAX_REQUEST_BYTES: u64 = 32 << 10;

/// Why a node was not admitted. The fleet is unchanged, except possibly after [`Self::Unavailable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// The member did not issue this token.
    #[error("the token is not a known invitation; create a new one with `kvdb invite`")]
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
    #[error("this node was removed from the fleet; join from an empty data directory")]
    Removed,
    /// The fleet cannot take this node.
    #[error("the fleet has reached its limit of members or replicas; remove one first")]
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
}

/// Why an invitation was not created or revoked. Nothing was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InviteError {
    /// The number of uses is out of range.
    #[error("an invitation must have 1 to {MAX_USES} uses")]
    Uses,
    /// The lifetime is out of range.
    #[error("an invitation's lifetime must be from 1 ms to 365 days")]
    Ttl,
    /// The token would have no address or too many.
    #[error(
        "a token needs 1 to {MAX_ADDRESSES} addresses of at most {MAX_ADDRESS_BYTES} bytes; check --address and p2p.listen"
    )]
    Addresses,
    /// Too many invitations are active.
    #[error("the fleet has {MAX_INVITATIONS} active invitations; revoke one first")]
    TooMany,
    /// A member predates invitations.
    #[error("a member runs a release without invitations; upgrade it, or use `kvdb members add`")]
    NotUpgraded,
    /// No invitation has this id.
    #[error("no such invitation; see `kvdb invite list`")]
    NotFound,
}
