//! Decides whether a member may be stopped or forgotten, and forgets it.
//!
//! Each request waits for a new registry sync, and counts only the members that responded to it. The failure detector would
//! still count a member that has just died.

use std::time::Duration;

use crdt::{DatabaseId, Key};
use kvdb_proto::PeerId;

use super::{Changes, Proposal};
use crate::controller::context::{Context, RegistrySync};
use crate::controller::holdings::{Databases, View};
use crate::interface::{RecordDone, RegistryError};
use crate::registry::{Voters, encode_number, forgotten_key, majority, retiring_key};
use crate::{Moment, Output};

/// How long a live member may take to respond before it counts as down. Longer than [`crate::limits::LONG_PAUSE`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    CanStop,
    Forget,
}

/// An operator's request about one member. Its result is an [`Output::Record`] with `token`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemovalRequest {
    pub(crate) token: u64,
    pub(crate) kind: Request,
    pub(crate) peer: PeerId,
    pub(crate) deadline: Moment,
}

#[derive(Debug)]
struct Removal {
    request: RemovalRequest,
    phase: Phase,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    /// Waits for registry sync `round`, and until `until` for live members that are slow to respond.
    Syncing { round: u64, until: Moment },
    /// Waits for the registry write with this token, which marks the member as retiring or forgotten. Other requests wait meanwhile, so
    /// that they do not count on that member.
    Writing(u64),
    /// Waits until the member is forgotten.
    Retiring,
}

/// The requests, in the order of arrival.
#[derive(Debug, Default)]
pub(crate) struct Removals(Vec<Removal>);

impl Removals {
    pub(crate) fn request(&mut self, changes: &mut Changes, request: RemovalRequest, now: Moment) {
        let round = changes.sync.want_next();
        let until = now + RESPONSE_TIMEOUT;
        let phase = Phase::Syncing { round, until };
        self.0.push(Removal { request, phase });
    }

    pub(crate) fn written(&mut self, cx: &mut Context, write: u64, succeeded: bool) {
        self.0.retain_mut(|removal| {
            if removal.phase != Phase::Writing(write) {
                return true;
            }
            removal.phase = Phase::Retiring;
            if !succeeded {
                cx.out.push(Output::Record(
                    removal.request.token,
                    Err(RegistryError::Unknown),
                ));
            }
            succeeded
        });
    }

    pub(crate) fn advance(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        changes: &mut Changes,
    ) {
        let mut is_writing = self
            .0
            .iter()
            .any(|removal| matches!(removal.phase, Phase::Writing(_)));
        self.0.retain_mut(|removal| {
            let RemovalRequest {
                token,
                peer,
                deadline,
                ..
            } = removal.request;
            let is_forgotten = cx.registry.forgotten().contains(&peer);
            let outcome = match removal.phase {
                Phase::Syncing { .. } if is_forgotten => {
                    Some(Ok(Proposal::Redundant(RegistryError::NotThere)))
                }
                Phase::Retiring if is_forgotten => {
                    Some(Ok(Proposal::Unchanged(RecordDone::Changed)))
                }
                Phase::Syncing { .. } if cx.last >= deadline => Some(Err(RegistryError::NotReady)),
                Phase::Writing(_) if cx.last >= deadline => Some(Err(RegistryError::Unknown)),
                Phase::Retiring if cx.last >= deadline => Some(Err(RegistryError::Retiring)),
                Phase::Syncing { round, until } if !is_writing => {
                    let view = View { cx, databases };
                    let sync = &changes.sync;
                    let roll_call = RollCall { view, sync, round };
                    if roll_call.is_complete(until) {
                        removal.decide(cx, databases, sync, round).transpose()
                    } else {
                        None
                    }
                }
                _ => None,
            };
            is_writing |= matches!(removal.phase, Phase::Writing(_));
            outcome
                .map(|outcome| changes.submit(cx, token, deadline, outcome))
                .is_none()
        });
    }
}

impl Removal {
    /// Decides the request after registry sync `round`, and may start the write that removes the member. Returns `None` while the request
    /// is still in progress.
    fn decide(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        sync: &RegistrySync,
        round: u64,
    ) -> Result<Option<Proposal>, RegistryError> {
        let RemovalRequest { kind, peer, .. } = self.request;
        if !cx.is_member() {
            return Err(RegistryError::NotReady);
        }
        if !cx.membership.is_member(&peer) {
            return Err(RegistryError::NotThere);
        }
        let view = View { cx, databases };
        let roll_call = RollCall { view, sync, round };
        match kind {
            Request::CanStop => {
                roll_call.can_stop(&peer)?;
                Ok(Some(Proposal::Unchanged(RecordDone::Compared)))
            }
            Request::Forget => {
                self.phase = match roll_call.plan_forget(&peer)? {
                    ForgetPlan::AwaitRetirement => Phase::Retiring,
                    ForgetPlan::Retire => mark(cx, retiring_key(&peer)),
                    ForgetPlan::ForgetDirectly => mark(cx, forgotten_key(&peer)),
                };
                Ok(None)
            }
        }
    }
}

/// Starts the registry write that marks a member as retiring or forgotten.
fn mark(cx: &mut Context, key: Option<Key>) -> Phase {
    let entry = key.map(|key| (key, Some(encode_number(0))));
    Phase::Writing(cx.out.write_registry(Vec::from_iter(entry)))
}

/// How a member is forgotten.
#[derive(Debug, Clone, Copy)]
enum ForgetPlan {
    /// The member is retiring already.
    AwaitRetirement,
    /// The voters agree on its removal first.
    Retire,
    /// The member is forgotten without agreement.
    ForgetDirectly,
}

/// The fleet according to one round of the registry sync: a member is up if it responded.
#[derive(Clone, Copy)]
struct RollCall<'a> {
    view: View<'a>,
    sync: &'a RegistrySync,
    round: u64,
}

impl RollCall<'_> {
    fn is_up(self, member: &PeerId) -> bool {
        let cx = self.view.cx;
        cx.membership.is_member(member)
            && (*member == cx.me || self.sync.has_responded(member, self.round))
    }

    /// Whether the round is complete, and every live member has responded or had the time to.
    fn is_complete(self, until: Moment) -> bool {
        let cx = self.view.cx;
        self.sync.done >= self.round
            && (cx.last >= until || cx.membership.live().iter().all(|member| self.is_up(member)))
    }

    fn databases_with_voter(self, peer: &PeerId) -> impl Iterator<Item = DatabaseId> {
        let cx = self.view.cx;
        let all = cx.registry.all().map(|(id, _)| id);
        all.filter(move |id| cx.configuration(id).is_voter(peer))
    }

    /// Checks that every database and the registry keep their quorums while `peer` is down.
    fn can_stop(self, peer: &PeerId) -> Result<(), RegistryError> {
        let Self { view, sync, .. } = self;
        let cx = view.cx;
        let remains = |member: &PeerId| member != peer && self.is_up(member);
        let has_caught_up = |member: &PeerId, id: &DatabaseId| {
            if *member == cx.me {
                !view.is_catching_up(id)
            } else {
                sync.has_caught_up(member) || cx.predates_agreed_voters(member)
            }
        };
        let loses_quorum = |id: &DatabaseId| {
            let is_sound = |holder: &PeerId| cx.impairments.of(holder, id).is_none();
            let serves =
                |holder: &PeerId| remains(holder) && has_caught_up(holder, id) && is_sound(holder);
            view.survives(id, serves).is_none()
        };
        if let Some(database) = self.databases_with_voter(peer).find(loses_quorum) {
            return Err(RegistryError::NeededHolder { database });
        }
        if !cx.membership.is_share(majority, remains) {
            return Err(RegistryError::NoMajority);
        }
        Ok(())
    }

    /// Checks that the fleet can do without `peer` for good, and chooses how to forget it.
    fn plan_forget(self, peer: &PeerId) -> Result<ForgetPlan, RegistryError> {
        let cx = self.view.cx;
        if *peer == cx.me {
            return Err(RegistryError::NotThere);
        }
        let is_up = |member: &PeerId| self.is_up(member);
        let has_majority = cx.membership.is_share(majority, is_up);
        if !cx.stays(peer) && has_majority && is_up(peer) {
            return Ok(ForgetPlan::AwaitRetirement);
        }
        // Retiring a member by agreement needs a majority. With only half of the members up, the member is forgotten directly, trusting the
        // operator that it has stopped.
        let retires = cx.agrees_on_voters() && has_majority;
        if !cx.agrees_on_voters() && is_up(peer) && self.databases_with_voter(peer).next().is_some()
        {
            return Err(RegistryError::Outdated);
        }
        let stays = |member: &PeerId| member != peer && cx.stays(member);
        let keeps_majority = |set: &Voters| {
            set.count(|voter| stays(voter) && is_up(voter)) >= majority(set.count(stays))
        };
        let all_started = Voters::majority(cx.membership.voters().copied());
        if !(cx.fleet.sets().all(keeps_majority) || (retires && keeps_majority(&all_started))) {
            return Err(RegistryError::NoMajority);
        }
        let needs_peer = |id: &DatabaseId| is_needed(self.view, peer, id, retires, is_up);
        if let Some(database) = self.databases_with_voter(peer).find(needs_peer) {
            return Err(RegistryError::NeededHolder { database });
        }
        Ok(if retires {
            ForgetPlan::Retire
        } else {
            ForgetPlan::ForgetDirectly
        })
    }
}

/// Whether the voter cannot be removed, because it may have the only copy of a confirmed write and cannot hand it off. A voter that accepts
/// writes must also leave enough others for a write quorum; a voter that is down or full confirms no writes anyway.
fn is_needed(
    view: View<'_>,
    peer: &PeerId,
    database: &DatabaseId,
    retires: bool,
    is_up: impl Fn(&PeerId) -> bool,
) -> bool {
    let cx = view.cx;
    let holders = view.cx.registry.holders(database);
    let has_copy = |member: &PeerId| cx.has_copy(database, member) || holders.is_starting(member);
    let accepts_writes = |member: &PeerId| is_up(member) && cx.accepts_writes(database, member);
    let can_hold = |member: &&PeerId| {
        let can_join = retires
            && cx.topology.candidates.contains_key(member)
            && !cx.registry.declined(database).contains(member);
        *member != peer
            && cx.stays(member)
            && (can_join || (holders.configuration.is_voter(member) && has_copy(member)))
    };
    let successors: Vec<_> = cx.membership.live().iter().filter(can_hold).collect();
    let writable = successors.iter().filter(|it| accepts_writes(it)).count();
    !holders
        .is_complete_with(|holder| is_up(holder) && has_copy(holder) && (retires || holder != peer))
        || successors.is_empty()
        || (accepts_writes(peer) && writable < view.required_holders(database).into())
}
