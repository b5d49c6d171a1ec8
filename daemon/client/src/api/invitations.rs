//! Invitations to a fleet.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The options of a new invitation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct InviteRequest {
    /// Where joiners reach this member, as `host`, `host:port` or multiaddrs. Defaults to its own addresses.
    pub addresses: Vec<String>,
    /// The replicas cannot write.
    pub read_only: bool,
    /// Admit edge replicas of these databases instead of members.
    pub replica: Option<Vec<String>>,
    /// The lifetime; one hour by default.
    pub ttl_ms: Option<u64>,
    /// How many nodes may join; one by default.
    pub uses: Option<u32>,
}

/// A new invitation. `Debug` hides the token.
#[derive(Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Invited {
    /// The addresses in the token.
    pub addresses: Vec<String>,
    pub id: String,
    /// The secret for `kvdb up --join`. It cannot be retrieved again.
    pub token: String,
}

impl std::fmt::Debug for Invited {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Invited({}, ..)", self.id)
    }
}

/// The fleet's invitations, by expiry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Invitations {
    pub invitations: Vec<Invitation>,
}

/// An invitation, without its token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Invitation {
    /// The expiry in Unix milliseconds.
    pub expires_ms: u64,
    pub id: String,
    /// The peer id of the member that redeems it.
    pub issuer: String,
    pub issuer_name: Option<String>,
    pub read_only: bool,
    /// The databases of the edge replicas that it admits; null if it admits members.
    pub replica: Option<Vec<String>>,
    /// `active`, `used`, `revoked` or `expired`.
    pub state: String,
    /// The peer ids of the nodes that have used it.
    pub used_by: Vec<String>,
    /// How many nodes may join in total.
    pub uses: u32,
}

/// The result of a revocation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct InvitationRevoked {
    pub id: String,
    pub revoked: bool,
}
