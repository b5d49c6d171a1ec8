//! Founding, joining and forming private fleets without knowing any peer id in advance.
//!
//! Open the node with a network. The first start records the node's fleet in its data
//! directory, and repeating the same call restarts the member without using the token again.
//!
//! ```no_run
//! # async fn run(first: kvdb::Node, second: kvdb::Node) -> Result<(), Box<dyn std::error::Error>> {
//! use hoarder::{Fleet, Options, join::InviteOptions};
//! let fleet = Fleet::up(first, Options::default()).await?;
//! let token = fleet.invite(InviteOptions::default()).await?.reveal();
//! // On another machine:
//! let member = Fleet::join(second, token.parse()?, Options::default()).await?;
//! # Ok(())
//! # }
//! ```

pub(crate) mod enrollment;
mod exchange;
mod files;
mod formation;
mod peers;
mod redeem;
mod rejoin;
mod replacement;
mod seed;
mod server;
mod start;

use std::path::PathBuf;

use kvdb::Node;
use thiserror::Error;

pub use enrollment::Enrollment;
pub use hoarder_proto::join::{
    FleetSecret, Invitation, InvitationId, InvitationState, InviteError, InviteOptions,
    JoinRefusal, ShortSecret, Token, TokenError,
};
pub(crate) use peers::{check_leaves_no_peers, mark_peer};
pub use replacement::Replacement;
pub use seed::{InvalidSeed, Seed};

use crate::limits::MAX_MEMBERS;
use crate::{Fleet, FleetError, Options, Replica};

/// How a node that has no fleet yet enters one.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Bootstrap {
    /// Found a fleet of one.
    Found,
    /// Redeem an invitation.
    Join(Token),
    /// Join the fleet that has this secret, or form it.
    Form(Formation),
}

/// The configuration that all nodes of a self-forming fleet share.
#[derive(Debug, Clone)]
pub struct Formation {
    /// Admits any node that knows it.
    pub secret: FleetSecret,
    /// Some or all of the nodes. Also list them in [`kvdb::NetworkOptions::bootstrap`] if addresses can change between restarts.
    pub seeds: Vec<Seed>,
    /// The fleet forms once this many nodes are present, including a majority of the seed addresses.
    pub expect: usize,
}

/// Why a node did not enter its fleet. Repeating the call is always safe.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The node has no network, or admits every node that has its network key.
    #[error(
        "a private fleet needs a network; with a network key, also set `NetworkOptions::allow` to an empty set"
    )]
    NotPrivate,
    /// The [`Formation`] is invalid.
    #[error("forming a fleet needs at least one seed and an expected size of 1 to {MAX_MEMBERS}")]
    Formation,
    /// The fleet refused this node.
    #[error("cannot join: {0}")]
    Refused(#[from] JoinRefusal),
    /// The token's issuer did not admit this node in time.
    #[error(
        "cannot join through the member that issued the invitation: {cause}; the same invitation can be tried again"
    )]
    Unavailable {
        /// The last failure.
        cause: String,
    },
    /// The data directory belongs to a fleet that the token's issuer is not known in.
    #[error(
        "this data directory already belongs to a fleet that did not issue the invitation; use an empty directory to join, or omit the invitation to restart"
    )]
    OtherFleet,
    /// A member's token or directory was used for an edge replica, or the reverse.
    #[error(
        "members and edge replicas cannot use each other's invitations or data directories; use a matching invitation and an empty directory"
    )]
    WrongRole,
    /// The data directory belongs to a fleet that does not list this node.
    #[error(
        "this data directory has a fleet's data, but this identity never served in that fleet; restore with --keep-identity, set fleet.members, or run `kvdb init --new-identity` on it and join that fleet with an invitation"
    )]
    UnknownIdentity,
    /// The node's state could not be read or written.
    #[error("{path}: {source}")]
    Storage {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The member or replica did not start.
    #[error(transparent)]
    Fleet(#[from] FleetError),
}

impl Fleet {
    /// Founds a private fleet of one, or restarts this node in the fleet that it has. [`Options::members`] is ignored.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub async fn up(node: Node, options: Options) -> Result<Self, JoinError> {
        Self::bootstrap(node, Bootstrap::Found, options).await
    }

    /// As [`Fleet::up`], but a new node joins the fleet that issued the token.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub async fn join(node: Node, token: Token, options: Options) -> Result<Self, JoinError> {
        if token.replica {
            return Err(JoinError::WrongRole);
        }
        Self::bootstrap(node, Bootstrap::Join(token), options).await
    }

    /// As [`Fleet::up`], but a new node waits until it can join or form the fleet. Drop the future to stop waiting.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub async fn form(
        node: Node,
        formation: Formation,
        options: Options,
    ) -> Result<Self, JoinError> {
        Self::bootstrap(node, Bootstrap::Form(formation), options).await
    }

    async fn bootstrap(
        node: Node,
        how: Bootstrap,
        mut options: Options,
    ) -> Result<Self, JoinError> {
        // Invalid options must not use up a token.
        options.members = [node.peer_id()].into();
        options.check(node.peer_id()).map_err(FleetError::from)?;
        let enrollment = Enrollment::obtain(&node, how, None).await?;
        let enrollment = enrollment.ok_or(JoinError::WrongRole)?;
        Ok(Box::pin(enrollment.start(node, options)).await?)
    }
}

impl Replica {
    /// Redeems a replica's token and starts the replica. Later calls with the same token restart it, also offline.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub async fn join(node: Node, token: Token) -> Result<Self, JoinError> {
        if !token.replica {
            return Err(JoinError::WrongRole);
        }
        Enrollment::obtain(&node, Bootstrap::Join(token), None).await?;
        let directory = node.data_dir().to_owned();
        Ok(Self::start(node, directory).await?)
    }
}
