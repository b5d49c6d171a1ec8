//! The offer-and-commit protocol, which makes a job take effect once although a sequencer on another member evaluates it.
//!
//! A *job* is a client's command or transaction, and an *offer* gives the job's replies in case a certain write commits. A sequencer
//! commits a job only under an offer that the job's [`JobTicket`] has accepted, and makes another offer only if that commit can never happen.
//! The last accepted offer is therefore the only one that may take effect.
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

/// How many times a round is repeated after a conflict with another writer, before it is split.
const MAX_CONFLICTS: u8 = 3;

/// The replies that a job has if a write commits.
#[derive(Debug)]
pub struct Offer<R> {
    /// The request id of the write; `None` if the write changes nothing.
    pub request: Option<RequestId>,
    /// The replies.
    pub output: R,
}

/// A sequencer's final result for a job.
#[derive(Debug, Clone)]
pub enum Verdict<E> {
    /// The last accepted offer has taken effect.
    Committed,
    /// The job had no effect. It may run on another member, or once the fleet's time is known.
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
    /// One job may be the cause, but only at this member.
    JobHere,
    /// The member is the cause.
    Member,
}

/// A job's state at its client's member.
#[derive(Debug)]
pub enum JobTicket<R> {
    /// The ticket accepts offers. Contains the last accepted offer.
    Open(Option<Offer<R>>),
    /// The ticket accepts no more offers.
    Closed,
}

/// The action that the client's member takes once a ticket is closed.
#[derive(Debug)]
pub enum Resolution<R, E> {
    /// Send these replies.
    Reply(R),
    /// The job has had no effect, and never will. It may run again.
    Again,
    /// The job has had no effect, and would fail again.
    Fail(E),
    /// Send an empty write with this request id. If that returns a dot, the job has committed and the replies are valid; otherwise the job
    /// may run again.
    Settle(RequestId, R),
}

impl<R> JobTicket<R> {
    /// Returns whether the offer is accepted.
    pub fn accept(&mut self, offer: Offer<R>) -> bool {
        let Self::Open(accepted) = self else {
            return false;
        };
        *accepted = Some(offer);
        true
    }

    /// Closes the ticket, so that it refuses all later offers. `verdict` is `None` if the sequencer is unreachable or late.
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

/// The next step after a round that did not commit.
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

    /// Checks that every job's ticket has accepted its offer. `votes` has one entry for each job, in order.
    ///
    /// # Errors
    /// The write must not be committed, because it includes the effects of the returned jobs. Those have been removed from the round, and
    /// are declined. A round without jobs also fails.
    pub fn count_votes(&mut self, votes: impl IntoIterator<Item = bool>) -> Result<(), Vec<J>> {
        let mut votes = votes.into_iter();
        let declined = self.jobs.extract_if(.., |_| votes.next() != Some(true));
        let declined: Vec<_> = declined.collect();
        if declined.is_empty() && !self.jobs.is_empty() {
            return Ok(());
        }
        Err(declined)
    }

    /// Decides how to continue after a failure: retries a conflict, and halves the round until the job that causes the failure is alone.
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
