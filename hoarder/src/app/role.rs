//! Node-wide queries whose results depend on the node's mode, such as readiness.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use hoarder_proto::Controller;
use kvdb::internal::{CarError, Disks};
use kvdb::{DatabaseName, PeerId, Streams};

use super::Kvdb;
use crate::FleetError;
use crate::driver::disks::record_disk;

/// A view of a node as a standalone peer, fleet member or edge replica. Outside a fleet, the queries about members find none.
#[derive(Debug, Clone, Copy)]
pub struct Role<'a>(pub &'a Kvdb);

#[expect(
    clippy::missing_errors_doc,
    reason = "a query fails only if the member has stopped"
)]
impl Role<'_> {
    /// Why the node has not caught up, if it has not.
    pub async fn unready_cause(self) -> Result<Option<String>, FleetError> {
        if let Some(fleet) = self.0.fleet() {
            return fleet.look(Controller::unready_cause).await;
        }
        // An edge replica always counts as ready: it serves its local copies even while it is offline or removed.
        let is_ready = self.0.replica().is_some() || self.0.node().status().caught_up;
        Ok((!is_ready).then(|| "this node is catching up with its peers".to_owned()))
    }

    /// Resolves with the cause when the node needs a restart.
    pub async fn failed(self) -> String {
        let Some(fleet) = self.0.fleet() else {
            return self.0.node().failed().await;
        };
        tokio::select! {
            cause = self.0.node().failed() => cause,
            () = fleet.ended() => "the fleet controller has stopped".to_owned(),
        }
    }

    /// Opens a further data directory, which a member also records. Blocks on disk I/O, and returns the cause of a failure.
    pub fn add_directory(self, directory: &Path) -> Result<(), String> {
        let node = self.0.node();
        let record = |store| {
            self.0
                .fleet()
                .map_or(Ok(()), |_| record_disk(node.data_dir(), store))
        };
        Disks(node).add(directory, &record)
    }

    /// Whether a precondition that passes here passes on every copy: either the holders agree on it, or there is no other copy.
    pub fn has_exact_conditions(self) -> bool {
        self.0.fleet().is_some()
            || (self.0.node().streams().is_none() && self.0.replica().is_none())
    }

    /// Fails unless the node may merge blocks from a file. In a fleet, those would bypass quorums and grants.
    pub fn check_import(self) -> Result<(), CarError> {
        let is_standalone = self.0.fleet().is_none() && self.0.replica().is_none();
        is_standalone.then_some(()).ok_or(CarError::InFleet)
    }

    /// The holder that probably orders a database's conditional writes; `None` if it is this node, unreachable or unknown.
    pub async fn remote_decider(self, database: &DatabaseName) -> Option<PeerId> {
        let name = database.clone();
        let decider = self.0.fleet()?.run(move |fleet, now| {
            let is_upgraded = fleet.is_upgraded_to_format_2();
            match fleet.registry().current(&name).map(|(id, _)| id) {
                Some(id) if is_upgraded => fleet.locate_decider(&id, now),
                _ => (None, Vec::new()),
            }
        });
        decider
            .await
            .ok()?
            .filter(|decider| *decider != self.0.node().peer_id())
    }

    /// The streams to other members.
    pub fn member_streams(self) -> Option<Streams> {
        self.0.fleet().and(self.0.node().streams())
    }

    /// Whether this node is one of several members, so that its clients can fail over.
    pub fn has_other_members(self) -> bool {
        self.0
            .fleet()
            .is_some_and(|it| !it.counters.is_sole_member.load(Relaxed))
    }

    /// Whether a peer is a member of this node's fleet.
    pub async fn has_member(self, peer: PeerId) -> bool {
        self.look(false, move |controller| {
            controller.membership().is_member(&peer)
        })
        .await
            == Ok(true)
    }

    /// Probes a member, and returns whether it has responded to earlier probes in time.
    pub async fn member_responds(self, peer: PeerId) -> bool {
        let Some(fleet) = self.0.fleet() else {
            return false;
        };
        fleet
            .run(move |it, now| it.any_responds(&[peer], now))
            .await
            == Ok(true)
    }

    async fn look<T: Send + 'static>(
        self,
        outside_fleet: T,
        look: impl FnOnce(&Controller) -> T + Send + 'static,
    ) -> Result<T, FleetError> {
        match self.0.fleet() {
            Some(fleet) => fleet.look(|it, _| look(it)).await,
            None => Ok(outside_fleet),
        }
    }
}
