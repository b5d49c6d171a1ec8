//! Drives a job's [ticket](protocol::JobTicket) at its client's node.

use futures::future::{BoxFuture, FutureExt as _, ready};
use hoarder::internal::{self as protocol, Fault};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::problem::{Code, Outcome, Problem};
use crate::redis::errors::is_specific;
use crate::redis::job::{Output, Replies};
use crate::service::Caller;
use crate::service::budget::Resource;

pub(super) type Offer = protocol::Offer<Output>;
pub(super) type Verdict = protocol::Verdict<Problem>;

pub(super) fn fault(problem: &Problem) -> Fault {
    match problem.code {
        _ if problem.outcome != Outcome::NotWritten => Fault::Unknown,
        Code::ConditionFailed => Fault::Conflict,
        _ if !is_specific(problem) => Fault::Member,
        _ if problem.status < 500 => Fault::Job,
        _ => Fault::JobHere,
    }
}

/// A [`PendingJob`], or a stream to it.
pub(super) trait Owner: Send + Sync {
    fn is_waiting(&self) -> bool;
    /// Resolves to whether the offer is accepted.
    fn offer(&self, offer: Offer) -> BoxFuture<'static, bool>;
    fn finish(&self, verdict: Verdict);
}

/// A submitted job whose client waits for the verdict.
pub(super) struct PendingJob {
    caller: Caller,
    state: Mutex<State>,
}

struct State {
    ticket: protocol::JobTicket<Replies>,
    /// `None` once the verdict is sent.
    verdict: Option<oneshot::Sender<Verdict>>,
}

impl PendingJob {
    pub(super) fn new(caller: &Caller) -> (std::sync::Arc<Self>, oneshot::Receiver<Verdict>) {
        let (sender, verdict) = oneshot::channel();
        let state = Mutex::new(State {
            ticket: protocol::JobTicket::Open(None),
            verdict: Some(sender),
        });
        let caller = caller.clone();
        (Self { caller, state }.into(), verdict)
    }

    pub(super) fn accept(&self, Offer { request, output }: Offer) -> bool {
        let mut state = self.state.lock();
        if state.verdict.is_none() {
            return false;
        }
        // A new offer voids the last, whose memory it needs.
        state.ticket = protocol::JobTicket::Open(None);
        let mut memory = self.caller.charge(Resource::Bytes);
        let valid = self.caller.check_valid();
        if let Err(problem) = valid.and_then(|()| memory.try_set(output.size())) {
            drop(state);
            self.finish(Verdict::Failed(problem));
            return false;
        }
        let output = Replies { output, memory };
        state.ticket.accept(protocol::Offer { request, output })
    }

    /// Refuses all later offers.
    pub(super) fn close(&self, verdict: Option<Verdict>) -> protocol::Resolution<Replies, Problem> {
        let mut state = self.state.lock();
        state.verdict = None;
        state.ticket.close(verdict, fault)
    }
}

impl Owner for PendingJob {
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
