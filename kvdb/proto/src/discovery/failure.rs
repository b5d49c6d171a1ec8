//! Reports of failed connection attempts.

use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

/// Ends the description of a failed handshake. A wrong pre-shared key garbles all traffic, so it has no clearer symptom.
pub const HANDSHAKE_HINT: &str = "if a responsive kvdb node runs there, the two nodes likely have different network keys (option `network_key`), or only one of them has one";
/// Describes a connection that the peer closed right after the handshake.
pub(crate) const REJECTED: &str = "the peer closed the connection immediately; check that it admits this node (fleet membership or option `allow`)";
/// Begins the description of a failed lookup.
pub(crate) const LOOKUP_FAILED: &str = "cannot resolve the host name";

/// Describes a failed lookup.
pub fn lookup_failure(name: &str, cause: &str) -> String {
    let cause = cause.trim_start_matches("failed to lookup address information: ");
    format!("{LOOKUP_FAILED} {}: {cause}", name.escape_default())
}

/// Finds the first result of [`lookup_failure`] in a list of dial errors.
pub fn find_lookup_failure(causes: &str) -> Option<&str> {
    let rest = causes.get(causes.find(LOOKUP_FAILED)?..)?;
    rest.split("; ").next()
}

/// Why a peer or a relay cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialCause {
    /// A connected relay did not grant a reservation.
    #[error("the relay refuses the secret, or is full")]
    RelayRefused,
    /// Any other failure, with its description.
    #[error("{0}")]
    Other(String),
}

/// The last error of a seed or peer that is not connected.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct DialFailure {
    /// The peer, if its id is known.
    pub peer: Option<PeerId>,
    /// The address that failed, if the error concerns one.
    pub address: Option<Multiaddr>,
    /// The address is a bootstrap address or one of its DNS records.
    pub seed: bool,
    /// A caller asked for this connection, as a fleet does for its members.
    pub kept: bool,
    /// The address led to this node.
    pub ourself: bool,
    /// The host was reached, but the handshake failed.
    pub handshake: bool,
    /// The error.
    pub cause: String,
}

impl DialFailure {
    pub(crate) fn new(peer: Option<PeerId>, address: Option<Multiaddr>, cause: String) -> Self {
        Self {
            peer,
            address,
            seed: false,
            kept: false,
            ourself: false,
            handshake: cause.contains(HANDSHAKE_HINT),
            cause,
        }
    }
}
