//! Starts a member: its driver, its health reports, and its servers for reads and joins.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::{FutureExt as _, OptionFuture};
use kvdb::Node;

use super::{FleetSecret, server};
use crate::driver::{self, Counters, Imports, MemberSetup};
use crate::fleet::reads::Reads;
use crate::fleet::{WeakFleet, health};
use crate::{DatabaseSettings, Fleet, FleetError, Options};

impl Fleet {
    /// Starts the node as a fleet member. The node needs a network on which it connects to the other members. Any other peer
    /// that a network key or [`kvdb::NetworkOptions::allow`] admits can write the fleet's databases too. The file
    /// `fleet.state` in `directory` identifies the store and must stay with the node's data.
    ///
    /// At its first start as a member, the node brings all its databases into the fleet, which may then move them to other members.
    /// Databases that are later created directly on the node stay private. A node with other peers than the members needs
    /// [`kvdb::NodeConfig::leave_peers`].
    ///
    /// # Errors
    /// [`FleetError::Options`] with the first invalid option; [`FleetError::Start`].
    pub async fn start(
        node: Node,
        directory: PathBuf,
        options: Options,
    ) -> Result<Self, FleetError> {
        let setup = MemberSetup::new(options, Imports::default());
        Self::start_with(node, directory, setup, None).await
    }

    /// As [`Fleet::start`], for a node without private databases: every start imports the local databases that the fleet does not
    /// know. They get `settings`, or else those of [`Fleet::create_default`].
    ///
    /// # Errors
    /// As [`Fleet::start`]; [`FleetError::Registry`] if the settings are invalid.
    pub async fn start_exclusive(
        node: Node,
        directory: PathBuf,
        options: Options,
        settings: Option<DatabaseSettings>,
    ) -> Result<Self, FleetError> {
        let setup = MemberSetup::new(options, Imports::exclusive(settings)?);
        Self::start_with(node, directory, setup, None).await
    }

    pub(crate) async fn start_with(
        node: Node,
        directory: PathBuf,
        setup: MemberSetup,
        secret: Option<FleetSecret>,
    ) -> Result<Self, FleetError> {
        setup.options.check(node.peer_id())?;
        // An application's node is online before this call, and may have synced with the members already.
        super::check_leaves_no_peers(&node, &directory, &setup.options.members).await?;
        let monitor = node.fleet_health();
        // Until the member runs, no expired value may be deleted.
        node.act_as_holder(Box::new(|_| std::future::ready(Some(false)).boxed()));
        let counters = Arc::new(Counters {
            clock: node.clock().clone(),
            window: driver::WriteWindow::new(kvdb::internal::Disks(&node).reduced_step()),
            ..Counters::default()
        });
        let me = node.peer_id();
        let streams = node.streams();
        let started = Box::pin(driver::start(
            node.clone(),
            directory,
            setup,
            Arc::clone(&counters),
        ))
        .await;
        let (commands, ended) = started.map_err(|error| FleetError::Start {
            cause: error.to_string(),
        })?;
        crate::local::switch_trash(&node, false).await;
        let fleet = Self {
            commands,
            counters,
            me,
            reads: Arc::new(Reads::new(streams)),
            guard: crate::types::Guard::default(),
        };
        kvdb::task::spawn(health::report(WeakFleet::new(&fleet), monitor));
        let member = WeakFleet::new(&fleet);
        let check = move |database| {
            let checked = member
                .upgrade()
                .map(|it| async move { it.catch_up(database).await });
            OptionFuture::from(checked)
                .map(|outcome| outcome == Some(Some(true)))
                .boxed()
        };
        node.set_quorum_check(check);
        let member = Arc::new(WeakFleet::new(&fleet));
        node.act_as_holder(Box::new(move |database| {
            let fleet = member.upgrade();
            async move {
                match fleet {
                    Some(fleet) => fleet.may_expire(database).await,
                    None => Some(false),
                }
            }
            .boxed()
        }));
        let ended = ended.shared();
        fleet.serve_reads(ended.clone())?;
        crate::read::pattern::feed::serve(&fleet, node.clone(), ended.clone());
        server::spawn(node, &fleet, secret, ended).await?;
        Ok(fleet)
    }
}

impl crate::Replica {
    /// Starts an enrolled node, which from then on connects only to members and its site. The first start waits up to 10 s for
    /// the list of databases; later ones need no member. The data arrives in the background.
    ///
    /// # Errors
    /// [`FleetError::Start`] if the node has no network, or its state file is missing or corrupt. Also if the node is a
    /// standalone peer without [`kvdb::NodeConfig::leave_peers`]; its directory is then no longer enrolled.
    pub async fn start(node: Node, directory: PathBuf) -> Result<Self, FleetError> {
        super::check_leaves_no_peers(&node, &directory, &[].into()).await?;
        Self::start_driver(node, directory).await
    }
}
