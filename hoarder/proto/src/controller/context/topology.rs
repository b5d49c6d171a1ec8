//! The inputs of placement: which members can hold data, which are only briefly absent, and which cannot reach each other.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use crate::StoreId;
use crate::links::MemberPair;
use crate::names::Zone;
use crate::placement;
use crate::registry::Registry;

/// A snapshot of the inputs of placement. When it changes, every database is reconciled.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Topology {
    pub(crate) live: BTreeSet<PeerId>,
    /// Live members that accept databases, with their weights.
    pub(crate) candidates: BTreeMap<PeerId, u64>,
    pub(crate) absent: BTreeMap<PeerId, AbsentMember>,
    pub(crate) cuts: BTreeSet<MemberPair>,
    pub(crate) zones: BTreeMap<PeerId, Zone>,
    /// The registered stores of the live members.
    pub(crate) stores: Vec<Option<StoreId>>,
    pub(crate) retiring: BTreeSet<PeerId>,
    pub(crate) has_agreed_voters: bool,
    pub(crate) may_move: bool,
    pub(crate) problem: Option<&'static str>,
}

/// A member that is down and expected back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AbsentMember {
    pub(crate) weight: u64,
    pub(crate) absence: Absence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absence {
    /// Probably a restart: the member keeps all its databases.
    Brief,
    /// The member keeps only the databases that have a write quorum without it.
    Long,
}

impl Topology {
    /// The members that should hold a database.
    ///
    /// An absent holder keeps its place for a while, so that a restart copies nothing. If every holder must acknowledge writes and
    /// two of them cannot reach each other, the next member is added.
    pub(crate) fn desired(
        &self,
        registry: &Registry,
        database: &DatabaseId,
        holders: u8,
        quorum: u8,
    ) -> Vec<PeerId> {
        let Self {
            live,
            candidates,
            absent,
            cuts,
            zones,
            ..
        } = self;

        let draw = registry.draw(database);
        let claims = registry.claims(database);
        let voters = registry.holders(database);
        let former = voters
            .configuration
            .current
            .peers
            .iter()
            .filter(|peer| voters.has_copy(peer));
        let present = former
            .clone()
            .filter(|peer| live.contains(peer) && !absent.contains_key(peer))
            .count();
        let declined = registry.declined(database);
        let mut eligible = candidates.clone();
        eligible.retain(|peer, _| !declined.contains(peer));
        // A surplus copy, such as the creator's, can bring the count to N although placement did not choose it. The absent holder must then
        // keep its place too, or placement would start a new copy.
        let would_copy = former.clone().any(|peer| absent.contains_key(peer))
            && former
                .clone()
                .filter(|peer| eligible.contains_key(peer))
                .count()
                >= usize::from(holders)
            && placement::spread(draw, &eligible, zones, holders)
                .iter()
                .any(|peer| !claims.contains_key(peer));
        if present < usize::from(holders) || would_copy {
            eligible.extend(
                former
                    .filter(|peer| !declined.contains(peer))
                    .filter_map(|peer| {
                        let AbsentMember { weight, absence } = absent.get(peer)?;
                        (*absence == Absence::Brief || present >= usize::from(quorum))
                            .then_some((*peer, *weight))
                    }),
            );
        }
        let desired = placement::spread(draw, &eligible, zones, holders);
        if quorum == holders
            && cuts
                .iter()
                .any(|cut| desired.contains(&cut.low) && desired.contains(&cut.high))
        {
            return placement::spread(draw, &eligible, zones, holders + 1);
        }
        desired
    }
}
