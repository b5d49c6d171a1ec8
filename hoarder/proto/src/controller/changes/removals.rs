//! Decides whether a member may be stopped or forgotten, and forgets it.
//!
//! Each request waits for a new registry sync, and counts only the members that responded to it. The failure detector would
//! still count a member that has just died.

use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use super::{Changes, Proposal};
use crate::controller::context::Context;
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

#[derive(Debug)]
struct Removal {
    token: u64,
    request: Request,
    peer: PeerId,
    deadline: Moment,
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
    /// Queues a request whose result is an [`Output::Record`] with `token`.
    pub(crate) fn request(
        &mut self,
        changes: &mut Changes,
        token: u64,
        request: Request,
        peer: PeerId,
        deadline: Moment,
        now: Moment,
    ) {
        let round = changes.sync.want_next();
        let until = now + RESPONSE_TIMEOUT;
        let phase = Phase::Syncing { round, until };
        self.0.push(Removal {
            token,
            request,
            peer,
            deadline,
            phase,
        });
    }

    pub(crate) fn written(&mut self, cx: &mut Context, write: u64, succeeded: bool) {
        self.0.retain_mut(|removal| {
            if removal.phase != Phase::Writing(write) {
                return true;
            }
            removal.phase = Phase::Retiring;
            if !succeeded {
                cx.out
                    .push(Output::Record(removal.token, Err(RegistryError::Unknown)));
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
            let is_forgotten = cx.registry.forgotten().contains(&removal.peer);
            let outcome = match removal.phase {
                Phase::Syncing { .. } if is_forgotten => {
                    Some(Ok(Proposal::Redundant(RegistryError::NotThere)))
                }
                Phase::Retiring if is_forgotten => {
                    Some(Ok(Proposal::Write(RecordDone::Changed, Vec::new())))
                }
                Phase::Syncing { .. } if cx.last >= removal.deadline => {
                    Some(Err(RegistryError::NotReady))
                }
                Phase::Writing(_) if cx.last >= removal.deadline => {
                    Some(Err(RegistryError::Unknown))
                }
                Phase::Retiring if cx.last >= removal.deadline => {
                    Some(Err(RegistryError::Retiring))
                }
                Phase::Syncing { round, until } if !is_writing => removal
                    .judge(cx, databases, changes, round, until)
                    .transpose(),
                _ => None,
            };
            is_writing |= matches!(removal.phase, Phase::Writing(_));
            outcome
                .map(|outcome| changes.submit(cx, removal.token, removal.deadline, outcome))
                .is_none()
        });
    }
}

impl Removal {
    /// Decides the request once the registry sync is complete, and may start the write that removes the member. Returns `None` while the
    /// request is still in progress.
    fn judge(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        changes: &Changes,
        round: u64,
        until: Moment,
    ) -> Result<Option<Proposal>, RegistryError> {
        let peer = self.peer;
        let view = View { cx, databases };
        let sync = &changes.sync;
        let is_up = |member: &PeerId| {
            cx.membership.is_member(member)
                && (*member == cx.me || sync.has_responded(member, round))
        };
        if sync.done < round || (cx.last < until && !cx.membership.live().iter().all(is_up)) {
            return Ok(None);
        }
        if !cx.is_member() {
            return Err(RegistryError::NotReady);
        }
        if !cx.membership.is_member(&peer) || (peer == cx.me && self.request == Request::Forget) {
            return Err(RegistryError::NotThere);
        }
        let mut all = cx
            .registry
            .all()
            .map(|(id, _)| id)
            .filter(|id| cx.configuration(id).is_voter(&peer));
        let remains = |member: &PeerId| *member != peer && is_up(member);
        if self.request == Request::CanStop {
            let has_caught_up = |member: &PeerId, id: &DatabaseId| {
                if *member == cx.me {
                    !view.is_catching_up(id)
                } else {
                    sync.has_caught_up(member) || cx.predates_agreed_voters(member)
                }
            };
            return match all.find(|id| {
                let is_sound = |holder: &PeerId| cx.impairments.of(holder, id).is_none();
                view.survives(id, |holder| {
                    remains(holder) && has_caught_up(holder, id) && is_sound(holder)
                })
                .is_none()
            }) {
                Some(database) => Err(RegistryError::NeededHolder { database }),
                None if !cx.membership.is_share(majority, remains) => {
                    Err(RegistryError::NoMajority)
                }
                None => Ok(Some(Proposal::Write(RecordDone::Compared, Vec::new()))),
            };
        }
        if !cx.stays(&peer) && cx.membership.is_share(majority, is_up) && is_up(&peer) {
            self.phase = Phase::Retiring;
            return Ok(None);
        }
        // Retiring a member by agreement needs a majority. With only half of the members up, the member is forgotten directly, trusting the
        // operator that it has stopped.
        let retires = cx.agrees_on_voters() && cx.membership.is_share(majority, is_up);
        if !cx.agrees_on_voters() && is_up(&peer) && all.next().is_some() {
            return Err(RegistryError::Outdated);
        }
        let stays = |member: &PeerId| *member != peer && cx.stays(member);
        let keeps_majority = |set: &Voters| {
            set.count(|voter| stays(voter) && is_up(voter)) >= majority(set.count(stays))
        };
        let all_started = Voters::majority(cx.membership.voters().copied());
        if !(cx.fleet.sets().all(keeps_majority) || (retires && keeps_majority(&all_started))) {
            return Err(RegistryError::NoMajority);
        }
        if let Some(database) = all.find(|id| is_needed(view, &peer, id, retires, is_up)) {
            return Err(RegistryError::NeededHolder { database });
        }
        drop(all);
        let key = if retires {
            retiring_key(&peer)
        } else {
            forgotten_key(&peer)
        };
        let entry = key.map(|key| (key, Some(encode_number(0))));
        self.phase = Phase::Writing(cx.out.write_registry(Vec::from_iter(entry)));
        Ok(None)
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
