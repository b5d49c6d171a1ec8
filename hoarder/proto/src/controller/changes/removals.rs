//! Forgetting members, one at a time, and only if no quorum needs them.
//!
//! Each request waits for a new registry sync, and counts only the members that responded to it. The failure detector would
//! still count a member that has just died.

use std::collections::VecDeque;
use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::Impact;

use super::{Changes, Proposal};
use crate::controller::context::Context;
use crate::interface::{RecordDone, RegistryError};
use crate::registry::{Claim, Live, encode_number, forgotten_key};
use crate::{Durability, Moment, Output};

/// How long a live member may take to respond before it counts as down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Removal {
    token: u64,
    peer: PeerId,
    deadline: Moment,
    phase: Phase,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Queued,
    /// Waits for this round of the registry sync, and for slow members until this time.
    Syncing {
        round: u64,
        until: Moment,
    },
    Submitted,
}

/// The requests to forget a member, in the order of arrival.
#[derive(Debug, Default)]
pub(crate) struct Removals(VecDeque<Removal>);

impl Removals {
    /// Queues a request whose result is an [`Output::Record`] with `token`.
    pub(crate) fn request(&mut self, token: u64, peer: PeerId, deadline: Moment) {
        self.0.push_back(Removal {
            token,
            peer,
            deadline,
            phase: Phase::Queued,
        });
    }

    pub(crate) fn advance(&mut self, cx: &mut Context, changes: &mut Changes, now: Moment) {
        self.0.retain(|it| {
            let is_late = now >= it.deadline && it.phase != Phase::Submitted;
            if is_late {
                let refusal = Err(RegistryError::NotReady);
                cx.out.push(Output::Record(it.token, refusal));
            }
            !is_late
        });
        while let Some(first) = self.0.front_mut() {
            let proposal = match first.phase {
                Phase::Submitted if changes.is_pending(first.token) => return,
                Phase::Submitted => {
                    self.0.pop_front();
                    continue;
                }
                _ if cx.registry.forgotten().contains(&first.peer) => {
                    Ok(Proposal::Redundant(RegistryError::NotThere))
                }
                Phase::Queued => {
                    let round = changes.sync.next();
                    let until = now + RESPONSE_TIMEOUT;
                    first.phase = Phase::Syncing { round, until };
                    return changes.sync.want(round);
                }
                Phase::Syncing { round, until } => {
                    let is_up = |it: &PeerId| {
                        cx.membership.is_member(it)
                            && (*it == cx.me || changes.sync.has_responded(it, round))
                    };
                    let awaits_member = now < until && !cx.membership.live().iter().all(is_up);
                    if changes.sync.done < round || awaits_member {
                        return;
                    }
                    propose(cx, first.peer, is_up)
                }
            };
            changes.submit(cx, first.token, first.deadline, proposal);
            first.phase = Phase::Submitted;
        }
    }
}

fn propose(
    cx: &Context,
    peer: PeerId,
    is_up: impl Fn(&PeerId) -> bool + Copy,
) -> Result<Proposal, RegistryError> {
    if !cx.membership.is_member(&peer) || peer == cx.me {
        return Err(RegistryError::NotThere);
    }
    if !cx.membership.is_majority_without(&peer, is_up) {
        return Err(RegistryError::NoMajority);
    }
    let mut all = cx.registry.all();
    if let Some((database, _)) = all.find(|(id, live)| is_needed(cx, &peer, id, live, is_up)) {
        return Err(RegistryError::NeededHolder { database });
    }
    let key = forgotten_key(&peer);
    Proposal::put(RecordDone::Changed, key, encode_number(0), Vec::new())
}

/// Whether the member is a holder, and the other holders that are up are no read quorum: it may then have the only copy of a
/// confirmed write. A member that accepts writes must also leave a write quorum; one that is down or full confirms none anyway.
fn is_needed(
    cx: &Context,
    peer: &PeerId,
    database: &DatabaseId,
    live: &Live<'_>,
    is_up: impl Fn(&PeerId) -> bool,
) -> bool {
    // A wiped member registers its new store before it has rewritten all its claims.
    let has_copy = |holder: &PeerId, claim: &Claim| {
        let registered = cx.registry.store(holder);
        claim.was_ready && registered.is_none_or(|it| it.store == claim.store)
    };
    let claims = cx.registry.claims(database);
    let others = claims.iter().filter_map(|(holder, claim)| {
        (holder != peer && is_up(holder) && has_copy(holder, claim)).then_some(holder)
    });
    let accepts_writes = |holder: &&PeerId| {
        let impairment = cx.impairments.of(holder, database);
        is_up(holder) && impairment.is_none_or(|it| it.impact < Impact::Full)
    };
    let write_quorum = match live.settings.durability {
        Durability::Require(quorum) if accepts_writes(&peer) => usize::from(quorum),
        _ => 0,
    };
    claims.get(peer).is_some_and(|claim| claim.ever_ready)
        && (others.clone().count() < cx.read_quorum(database)
            || others.filter(accepts_writes).count() < write_quorum)
}
