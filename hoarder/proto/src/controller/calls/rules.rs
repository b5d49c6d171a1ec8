//! What a call needs before it may reach the store. These functions change nothing.

use crdt::mutation::Defect;
use crdt::{DatabaseId, WriteRefusal};
use kvdb_proto::health::internal::Impact;

use super::quorum::Need;
use crate::Moment;
use crate::barrier::{Durability, Refused, UnconfirmedReason, admit};
use crate::controller::context::Leases;
use crate::controller::holdings::{Obstacles, View};
use crate::limits::MAX_REROUTED_BYTES;
use crate::registry::RETRIES_LEVEL;
use crate::routing::Call;
use crate::wire::{Answer, Code, Operation, Refusal};

/// What a holder does with a call that is routed to it.
pub(crate) enum Admission {
    /// Serve the call, after this quorum check, if any.
    Serve(Option<Need>),
    /// Hold the call until this node reaches enough holders.
    Wait,
    /// Forward the call to a holder that may reach more holders.
    Detour,
    Refuse(Refused),
}

/// Whether the operation is a write that no holder may commit without a write quorum.
pub(crate) fn needs_quorum(view: View<'_>, database: &DatabaseId, operation: &Operation) -> bool {
    let &Operation::Write {
        attempt: false,
        durability,
        ..
    } = operation
    else {
        return false;
    };
    matches!(
        view.durability(database, durability),
        Durability::Require(needed) if needed >= view.databases.write_quorum(database)
    )
}

/// Marks a write as conditional so that agreement orders it, provided that it needs a quorum anyway.
pub(crate) fn require_agreement(view: View<'_>, database: &DatabaseId, operation: &mut Operation) {
    if needs_quorum(view, database, operation)
        && !Defect::DeleteUnordered.is_active()
        && let Operation::Write { conditional, .. } = operation
    {
        *conditional = true;
    }
}

/// Whether the operation is a plain write that no other plain attempt of its request may follow. See `docs/design/retries.md`.
pub(crate) fn is_only_attempt(
    view: View<'_>,
    database: &DatabaseId,
    operation: &Operation,
) -> bool {
    matches!(operation, Operation::Write { conditional, .. } if !conditional)
        && needs_quorum(view, database, operation)
        && view.cx.supports(RETRIES_LEVEL)
}

/// Whether a refusal that the holders have agreed on also stops the request's attempts that are still in flight. Only a failed condition
/// leaves a request record, and only an attempt that needs a quorum is sure to find that record.
pub(super) fn is_final(view: View<'_>, call: &Call, refusal: &Answer) -> bool {
    needs_quorum(view, &call.database, &call.operation)
        && matches!(
            Refusal::decode(refusal.payload.clone()),
            Ok(Refusal::Write(WriteRefusal::Condition { .. }))
        )
}

/// Marks a delete that found nothing as unconfirmed if an earlier attempt may still arrive. In format version 1, such a delete leaves no
/// request record that would stop that attempt.
pub(super) fn qualify_empty_delete(
    view: View<'_>,
    call: &Call,
    code: Code,
    answer: &mut Answer,
) -> Code {
    if view.cx.is_upgraded_to_format_2
        || code != Code::Done
        || answer.dot.is_some()
        || !call.may_be_written_late()
    {
        return code;
    }
    answer.reason = Some(UnconfirmedReason::Deadline);
    match view.durability(&call.database, call.durability()) {
        Durability::Require(_) => Code::Unconfirmed,
        _ => code,
    }
}

pub(super) struct Rules<'a> {
    pub(super) view: View<'a>,
    pub(super) leases: &'a Leases,
}

impl Rules<'_> {
    pub(super) fn admission(&self, call: &Call, is_stale_copy: bool, now: Moment) -> Admission {
        if let Err(refused) = self.can_confirm(call, now) {
            return Admission::Refuse(refused);
        }
        let view = self.view;
        let database = &call.database;
        Admission::Serve(match call.operation {
            _ if is_stale_copy => None,
            Operation::Read {
                confirmed: true, ..
            } => Some(Need::Unleased),
            Operation::Read { stale, .. } => {
                (!stale && !Defect::ReadSkipsQuorum.is_active()).then_some(Need::Required)
            }
            Operation::Write {
                durability,
                attempt,
                ..
            } => {
                let durability = view.durability(database, durability);
                let is_strict = matches!(durability, Durability::Require(_)) && !attempt;
                let needed = usize::from(durability.needed());
                let reachable = view.reachable_holders(database);
                if is_strict && reachable < needed {
                    let may_move = call.may_forward() && !call.is_unable();
                    let is_link_cut = reachable > 1 && view.serving(database).len() >= needed;
                    return if may_move && is_link_cut {
                        Admission::Detour
                    } else {
                        Admission::Wait
                    };
                }
                let quorum = view
                    .cx
                    .registry
                    .live(database)
                    .map_or(1, |live| live.settings.write_quorum())
                    .min(view.databases.write_quorum(database));
                let is_promised = durability != Durability::Local && durability.needed() >= quorum;
                let need = if is_strict {
                    Need::Required
                } else {
                    Need::BestEffort
                };
                (is_promised && !Defect::WriteSkipsQuorum.is_active()).then_some(need)
            }
        })
    }

    /// Refuses a write that has no prospect of being confirmed.
    pub(super) fn can_confirm(&self, call: &Call, now: Moment) -> Result<(), Refused> {
        let Operation::Write {
            durability,
            attempt,
            ..
        } = call.operation
        else {
            return Ok(());
        };
        let view = self.view;
        let database = &call.database;
        let durability = view.durability(database, durability);
        let ready = view.able(database, now);
        let joining = if attempt || ready >= usize::from(durability.needed()) {
            usize::from(attempt)
        } else {
            view.prospects(database, now)
        };
        // A lower N applies at once, but the lower W only once it is agreed, so W can briefly exceed N.
        let holders = view.databases.holders_of(database);
        let holders = holders.max(view.databases.write_quorum(database));
        admit(
            durability,
            holders,
            ready,
            joining,
            view.cx.barrier.waiting(database),
        )
    }

    /// Whether a read lease may replace the call's quorum check. A lease covers only confirmed writes. Conditional and forwarded writes
    /// that agreement does not decide need a real round, which also finds unconfirmed attempts and leaves time for a withdrawal.
    pub(super) fn may_use_read_lease(&self, call: &Call) -> bool {
        !call.is_write()
            || (call.may_forward() && !call.is_conditional())
            || self.needs_agreement(call)
    }

    /// Whether a commit at another holder can take the place of a write's quorum check. Only the first attempt is delegated.
    pub(super) fn may_delegate(&self, call: &Call) -> bool {
        let Operation::Write {
            durability,
            conditional: false,
            payload,
            ..
        } = &call.operation
        else {
            return false;
        };
        let cx = self.view.cx;
        let database = &call.database;
        // This node confirms only once it has the block, which a full disk may refuse.
        let own = cx.impairments.of(&cx.me, database);
        cx.is_upgraded_to_format_2
            && own.is_none_or(|it| it.impact < Impact::Full)
            && !cx.clock.is_disputed()
            && cx.read_quorum(database) <= 2
            && !cx.debts.owes_sync(database)
            && cx.configuration(database).next.is_none()
            && call.may_forward()
            && !call.unknown
            && !call.was_delegated
            && payload.len() <= MAX_REROUTED_BYTES
            && self.view.durability(database, *durability).needed() > 1
    }

    /// Whether a call is decided by agreement. While too few holders are reachable, a conditional write that asks for less than the write
    /// quorum skips agreement, and its condition is evaluated on one holder's copy.
    pub(super) fn needs_agreement(&self, call: &Call) -> bool {
        let view = self.view;
        let database = &call.database;
        call.is_conditional()
            && view.cx.is_upgraded_to_format_2
            && (needs_quorum(view, database, &call.operation)
                || view.has_quorum(database, |_| true))
    }

    /// Whether a local client's write must wait for a registry lease before it is forwarded, since the holder cannot check whether its
    /// credential was revoked. A member that reaches too few others for a lease does not wait.
    ///
    /// The lease must cover the start of the wait, not its end: over a link whose round trip exceeds the lease period, every lease has
    /// expired by the time it arrives.
    pub(super) fn may_miss_revocation(&self, call: &Call, now: Moment) -> bool {
        let cx = self.view.cx;
        let database = &call.database;
        if !call.is_write() || !call.may_forward() || cx.registry.access().is_empty() {
            return false;
        }
        let since = call.awaits_lease_since.unwrap_or(now);
        !self.leases.covers(cx, database, since)
            && Leases::can_grant(cx, database, |peer| cx.is_reachable(peer))
    }

    /// The impairment that rules out a call. A retry of a recorded request needs no space for values.
    pub(super) fn obstacle(&self, call: &Call) -> Option<Impact> {
        if self.view.cx.impairments.is_empty() {
            return None;
        }
        let impact = Obstacles(self.view).blocking(&call.database, &call.operation)?;
        if impact > Impact::Behind || !call.is_recorded {
            return Some(impact);
        }
        // A conditional write's proposal must still be stored by a quorum.
        Obstacles(self.view)
            .blocking_deletes(&call.database)
            .filter(|_| call.is_conditional())
    }
}
