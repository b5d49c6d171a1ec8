//! The start of a node in any mode, for applications and the daemon.

use std::time::Duration;

use kvdb::{NetworkError, Node, NodeConfig, OpenError, StoreOpenError};

use super::{ChosenPort, Kvdb, is_running};
use crate::driver::{Imports, MemberSetup, ZoneSetting};
use crate::group::Groups;
use crate::handle::Barrier;
use crate::join::{
    Bootstrap, Enrollment, JoinError, Replacement, check_leaves_no_peers, mark_peer,
};
use crate::limits::{DEFAULT_DEADLINE, RETRY_DELAY};
use crate::local::switch_trash;
use crate::salvage::SalvageDirectory;
use crate::{
    DatabaseSettings, Durability, Fleet, FleetError, MemberName, Options, Replica, driver,
};
use kvdb::internal::sharing::restrict_offline;

/// How often a start chooses again, because a peer that starts at the same time has taken its port.
const MAX_PORT_RACES: usize = 8;

/// How to start a node. The directory of an edge replica always starts as one.
#[derive(Debug)]
pub struct Startup {
    /// The store and the network.
    pub node: NodeConfig,
    /// How long to wait for a directory or port that is in use.
    pub release_timeout: Duration,
    /// How the node enters a private fleet.
    pub bootstrap: Option<Bootstrap>,
    /// `None` for a standalone node. Without a bootstrap or members, the node is a fleet of its own.
    pub member: Option<Options>,
    /// The node runs as `kvdb peer`. Its directory is then marked, so that it can later enter a fleet only with `--leave-peers`.
    pub is_peer: bool,
    /// The node is a peer with the default listen addresses, and so takes another port if its own is in use.
    pub may_change_port: bool,
    /// Turns a standalone node's trash on or off. By default, a node with a network or a peer has one, and any other node keeps what its
    /// store has.
    pub trash: Option<bool>,
    /// The settings of the standalone databases that a fleet takes over.
    pub settings: Option<DatabaseSettings>,
    /// The default durability of a standalone peer's or edge replica's writes.
    pub durability: Option<Durability>,
    /// The node's name, which replaces any recorded one.
    pub name: Option<MemberName>,
    /// Supplies a name if none is given or recorded.
    pub default_name: fn() -> Option<MemberName>,
    /// The member's zone, which the others must know before it votes.
    pub zone: ZoneSetting,
}

/// A node that has started.
#[derive(Debug)]
pub struct Started {
    /// The node.
    pub kvdb: Kvdb,
    /// The node has founded or formed its fleet in this run.
    pub is_founder: bool,
    /// Present if the node has joined by the fleet's secret, and may still have to remove the member that it replaces.
    pub replacement: Option<Replacement>,
}

/// Why a node did not start. A node that had already opened is closed again.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has a lower layer's error")]
pub enum StartFailure {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Fleet(#[from] FleetError),
}

/// Whether another process or node has the directory or the port.
pub fn is_in_use(error: &OpenError) -> bool {
    matches!(
        error,
        OpenError::Store(StoreOpenError::Locked { .. })
            | OpenError::Network(NetworkError::PortTaken { .. })
    )
}

impl Startup {
    /// Opens the node, enrolls it if necessary, and starts its member or replica.
    ///
    /// # Errors
    /// See [`StartFailure`].
    pub async fn run(mut self) -> Result<Started, StartFailure> {
        self.check_durability()?;
        let directory = &self.node.base.data_dir;
        // Networking waits for the access rules, except on a node that has yet to join: it needs the network to be admitted.
        let has_joined = self.bootstrap.is_none() || Enrollment::exists(directory);
        self.node.await_access =
            Replica::is_enrolled(directory) || self.member.is_none() || has_joined;
        self.node.discovery.is_standalone =
            self.member.is_none() && self.bootstrap.is_none() && !Replica::is_enrolled(directory);
        if self.trash == Some(true) && !self.node.discovery.is_standalone {
            let cause = "fleet members and edge replicas have no trash; remove store.trash = true (in Rust, `Builder::trash`), \
                         and rely on backups";
            let cause = cause.to_owned();
            return Err(FleetError::Start { cause }.into());
        }
        let node = Box::pin(self.open()).await?;
        let started = Box::pin(self.start(node.clone())).await;
        if started.is_err() {
            drop(node.close().await);
        }
        started
    }

    async fn open(&self) -> Result<Node, OpenError> {
        let began = driver::now();
        let mut races = 0;
        loop {
            let mut config = self.node.clone();
            let network = config
                .base
                .network
                .as_mut()
                .filter(|_| self.may_change_port);
            let port = network.and_then(|it| ChosenPort::for_peers(&self.node.base.data_dir, it));
            match Node::open_with(config).await {
                Ok(node) => {
                    port.iter().for_each(ChosenPort::save);
                    return Ok(node);
                }
                Err(OpenError::Network(NetworkError::PortTaken { .. }))
                    if port.is_some() && races < MAX_PORT_RACES =>
                {
                    races += 1;
                }
                Err(error) if is_in_use(&error) && began.elapsed() < self.release_timeout => {}
                // The ports are bound first, and the directory's own node may have them.
                Err(error) if is_in_use(&error) && is_running(&self.node.base.data_dir) => {
                    let path = self.node.base.data_dir.join("store");
                    return Err(StoreOpenError::Locked { path }.into());
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn check_durability(&self) -> Result<(), FleetError> {
        let Some(durability) = self.durability else {
            return Ok(());
        };
        let is_replica = Replica::is_enrolled(&self.node.base.data_dir)
            || matches!(&self.bootstrap, Some(Bootstrap::Join(token)) if token.replica);
        let cause = match Barrier::check(durability, self.node.base.network.is_some()) {
            _ if self.member.is_some() && !is_replica => {
                "a member's writes have the durability of their database; set that with `kvdb db durability`".to_owned()
            }
            Err(error) => error.to_string(),
            Ok(()) => return Ok(()),
        };
        let cause = format!("the node's default durability does not apply: {cause}");
        Err(FleetError::Start { cause })
    }

    async fn start(mut self, node: Node) -> Result<Started, StartFailure> {
        let me = node.peer_id();
        let directory = node.data_dir().to_owned();
        let needs_trash = self.is_peer || self.node.base.network.is_some();
        // The network is still paused, so no loss goes unrecorded.
        if self.node.discovery.is_standalone
            && let Some(is_on) = self.trash.or(needs_trash.then_some(true))
        {
            switch_trash(&node, is_on).await;
        }
        if let Some(options) = self
            .member
            .as_mut()
            .filter(|_| !Replica::is_enrolled(&directory))
        {
            if options.members.is_empty() {
                options.members.insert(me);
            }
            // Validate first, so that invalid options do not use up the invitation.
            options.check(me).map_err(FleetError::from)?;
            check_leaves_no_peers(&node, &directory, &[].into()).await?;
        }
        let is_invited = matches!(self.bootstrap, Some(Bootstrap::Join(_)));
        let joins = !matches!(self.bootstrap, None | Some(Bootstrap::Found));
        let mut enrollment = None;
        if let Some(bootstrap) = self.bootstrap {
            let given = self.name.clone();
            let name =
                super::name::for_invitation(&node, &bootstrap, given, self.default_name).await;
            enrollment = Enrollment::obtain(&node, bootstrap, name).await?;
        }
        let is_new = enrollment.as_ref().is_some_and(Enrollment::is_new);
        let replacement = enrollment.as_ref().and_then(|it| it.replacement(&node));
        let mut fleet = None;
        let mut replica = None;
        let mut groups = None;
        if Replica::is_enrolled(&directory) {
            replica = Some(Replica::start(node.clone(), directory).await?);
        } else if let Some(options) = self.member {
            let imports = Imports::exclusive(self.settings).map_err(FleetError::from)?;
            let node = node.clone();
            let setup = MemberSetup {
                options,
                imports,
                zone: self.zone,
            };
            let fleet = fleet.insert(match enrollment {
                Some(enrollment) => enrollment.start_with(node, setup).await?,
                None => Fleet::start_with(node, directory, setup, None).await?,
            });
            if (self.name.is_some() || fleet.member_names().await?.get(&me).is_none())
                && let Some(name) = self.name.or_else(self.default_name)
            {
                fleet.set_name(name).await?;
            }
            if joins && is_new {
                wait_until_counted(fleet).await?;
            }
        } else if self.node.base.network.is_some() {
            let name = super::name::keep(node.clone(), self.name, self.default_name).await;
            let salvage = std::sync::Arc::new(SalvageDirectory(node.clone()));
            let started = Groups::start(node.clone(), name, salvage).await;
            groups = Some(started.map_err(|cause| FleetError::Start { cause })?);
            node.addresses_settled(self.node.discovery.upnp).await;
        } else {
            restrict_offline(&node)
                .await
                .map_err(|cause| FleetError::Start { cause })?;
        }
        if self.is_peer && fleet.is_none() && replica.is_none() {
            mark_peer(node.clone()).await;
        }
        let mut kvdb = Kvdb::assemble(node, fleet, replica);
        kvdb.groups = groups;
        kvdb.databases.durability = self.durability;
        Ok(Started {
            kvdb,
            is_founder: is_new && !is_invited,
            replacement,
        })
    }
}

/// Waits until a majority has recorded this member's first start. Otherwise a database that is created right after the join would
/// confirm its first writes on one disk. A timeout is not an error: the node is a member, and such a database gains holders later.
async fn wait_until_counted(fleet: &Fleet) -> Result<(), FleetError> {
    let started = driver::now();
    while !fleet.look(|it, _| it.counts_in_defaults()).await? {
        if started.elapsed() >= DEFAULT_DEADLINE {
            tracing::warn!(
                "a majority has not recorded this member's first start; check that the other members are reachable"
            );
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}
