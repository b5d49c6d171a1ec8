//! The fleet protocol without I/O: state machines and wire formats that take inputs, time and
//! randomness as arguments. The `hoarder` crate drives them on a node, and the simulator drives
//! them under virtual time. Applications use `hoarder`.

#![deny(missing_docs)]

pub mod agreement;
pub mod barrier;
pub mod claims;
pub mod controller;
mod ids;
mod interface;
pub mod join;
pub mod limits;
mod links;
pub mod member;
pub mod membership;
pub mod names;
pub mod placement;
pub mod read;
pub mod reconcile;
pub mod recovery;
pub mod registry;
pub mod replay;
pub mod replicas;
pub mod routing;
pub mod wire;

/// What the other crates of this workspace need. No part of the API: any release may change it.
#[doc(hidden)]
pub mod internal {
    pub use crate::controller::causes::{explain, is_futile, report_impairments};
    pub use crate::controller::edge::{change_grant, replica_states, respond_to_poll, site_grant};

    pub use crate::registry::partitions::layouts;
    pub use crate::registry::replicas::{Grant, LastSync};
    pub use crate::replicas::edge::Edge;
    pub use crate::replicas::schedule::{CopySample, Schedule};
    pub use crate::replicas::terms::{Report, Request, Response};
    pub use crate::wire::ops::{decode_write, encode_write};
    pub use crate::wire::selection::{decode_keys, encode_keys};

    use std::collections::{BTreeMap, BTreeSet};

    use crate::Controller;
    use crate::agreement::{Plan, Task};

    /// Gives a drained list of actions back to the member, which fills it again.
    pub fn recycle_actions<H: Clone>(
        member: &mut crate::member::Member<H>,
        drained: Vec<crate::member::Action<H>>,
    ) {
        member.recycle(drained);
    }

    /// An empty list for the next [`Event::Durable`](crate::member::Event::Durable).
    pub fn spare_states<H>(
        member: &mut crate::member::Member<H>,
    ) -> Vec<(kvdb_proto::PeerId, crdt::VersionVector)> {
        std::mem::take(&mut member.spare_states)
    }

    /// As [`Task::run`], for the payloads of [`encode_write`].
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn run_task<V: crdt::View>(
        task: &Task,
        view: &V,
        env: &mut crdt::Env<'_>,
    ) -> Result<Plan, V::Error> {
        task.plan(view, env, |_, payload| decode_write(payload.clone()))
    }

    /// As [`Controller::create_database`], in partitions.
    pub fn create_partitioned(
        controller: &mut Controller,
        token: u64,
        (name, partitioning): (&crdt::DatabaseName, crdt::Partitioning),
        settings: Option<crate::DatabaseSettings>,
        deadline: crate::Moment,
    ) -> Vec<crate::Output> {
        controller.create_partitioned(token, (name, Some(partitioning)), settings, deadline)
    }

    /// As [`crate::placement::desired`], also for a partition.
    pub fn desired(
        registry: &crate::registry::Registry,
        database: &crdt::DatabaseId,
        candidates: &BTreeMap<kvdb_proto::PeerId, u64>,
        holders: u8,
    ) -> Vec<kvdb_proto::PeerId> {
        crate::placement::spread(
            registry.draw(database),
            candidates,
            &BTreeMap::new(),
            holders,
        )
    }

    /// Announces protocol level 4, whose driver must use [`run_task`] and [`decode_write`].
    pub fn enable_expiry_level(controller: &mut Controller) {
        controller.enable_expiry_level();
    }

    /// The coverage marks of the rare races that this member has met since its start.
    pub fn races(controller: &Controller) -> &BTreeSet<&'static str> {
        controller.races()
    }

    /// Tells a new member who has admitted it, so that it does not replace that member's time unheard.
    pub fn admitted_by(controller: &mut Controller, issuer: kvdb_proto::PeerId) {
        controller.admitted_by(issuer);
    }

    /// Whether new databases get the default settings of a fleet that includes this member.
    pub fn counts_in_defaults(controller: &Controller) -> bool {
        controller.counts_in_defaults()
    }

    /// Whether every member can keep an expiry and evaluate a condition on one.
    pub fn has_expiry_level(controller: &Controller) -> bool {
        controller.has_expiry_level()
    }

    /// The holder that probably orders the conditional writes of a database, unless it is unreachable.
    pub fn likely_decider(
        controller: &Controller,
        database: &crdt::DatabaseId,
    ) -> Option<kvdb_proto::PeerId> {
        controller.likely_decider(database)
    }
}

#[cfg(test)]
mod testing;

pub use barrier::{Durability, Outcome, UnconfirmedReason};
pub use controller::Controller;
pub use ids::{Epoch, Moment, StoreId};
pub use interface::{Input, Output};
pub use kvdb_proto::PeerId;
pub use registry::DatabaseSettings;
pub use wire::Refusal;
