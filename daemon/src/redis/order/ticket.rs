//! A job's state at its client's node.
//!
//! A sequencer commits a job only under an offer that the ticket has accepted, and makes another offer only if that commit can
//! never happen. The last accepted offer is therefore the only one that may take effect.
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

use futures::future::{BoxFuture, FutureExt as _, ready};
use kvdb::RequestId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::problem::Problem;
use crate::redis::job::Output;
use crate::service::Caller;
use crate::service::budget::{Charge, Resource};

/// The replies that a job has if a write commits.
pub(super) struct Offer {
    /// `None` if the write changes nothing.
    pub(super) request: Option<RequestId>,
    pub(super) output: Output,
}

#[derive(Clone)]
pub(super) enum Verdict {
    /// The last offer holds.
    Committed,
    /// The job had no effect, and may run elsewhere or once the time is known.
    Declined,
    Failed(Problem),
}

/// A ticket, or a stream to it.
pub(super) trait Owner: Send + Sync {
    fn is_waiting(&self) -> bool;
    /// Resolves to whether the offer is accepted.
    fn offer(&self, offer: Offer) -> BoxFuture<'static, bool>;
    fn finish(&self, verdict: Verdict);
}

pub(super) struct Ticket {
    caller: Caller,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` once the ticket accepts no more offers.
    verdict: Option<oneshot::Sender<Verdict>>,
    accepted: Option<(Offer, Charge)>,
}

impl Ticket {
    pub(super) fn new(caller: &Caller) -> (std::sync::Arc<Self>, oneshot::Receiver<Verdict>) {
        let (sender, verdict) = oneshot::channel();
        let state = Mutex::new(State {
            verdict: Some(sender),
            accepted: None,
        });
        (
            Self {
                caller: caller.clone(),
                state,
            }
            .into(),
            verdict,
        )
    }

    pub(super) fn accept(&self, offer: Offer) -> bool {
        let mut state = self.state.lock();
        let Some(verdict) = state.verdict.take() else {
            return false;
        };
        state.accepted = None;
        let mut memory = self.caller.charge(Resource::Bytes);
        match self
            .caller
            .check_valid()
            .and_then(|()| memory.try_set(offer.output.size()))
        {
            Ok(()) => {
                *state = State {
                    verdict: Some(verdict),
                    accepted: Some((offer, memory)),
                }
            }
            Err(problem) => drop(verdict.send(Verdict::Failed(problem))),
        }
        state.accepted.is_some()
    }

    /// Refuses all later offers, and returns the last accepted one.
    pub(super) fn close(&self) -> Option<(Offer, Charge)> {
        std::mem::take(&mut *self.state.lock()).accepted
    }
}

impl Owner for Ticket {
    fn is_waiting(&self) -> bool {
        self.state
            .lock()
            .verdict
            .as_ref()
            .is_some_and(|it| !it.is_closed())
    }

    fn offer(&self, offer: Offer) -> BoxFuture<'static, bool> {
        ready(self.accept(offer)).boxed()
    }

    fn finish(&self, verdict: Verdict) {
        if let Some(sender) = self.state.lock().verdict.take() {
            drop(sender.send(verdict));
        }
    }
}
