//! Changes to the registry: each is validated into a [`Proposal`], written in one block, and confirmed by a majority.

pub(super) mod access;
pub(super) mod admin;
mod admission;
mod labels;
mod learners;
pub(super) mod partitions;
mod polls;
mod recovery;
mod removals;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use crdt::{Key, VersionVector};

use super::context::{Context, Impairments, RegistrySync};
use crate::interface::{RecordDone, RegistryError};
use crate::registry::{Entries, majority};
use crate::{Moment, Output};

pub use admission::Admission;
pub(super) use admission::{AdmissionCall, Admissions, invitations};
pub(super) use labels::Labels;
pub(super) use learners::{member_added, member_entries, update_voters};
pub(super) use polls::Polls;
pub(super) use recovery::{Recovery, is_reserved};
pub(super) use removals::{RemovalRequest, Removals, Request};

/// How long a change that is blocked by failed stores still waits for acknowledgements in flight.
const BLOCKED_GRACE: Duration = Duration::from_millis(500);

type Outcome = Result<RecordDone, RegistryError>;

/// The effect of a validated request.
#[derive(Debug)]
pub(crate) enum Proposal {
    /// Write the entries, if there are any, and report this result.
    Write(RecordDone, Entries),
    /// Write nothing, and report this result once a majority has stored the registry state on which it depends.
    Unchanged(RecordDone),
    /// Reject a change that is already in effect. The request may be the retry of an unconfirmed change, so the response waits until a
    /// majority has stored this node's registry state.
    Redundant(RegistryError),
}

impl Proposal {
    /// Writes one entry, and removes others in the same block.
    fn put(
        done: RecordDone,
        key: Option<Key>,
        value: Bytes,
        removed: Vec<Key>,
    ) -> Result<Self, RegistryError> {
        let put = (key.ok_or(RegistryError::NotThere)?, Some(value));
        let removed = removed.into_iter().map(|key| (key, None));
        Ok(Self::Write(
            done,
            [put].into_iter().chain(removed).collect(),
        ))
    }
}

/// A registry change or response that waits for other members.
#[derive(Debug)]
struct Change {
    token: u64,
    outcome: Outcome,
    deadline: Moment,
    until: Until,
}

/// What a response waits for.
#[derive(Debug)]
enum Until {
    /// The local write completes; replication follows.
    Written,
    /// A majority has this state on disk.
    Durable(VersionVector),
    /// This round of the registry sync is complete.
    Compared(u64),
}

/// The requests that wait for other members.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) sync: RegistrySync,
    pending: BTreeMap<u64, Change>,
}

impl Changes {
    /// Starts a change whose result is an [`Output::Record`] with `token`.
    pub(crate) fn submit(
        &mut self,
        cx: &mut Context,
        token: u64,
        deadline: Moment,
        proposal: Result<Proposal, RegistryError>,
    ) {
        let outcome = match proposal {
            Err(error) => return cx.out.push(Output::Record(token, Err(error))),
            Ok(Proposal::Redundant(error)) => Err(error),
            Ok(Proposal::Unchanged(done)) => Ok(done),
            Ok(Proposal::Write(done, entries)) if entries.is_empty() => Ok(done),
            Ok(Proposal::Write(..))
                if !cx.is_member() || Impairments::refuses_registry(cx, &cx.me) =>
            {
                return cx
                    .out
                    .push(Output::Record(token, Err(RegistryError::NotReady)));
            }
            Ok(Proposal::Write(done, entries)) => {
                let change = Change {
                    token,
                    outcome: Ok(done),
                    deadline,
                    until: Until::Written,
                };
                self.pending.insert(cx.out.write_registry(entries), change);
                return;
            }
        };
        let until = Until::Durable(cx.registry_merged.clone());
        self.pending.insert(
            cx.out.id(),
            Change {
                token,
                outcome,
                deadline,
                until,
            },
        );
        self.advance(cx, cx.last);
    }

    /// Responds to `token` after a new registry sync. The synced members intersect every majority, so the sync finds all confirmed changes.
    pub(crate) fn await_sync(&mut self, cx: &mut Context, token: u64, deadline: Moment) {
        let round = self.sync.next();
        let change = Change {
            token,
            outcome: Ok(RecordDone::Compared),
            deadline,
            until: Until::Compared(round),
        };
        self.pending.insert(cx.out.id(), change);
        self.sync.want(round);
    }

    /// Handles the end of a registry write. `mark` is a version that includes the write, or `None` if it failed.
    pub(crate) fn written(&mut self, cx: &mut Context, number: u64, mark: Option<VersionVector>) {
        if let Some(mark) = mark {
            self.pending
                .entry(number)
                .and_modify(|change| change.until = Until::Durable(mark));
        } else if let Some(change) = self.pending.remove(&number) {
            cx.out
                .push(Output::Record(change.token, Err(RegistryError::Unknown)));
        }
    }

    /// Responds to the requests that are complete or past their deadline.
    pub(crate) fn advance(&mut self, cx: &mut Context, now: Moment) {
        self.pending.retain(|_, change| {
            let is_blocked = match &change.until {
                Until::Written => false,
                Until::Durable(mark) => lacks_majority(cx, mark),
                Until::Compared(_) => self.sync.is_blocked(cx),
            };
            if is_blocked {
                change.deadline = change.deadline.min(now + BLOCKED_GRACE);
            }
            let outcome = match &change.until {
                Until::Durable(mark) if cx.is_durable(mark) => change.outcome,
                // A majority of the old members suffices, because the new member starts only after this response.
                Until::Durable(mark)
                    if change.outcome == Ok(RecordDone::Added)
                        && cx
                            .membership
                            .is_share_of_old(majority, |peer| cx.has_registry(peer, mark)) =>
                {
                    change.outcome
                }
                Until::Compared(round) if self.sync.done >= *round => change.outcome,
                _ if now < change.deadline => return true,
                Until::Compared(_) => Err(RegistryError::NotReady),
                Until::Written | Until::Durable(_) => Err(RegistryError::Unconfirmed),
            };
            cx.out.push(Output::Record(change.token, outcome));
            false
        });
    }
}

/// Whether failed stores, alone or with dead members, keep this state from reaching a majority.
fn lacks_majority(cx: &Context, mark: &VersionVector) -> bool {
    cx.membership
        .voters()
        .any(|peer| Impairments::refuses_registry(cx, peer))
        && !cx.membership.is_share(majority, |peer| {
            cx.has_registry(peer, mark)
                || !(Impairments::refuses_registry(cx, peer) || cx.is_gone(peer, cx.last))
        })
}
