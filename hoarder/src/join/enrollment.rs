//! Determines a node's fleet at startup: from its data directory, or else by its [`Bootstrap`].
//!
//! The joiner creates no registry before `fleet.roster` is on disk, and a directory with a registry joins only a fleet with a
//! member that this registry knows. Otherwise two fleets' registries would merge. Backups omit the file, so a restored member
//! takes its roster from the registry.

use std::io;
use std::path::Path;

use hoarder_proto::join::{FleetSecret, Roster, Token};
use hoarder_proto::registry::{Registry, registry_id, registry_name};
use kvdb::{Node, ReadError};

use super::rejoin::rejoin;
use super::{Bootstrap, JoinError, Replacement, files, formation, redeem, replacement};
use crate::driver::{Imports, MemberSetup, list_all};
use crate::{DatabaseSettings, Fleet, FleetError, MemberName, Options, Replica};

/// A local record that marks a private fleet's data. Unlike the roster and a replica's state, it is part of a backup.
pub const PRIVATE: &str = "fleet-private";

/// A node's durable admission as a member, for programs that can run as either a member or an edge replica.
#[derive(Debug)]
pub struct Enrollment {
    roster: Roster,
    secret: Option<FleetSecret>,
    is_new: bool,
}

impl Enrollment {
    /// Whether a data directory has been enrolled as a member.
    pub fn exists(directory: &Path) -> bool {
        directory.join(files::ROSTER).exists()
    }

    /// Whether the node's data belongs to a private fleet, as a member's or an edge replica's. This survives backup and restore.
    ///
    /// # Errors
    /// No store is readable.
    pub fn is_private(node: &Node) -> Result<bool, ReadError> {
        Ok(node.local_records()?.contains_key(PRIVATE))
    }

    /// Makes the node's data directory, a copy of another node's, start with a new identity. It keeps the data, and a copy of a
    /// member or replica must join again. Close the node afterwards.
    ///
    /// # Errors
    /// The directory cannot be written; repeat the call.
    pub fn discard_identity(node: &Node) -> Result<(), kvdb::BackupError> {
        let files = [
            files::ROSTER,
            files::VOTE,
            "fleet.state",
            "fleet.disks",
            "replica.state",
        ];
        kvdb::backup::discard_identity(node.data_dir(), node.peer_id(), &files)
    }

    /// Loads or creates the enrollment. `None` means that the node is an edge replica called `name`; use [`Replica::start`].
    ///
    /// # Errors
    /// See [`JoinError`].
    pub async fn obtain(
        node: &Node,
        bootstrap: Bootstrap,
        name: Option<MemberName>,
    ) -> Result<Option<Self>, JoinError> {
        super::check_leaves_no_peers(node, node.data_dir(), &[].into()).await?;
        let enrollment = Self::load_or_create(node, bootstrap, name).await?;
        mark_private(node.clone())
            .await
            .map_err(files::error(node.data_dir()))?;
        Ok(enrollment)
    }

    async fn load_or_create(
        node: &Node,
        bootstrap: Bootstrap,
        name: Option<MemberName>,
    ) -> Result<Option<Self>, JoinError> {
        let directory = node.data_dir();
        if Replica::is_enrolled(directory) {
            return match bootstrap {
                Bootstrap::Found => Ok(None),
                Bootstrap::Join(token) if token.replica => {
                    Box::pin(rejoin(node, &token, name)).await.map(|()| None)
                }
                _ => Err(JoinError::WrongRole),
            };
        }
        if node.streams().is_none() || node.admits_key_holders() {
            return Err(JoinError::NotPrivate);
        }
        node.admit_guests(true).await;
        let stored = files::read_roster(directory)?;
        let registry = match stored {
            None => read_registry(node).await?,
            Some(_) => None,
        };
        let me = node.peer_id();
        let known = match (stored.clone(), &registry) {
            (Some(roster), _) if roster.contains_key(&me) => Some(roster),
            (None, Some(registry)) if registry.store(&me).is_some() => {
                Some(roster_of(node, registry))
            }
            (None, Some(registry)) => check_copy(directory, registry, &bootstrap).map(|()| None)?,
            (None, None) => None,
            (Some(_), _) => return Err(JoinError::UnknownIdentity),
        };
        let is_new = known.is_none();
        // An edge replica's data must not found a fleet: its unsent writes would never reach its original fleet.
        if is_new
            && matches!(bootstrap, Bootstrap::Found)
            && kvdb::internal::EdgeStore(node.clone())
                .records()
                .await
                .is_ok_and(|it| !it.is_empty())
        {
            let cause = "this directory has an edge replica's data; start it with a new replica invitation, or read it with `kvdb run`".to_owned();
            return Err(crate::FleetError::Start { cause }.into());
        }
        let mut roster = match (known, &bootstrap) {
            (Some(roster), Bootstrap::Join(token)) => add_issuer(node, roster, token).await?,
            (Some(roster), _) => roster,
            (None, Bootstrap::Found) => {
                tracing::info!(directory = %directory.display(), "founding a private fleet; add nodes with `kvdb invite`");
                Roster::new()
            }
            (None, Bootstrap::Form(formation)) => {
                let roster = formation::form(node, formation).await?;
                replacement::begin(node)
                    .await
                    .map_err(files::error(directory))?;
                roster
            }
            (None, Bootstrap::Join(token)) => redeem::redeem(node, token, name).await?,
        };
        // The registries of two fleets must never merge.
        if registry.is_some_and(|registry| {
            is_new && !roster.keys().any(|peer| registry.store(peer).is_some())
        }) {
            return Err(JoinError::UnknownIdentity);
        }
        if let Bootstrap::Join(token @ Token { replica: true, .. }) = &bootstrap {
            begin_conversions(node)
                .await
                .map_err(|error| files::error(directory)(io::Error::other(error)))?;
            let mut edge = crate::replica::state::initial(directory)
                .map_err(|cause| FleetError::Start { cause })?;
            edge.admitted(roster, Some(token.id()));
            crate::replica::state::save(directory, &edge).map_err(files::error(directory))?;
            return Ok(None);
        }
        roster.insert(node.peer_id(), Vec::new());
        if stored.as_ref() != Some(&roster) {
            files::write_roster(directory, &roster).await?;
        }
        let secret = match bootstrap {
            Bootstrap::Form(formation) => Some(formation.secret),
            _ => None,
        };
        Ok(Some(Self {
            roster,
            secret,
            is_new,
        }))
    }

    /// Whether the node had no fleet before.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// `Some` if the node has joined by the fleet's secret, and may still have to replace a member.
    pub fn replacement(&self, node: &Node) -> Option<Replacement> {
        Replacement::load(node, &self.roster)
    }

    /// As [`Fleet::start`], with the enrolled members.
    ///
    /// # Errors
    /// As [`Fleet::start`].
    pub async fn start(self, node: Node, options: Options) -> Result<Fleet, FleetError> {
        let setup = MemberSetup::new(options, Imports::default());
        self.start_with(node, setup).await
    }

    /// As [`Fleet::start_exclusive`], with the enrolled members.
    ///
    /// # Errors
    /// As [`Fleet::start_exclusive`].
    pub async fn start_exclusive(
        self,
        node: Node,
        options: Options,
        settings: Option<DatabaseSettings>,
    ) -> Result<Fleet, FleetError> {
        let setup = MemberSetup::new(options, Imports::exclusive(settings)?);
        self.start_with(node, setup).await
    }

    pub(crate) async fn start_with(
        mut self,
        node: Node,
        mut setup: MemberSetup,
    ) -> Result<Fleet, FleetError> {
        setup.options.members = self.roster.keys().copied().collect();
        let directory = node.data_dir().to_owned();
        let fleet = Fleet::start_with(node.clone(), directory, setup, self.secret).await?;
        let others = fleet.look(|fleet, _| fleet.membership().others().collect::<Vec<_>>());
        for peer in others.await? {
            if let Some(addresses) = self.roster.remove(&peer) {
                node.keep_connected(peer, addresses).await;
            }
        }
        Ok(fleet)
    }
}

/// Marks a standalone node's expiries for conversion to the fleet's time. Those of a restored edge replica are already in that time.
async fn begin_conversions(node: &Node) -> Result<(), ReadError> {
    if Enrollment::is_private(node)? {
        return Ok(());
    }
    let names = node.databases()?.into_iter().map(|it| it.name).collect();
    kvdb::internal::Conversions(node).begin(names).await
}

async fn mark_private(node: Node) -> io::Result<()> {
    let mark = move || {
        // Skip the write if the flag is set, because a restart must work on a full disk.
        if Enrollment::is_private(&node)? {
            return Ok(());
        }
        node.set_local_flag(PRIVATE)
    };
    kvdb::task::spawn_blocking(mark)
        .await?
        .map_err(io::Error::other)
}

/// Rebuilds the roster from the registry, for a restored backup or a member that has used a configured member list so far.
fn roster_of(node: &Node, registry: &Registry) -> Roster {
    let mut saved = node.saved_addresses();
    let member = |peer| (peer, saved.remove(&peer).unwrap_or_default());
    registry.started_members().map(member).collect()
}

/// Checks that a member's data under a new identity is about to join the fleet that it came from.
fn check_copy(directory: &Path, registry: &Registry, how: &Bootstrap) -> Result<(), JoinError> {
    match how {
        _ if !matches!(kvdb::backup::restored_from(directory), Ok(Some(_))) => {
            Err(JoinError::UnknownIdentity)
        }
        Bootstrap::Found => Err(JoinError::UnknownIdentity),
        Bootstrap::Join(token) if token.replica => Err(JoinError::WrongRole),
        Bootstrap::Join(token) if registry.store(&token.issuer).is_none() => {
            Err(JoinError::OtherFleet)
        }
        Bootstrap::Join(_) | Bootstrap::Form(_) => Ok(()),
    }
}

/// On a restart, a token only supplies its issuer's addresses.
async fn add_issuer(node: &Node, mut roster: Roster, token: &Token) -> Result<Roster, JoinError> {
    if !roster.contains_key(&token.issuer) {
        let registry = read_registry(node).await?.unwrap_or_default();
        registry.store(&token.issuer).ok_or(JoinError::OtherFleet)?;
    }
    if token.replica {
        return Err(JoinError::WrongRole);
    }
    tracing::info!(
        "the invitation is not redeemed, because this data directory is already a member's; if it is a copy, stop this node and run `kvdb init --new-identity` on it"
    );
    roster.insert(token.issuer, token.addresses.clone());
    Ok(roster)
}

async fn read_registry(node: &Node) -> Result<Option<Registry>, JoinError> {
    let read = async {
        let name = registry_name();
        if !node.has_database(&name).map_err(io::Error::other)? {
            return Ok(None);
        }
        // Reserve the registry first: opening it would otherwise replicate it, and the members are not known yet.
        node.reserve_database(registry_id()).await;
        let database = node.database(&name).await.map_err(io::Error::other)?;
        let mut registry = Registry::default();
        for (key, value) in &list_all(&database).map_err(io::Error::other)? {
            registry.apply(key, Some(value));
        }
        Ok(Some(registry))
    };
    read.await.map_err(files::error(node.data_dir()))
}
