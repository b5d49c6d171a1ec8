//! Offer and commit: how a job takes effect once, although a sequencer on another member evaluates it.
//!
//! A sequencer commits a job only under an offer that the job's [`Ticket`] has accepted, and makes another offer only if that commit
//! can never happen. The last accepted offer is therefore the only one that may take effect.
//!
//! ```text
//! client's member                    decider
//! job ─────────────────────────────▶ read, evaluate
//! keep the replies ◀──────────────── offer: the replies, if request R commits
//! accept ──────────────────────────▶ commit R
//! reply ◀─────────────────────────── committed
//! ```
//!
//! A member that loses the decider accepts no more offers. If it has accepted one, it sends an empty write with the same request
//! id. The holders agree on one write for each id, so either R has committed and the kept replies are right, or R never will and
//! the job runs again. Without the offer, the member would know neither the id nor the replies; storing the replies instead would
//! put every returned value into the log.

use crdt::RequestId;

/// How often a round starts again after a conflict with another writer, before it is split.
const MAX_CONFLICTS: u8 = 3;

/// The replies that a job has if a write commits.
#[derive(Debug)]
pub struct Offer<R> {
    /// `None` if the write changes nothing.
    pub request: Option<RequestId>,
    /// The replies.
    pub output: R,
}

/// A sequencer's last word on a job.
#[derive(Debug, Clone)]
pub enum Verdict<E> {
    /// The last offer holds.
    Committed,
    /// The job had no effect, and may run elsewhere or once the time is known.
    Declined,
    /// The round has failed.
    Failed(E),
}

/// What a failed round means for its jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The write may take effect.
    Unknown,
    /// Another writer has changed a key that the round read.
    Conflict,
    /// One job may be the cause, and would fail at any member.
    Job,
    /// One job may be the cause, at this member.
    JobHere,
    /// The member is the cause.
    Member,
}

/// A job's state at its client's member.
#[derive(Debug)]
pub enum Ticket<R> {
    /// With the last accepted offer.
    Open(Option<Offer<R>>),
    /// It accepts no more offers.
    Closed,
}

/// What the client's member does once a ticket is closed.
#[derive(Debug)]
pub enum Resolution<R, E> {
    /// It sends these replies.
    Reply(R),
    /// The job has had no effect, and never will. It may run again.
    Again,
    /// The job has had no effect, and would fail again.
    Fail(E),
    /// It sends an empty write with this id. The replies hold if that returns a dot; otherwise the job may run again.
    Settle(RequestId, R),
}

impl<R> Ticket<R> {
    /// Returns whether the offer is accepted.
    pub fn accept(&mut self, offer: Offer<R>) -> bool {
        let Self::Open(accepted) = self else {
            return false;
        };
        *accepted = Some(offer);
        true
    }

    /// Refuses all later offers. Without a verdict, the sequencer is lost or late.
    pub fn close<E>(
        &mut self,
        verdict: Option<Verdict<E>>,
        fault: impl Fn(&E) -> Fault,
    ) -> Resolution<R, E> {
        let accepted = match std::mem::replace(self, Self::Closed) {
            Self::Open(accepted) => accepted,
            Self::Closed => None,
        };
        match verdict {
            Some(Verdict::Committed) => {
                return accepted.map_or(Resolution::Again, |it| Resolution::Reply(it.output));
            }
            Some(Verdict::Declined) => return Resolution::Again,
            Some(Verdict::Failed(error)) => match fault(&error) {
                Fault::Conflict | Fault::Job => return Resolution::Fail(error),
                Fault::JobHere | Fault::Member => return Resolution::Again,
                Fault::Unknown => {}
            },
            None => {}
        }
        match accepted {
            Some(Offer {
                request: Some(request),
                output,
            }) => Resolution::Settle(request, output),
            _ => Resolution::Again,
        }
    }
}

/// The jobs that a sequencer evaluates in order, and commits in one conditional write.
#[derive(Debug)]
pub struct Round<J> {
    /// The jobs.
    pub jobs: Vec<J>,
    conflicts: u8,
}

/// What follows a round that did not commit.
#[derive(Debug)]
pub enum Sequel<J> {
    /// These rounds evaluate the jobs again, and make new offers.
    Again(Vec<Round<J>>),
    /// The jobs end with the failure.
    Fail(Vec<J>),
}

impl<J> Round<J> {
    /// A first attempt.
    pub fn new(jobs: Vec<J>) -> Self {
        Self { jobs, conflicts: 0 }
    }

    /// Takes whether each job's ticket has accepted its offer.
    ///
    /// # Errors
    /// The write must not be committed, since it has the effects of these jobs, which have left the round and are declined.
    pub fn count_votes(&mut self, votes: impl IntoIterator<Item = bool>) -> Result<(), Vec<J>> {
        let mut votes = votes.into_iter();
        let declined = self.jobs.extract_if(.., |_| votes.next() != Some(true));
        let declined: Vec<_> = declined.collect();
        if declined.is_empty() && !self.jobs.is_empty() {
            return Ok(());
        }
        Err(declined)
    }

    /// Halves the round until the job that causes a failure is alone.
    pub fn failed(mut self, fault: Fault) -> Sequel<J> {
        match fault {
            Fault::Conflict if self.conflicts < MAX_CONFLICTS => {
                self.conflicts += 1;
                Sequel::Again(vec![self])
            }
            Fault::Conflict | Fault::Job | Fault::JobHere if self.jobs.len() > 1 => {
                let half = Self {
                    jobs: self.jobs.split_off(self.jobs.len() / 2),
                    conflicts: self.conflicts,
                };
                Sequel::Again(vec![self, half])
            }
            _ => Sequel::Fail(self.jobs),
        }
    }
}
