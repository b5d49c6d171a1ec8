//! Decides which writer a ticket's bearer asks for admission, and when.
//!
//! **The rule.** The bearer first asks every writer that the ticket names whether the ticket was revoked. It asks for admission only once
//! all have responded, or 3 s after the first response. A revoked ticket therefore admits nobody if a named writer that knows of the
//! revocation responds within 3 s. Asking for admission at once and discarding it later would not do: the writer's roster would already
//! list the bearer.
//!
//! Only a ticket with a [voucher](super::Voucher) names several writers.
//!
//! The writers that have responded are then asked one at a time, the issuer first. The first to admit or refuse the bearer decides.

#[cfg(test)]
mod tests;

use crdt::DatabaseName;
use crdt::internal::Flaw;
use kvdb_proto::PeerId;
use kvdb_proto::replication::Moment;

use super::{
    GroupError, Redeemer, Request, Response, Ticket, TicketAdmission, TicketReach, TicketRefusal,
};

/// How long a bearer tries. It is below the clients' timeouts.
pub const REDEEM_TIMEOUT: Moment = Moment::from_secs(15);
/// How long a silent writer holds up the others, in each of the two rounds.
const RESPONSE_TIMEOUT: Moment = Moment::from_secs(3);

/// One attempt to redeem a ticket. All times count from the start of the attempt.
#[derive(Debug)]
pub struct Redemption {
    database: DatabaseName,
    issuer: PeerId,
    /// Asks whether the ticket was revoked.
    inquiry: Request,
    /// In the order in which they are asked for admission.
    writers: Vec<NamedWriter>,
    first_response: Option<Moment>,
    /// What to report if no writer decides.
    cause: String,
    outcome: Option<Result<TicketAdmission, GroupError>>,
}

#[derive(Debug)]
struct NamedWriter {
    redeemer: Redeemer,
    phase: WriterPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriterPhase {
    Unasked,
    /// It has yet to say whether the ticket was revoked.
    Inquiring,
    /// It may be asked for admission.
    Ready,
    /// It was asked for admission at this time.
    Redeeming(Moment),
    /// It has left the decision to the others.
    Abstained,
}

/// What the driver does next.
#[derive(Debug)]
pub enum RedemptionStep {
    /// Repeat this request in the background until the writer responds, and pass the response to [`Redemption::responded`].
    Ask(Redeemer),
    /// Wait for a response, at most until this time.
    Wait(Moment),
    /// Drop the outstanding requests.
    Done(Result<TicketAdmission, GroupError>),
}

impl Redemption {
    /// Begins to redeem a ticket that has no [enclosed](TicketAdmission::enclosed) admission.
    ///
    /// # Errors
    /// The ticket has no address.
    pub fn new(ticket: &Ticket, me: &PeerId) -> Result<Self, GroupError> {
        let redeemers = Redeemer::all(ticket, me);
        // A single writer checks its revocations when it is asked for admission.
        let phase = if redeemers.len() == 1 {
            WriterPhase::Ready
        } else {
            WriterPhase::Unasked
        };
        let named = |redeemer| NamedWriter { redeemer, phase };
        Ok(Self {
            database: ticket.database.clone(),
            issuer: ticket.issuer,
            // Every writer, also of release 0.7.0, looks for a revocation before it checks a proof. It then refuses this one, which is
            // addressed to the bearer itself, so the request changes nothing.
            inquiry: Request::Redeem(ticket.group, ticket.secret.prove(me, me)),
            writers: redeemers.into_iter().map(named).collect(),
            first_response: None,
            cause: TicketReach::of(ticket)
                .ok_or(GroupError::Ticket)?
                .failure(Some(me)),
            outcome: None,
        })
    }

    /// The writers to which the driver may have to connect.
    pub fn writers(&self) -> impl Iterator<Item = PeerId> {
        self.writers.iter().map(|it| it.redeemer.peer)
    }

    /// Decides the next step.
    pub fn step(&mut self, now: Moment) -> RedemptionStep {
        if let Some(outcome) = &self.outcome {
            return RedemptionStep::Done(outcome.clone());
        }
        if now >= REDEEM_TIMEOUT {
            return RedemptionStep::Done(Err(self.unreachable()));
        }
        if let Some(writer) = first_in(&mut self.writers, WriterPhase::Unasked) {
            writer.phase = WriterPhase::Inquiring;
            return RedemptionStep::Ask(Redeemer {
                request: self.inquiry.clone(),
                ..writer.redeemer.clone()
            });
        }
        let awaited = self.writers.iter().map(|it| self.awaited_until(it.phase));
        let until = awaited.max().unwrap_or_default();
        match first_in(&mut self.writers, WriterPhase::Ready) {
            None => RedemptionStep::Wait(REDEEM_TIMEOUT),
            Some(_) if now < until => RedemptionStep::Wait(until.min(REDEEM_TIMEOUT)),
            Some(writer) => {
                writer.phase = WriterPhase::Redeeming(now);
                RedemptionStep::Ask(writer.redeemer.clone())
            }
        }
    }

    /// Until when a writer keeps the others from being asked for admission.
    fn awaited_until(&self, phase: WriterPhase) -> Moment {
        match phase {
            WriterPhase::Inquiring if Flaw::QuickestWriterDecides.is_active() => Moment::ZERO,
            WriterPhase::Inquiring if Flaw::SilentWriterAwaited.is_active() => REDEEM_TIMEOUT,
            // Counted from the first response, because the bearer's own link may be the slow one. The admission needs some time too.
            WriterPhase::Inquiring => (self.first_response.unwrap_or_default() + RESPONSE_TIMEOUT)
                .min(REDEEM_TIMEOUT.saturating_sub(RESPONSE_TIMEOUT)),
            WriterPhase::Redeeming(since) => since + RESPONSE_TIMEOUT,
            WriterPhase::Unasked | WriterPhase::Ready | WriterPhase::Abstained => Moment::ZERO,
        }
    }

    /// Handles the response to a [`RedemptionStep::Ask`].
    pub fn responded(&mut self, by: PeerId, response: Response, now: Moment) {
        let writer = self.writers.iter_mut().find(|it| it.redeemer.peer == by);
        let Some(writer) = writer.filter(|_| self.outcome.is_none()) else {
            return;
        };
        self.first_response.get_or_insert(now);
        let is_revoked = response == Response::Refused(TicketRefusal::Revoked);
        if writer.phase == WriterPhase::Inquiring && !is_revoked {
            writer.phase = WriterPhase::Ready;
            return;
        }
        writer.phase = WriterPhase::Abstained;
        match response {
            Response::Admitted(roster, target) => {
                self.outcome = Some(Ok(TicketAdmission { by, roster, target }));
            }
            Response::Refused(refusal) => self.outcome = Some(Err(refusal.into())),
            response => self.abstained(by, &response),
        }
    }

    fn abstained(&mut self, by: PeerId, response: &Response) {
        let name = &self.database;
        self.cause = match response {
            Response::Unavailable => {
                format!("the writer {by} cannot open its copy of {name}; see `kvdb status` there")
            }
            _ => format!(
                "the writer {by} cannot redeem the ticket for its issuer, because it has left, was restored, or has missed a change of the group; \
                 start the issuer, or get a ticket from another subscriber"
            ),
        };
        // Give up if the issuer cannot admit this node. Another writer would admit it, but without the writes that only the issuer has.
        if by == self.issuer {
            self.outcome = Some(Err(self.unreachable()));
        }
    }

    fn unreachable(&self) -> GroupError {
        GroupError::Unreachable {
            cause: self.cause.clone(),
        }
    }
}

fn first_in(writers: &mut [NamedWriter], phase: WriterPhase) -> Option<&mut NamedWriter> {
    writers.iter_mut().find(|it| it.phase == phase)
}
