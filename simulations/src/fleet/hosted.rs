//! The fleet's side of [`crate::app`]: the admission of edge replicas, and the calls of an application on a member.

use std::ops::Range;
use std::time::Duration;

use crdt::{DatabaseId, DatabaseName};
use hoarder_proto::Durability;
use hoarder_proto::internal::{Callers, Grant, Submission};
use hoarder_proto::limits::DEFAULT_DEADLINE;
use hoarder_proto::replicas::ReplicaGrant;

use super::CallReply;
use crate::maintenance::Callback;
use crate::observe::NodeId;
use crate::world::World;

impl World {
    /// Prepares a new world. Its edge replicas dial the members, and nobody dials them.
    pub(crate) fn host_application(&mut self, edges: Range<NodeId>) {
        let nodes = self.nodes.iter().skip(edges.start);
        let addresses: Vec<_> = nodes.map(|it| it.address.clone()).collect();
        for node in &mut self.nodes {
            node.bootstrap.retain(|it| !addresses.contains(it));
        }
        self.fleet.hosted = Some(edges);
    }

    pub(super) fn is_hosted_edge(&self, id: NodeId) -> bool {
        (self.fleet.hosted.as_ref()).is_some_and(|it| it.contains(&id))
    }

    /// Takes the next step to give an edge replica its grant. Returns `Some` once the first member has recorded that.
    pub(crate) fn grant_replica(&mut self, id: NodeId, grant: &Grant) -> Option<()> {
        let peer = self.peer_of(id)?;
        let token = self.fleet.number();
        let mut known = self.controller(0)?.replica_states().into_iter();
        let current = known
            .find(|(replica, ..)| *replica == peer)
            .map(|(_, grant, _)| grant);
        if current.as_ref() == Some(grant) {
            return Some(());
        }
        // A limited replica must never have had the right to write everything.
        let first = ReplicaGrant {
            read_only: *grant != Grant::from(grant.base.clone()),
            ..grant.base.clone()
        };
        self.run_controller(0, |controller, now| {
            let deadline = now + DEFAULT_DEADLINE;
            let outputs = match current {
                None => controller.add_replica(token, peer, &first, None, deadline),
                Some(_) => controller.change_grant(token, Some(peer), grant, deadline),
            };
            ((), outputs)
        });
        None
    }

    /// Deletes what an edge replica stores outside its databases.
    pub(crate) fn wipe_edge(&mut self, id: NodeId) {
        self.fleet.edges.remove(&id);
    }

    /// The token for a call whose reply `then` receives. End it with [`Self::end_call`].
    pub(crate) fn begin_call(&mut self, then: impl FnOnce(CallReply) + 'static) -> u64 {
        let token = self.fleet.number();
        let then = Callback::new(|_, reply| then(reply));
        self.fleet.calls.callbacks.insert(token, then);
        token
    }

    /// Passes a write to a member, which retries it while no holder is ready.
    pub(crate) fn submit_call(
        &mut self,
        id: NodeId,
        token: u64,
        call: Submission,
        timeout: Duration,
    ) {
        if let Some(member) = self.member_mut(id) {
            let database = DatabaseId::of(&call.name, 0);
            member.generations.insert(token, database);
        }
        self.run_member(id, |member, now| {
            Callers(member).submit(token, call, timeout, now);
        });
    }

    /// Asks a member to reply once a time to live may count from its clock.
    pub(crate) fn await_time(
        &mut self,
        id: NodeId,
        token: u64,
        name: &DatabaseName,
        durability: Option<Durability>,
        timeout: Duration,
    ) {
        self.run_member(id, |member, now| {
            Callers(member).await_time(token, name, durability, false, now + timeout);
        });
    }

    /// The caller is gone, so its member makes no further attempt.
    pub(crate) fn end_call(&mut self, id: NodeId, token: u64) {
        self.fleet.calls.callbacks.remove(&token);
        if let Some(member) = self.member_mut(id) {
            member.generations.remove(&token);
        }
    }
}
