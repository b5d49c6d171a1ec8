//! Call routing: a ready holder serves a call itself; any other member forwards it and fails over between holders.

mod span;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, RequestId};
use kvdb_proto::PeerId;

use crate::Moment;
use crate::claims::Readiness;
use crate::limits::{
    FORWARD_PATIENCE, MAX_CALLS, MAX_DATABASES, MAX_FORWARDS, MAX_REROUTED_BYTES, UNDERWAY_INTERVAL,
};
use crate::wire::{Code, Operation};

pub(crate) use span::CallSpan;

/// Logs that a write may now be committed twice. The checker in `tests/history` reads these lines.
pub(crate) fn log_failover(span: &CallSpan, request: RequestId) {
    let _entered = span.enter();
    tracing::debug!(
        request = %format_args!("{:032x}", u128::from_be_bytes(request.0)),
        "an attempt of a write has an unknown outcome"
    );
}

/// The source of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// A local caller and its token.
    Here(u64),
    /// A forwarding member and its call number.
    Member(PeerId, u64),
}

/// Where a call goes next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Serve the call locally.
    Here {
        /// This node is not currently ready.
        stale: bool,
    },
    /// Forward the call to this holder.
    Forward(PeerId),
    /// End the call with this code.
    End(Code),
}

/// A call in progress.
#[derive(Debug, Clone)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts about its attempts"
)]
pub struct Call {
    /// The waiting callers. Identical attempts with the same request id share one call.
    pub origins: Vec<Origin>,
    /// The client's request id.
    pub request: RequestId,
    /// The database.
    pub database: DatabaseId,
    /// The requested operation.
    pub operation: Operation,
    /// The call's deadline.
    pub deadline: Moment,
    /// Members to which the call was forwarded without success.
    tried: BTreeSet<PeerId>,
    /// The last member that timed out with its connection still open, and may yet execute the call.
    silent: Option<PeerId>,
    pub(crate) waiting: Waiting,
    /// An earlier attempt may have committed.
    pub(crate) unknown: bool,
    /// The call is routed to this node.
    pub here: bool,
    /// This node could not execute the call.
    unable: bool,
    /// This node has asked another holder to commit the write.
    pub(crate) was_delegated: bool,
    /// The nearby holder that committed the delegated write. Responses name it, so that clients can send their next writes there.
    pub(crate) committer: Option<PeerId>,
    /// A credential was removed or the node was paused during the call's current attempt, so only the caller may start another attempt.
    pub(crate) needs_authorization: bool,
    /// The local copy is known to have recorded the outcome of the call's request.
    pub(crate) is_recorded: bool,
    /// While the call waits on this node for other holders: when to send the next progress notice to the members that forwarded it.
    waits: Option<Moment>,
    /// When the call began to wait for the registry lease that it needs for its next route.
    pub(crate) awaits_lease_since: Option<Moment>,
    /// The call's latest quorum check on this node.
    pub(crate) check: Option<Check>,
    /// The store's outcomes for the ops of a write.
    pub(crate) outcomes: Bytes,
    /// The call is only a quorum check for a local reader. It is never forwarded, and never reaches the store.
    pub(crate) is_check_only: bool,
    pub(crate) span: CallSpan,
}

/// A write's quorum check. The time at which the check began becomes the write's stamp.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Check {
    pub(crate) began: Moment,
    /// The write may commit only if the check succeeds, so that the copy has every write that was confirmed before.
    pub(crate) is_required: bool,
    /// The write is its request's only plain attempt, which the store may refuse.
    pub(crate) is_only_attempt: bool,
}

/// What a call is waiting for. This state is authoritative: the queues of waiting calls elsewhere are only indexes, and an event advances a
/// call only if the call is still in the matching state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// For its next step, within the current input.
    Step,
    /// For the holder that it was forwarded to, until this time.
    Reply(PeerId, Moment),
    /// For enough holders, or for a lease.
    Holders,
    /// For its quorum check.
    Check,
    /// For this inspection of the local copy.
    Inspection(u64),
    /// To be sent to this holder, which commits it for this node.
    Delegation(PeerId),
    /// For the next proposal of this node's term.
    Term,
    /// For the local read or commit.
    Store,
    /// For a proposal or a delegated commit, which may take effect even after the attempt has ended.
    Verdict,
    /// For enough holders to have its result on disk.
    Barrier,
}

impl Waiting {
    /// Whether the call waits at this node, and has had no effect in its current attempt.
    fn is_held(self) -> bool {
        matches!(
            self,
            Self::Holders | Self::Check | Self::Inspection(_) | Self::Delegation(_) | Self::Term
        )
    }
}

/// A request id, within the database that it is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CallKey {
    database: DatabaseId,
    request: RequestId,
}

/// All calls of one node.
#[derive(Debug, Default)]
pub struct Calls {
    /// Boxed, because calls are large and each removal shifts the neighbouring entries of the B-tree node.
    open: BTreeMap<u64, Box<Call>>,
    /// The latest call of each request.
    by_request: BTreeMap<CallKey, u64>,
    next: u64,
    in_use: BTreeMap<DatabaseId, Use>,
    choice: Choice,
}

/// Calls that use one database.
#[derive(Debug, Default)]
struct Use {
    all: usize,
    /// The number of those calls that this node is executing.
    here: usize,
}

/// The result of registering a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begun {
    /// The call started with this number.
    New(u64),
    /// An identical attempt with the same request id is in progress, and the call shares its outcome.
    Joined,
    /// The limit of concurrent calls is reached.
    Full,
}

impl Calls {
    /// Creates an empty table whose first call gets `number + 1`.
    #[must_use]
    pub fn after(number: u64) -> Self {
        Self {
            next: number,
            ..Self::default()
        }
    }

    /// Registers a call.
    pub fn begin(
        &mut self,
        origin: Origin,
        request: RequestId,
        database: DatabaseId,
        operation: Operation,
        deadline: Moment,
    ) -> Begun {
        let running = self
            .by_request
            .get(&CallKey { database, request })
            .and_then(|call| self.open.get_mut(call));
        // Join only an identical call, since a retry may ask for more. The store deduplicates by request id.
        // A forwarded call never waits for another member, or two members with the same request could wait for each other.
        let may_join = |call: &&mut Box<Call>| {
            (call.operation == operation || active(Mutation::FleetWeakerRetry))
                && !(call.is_in_flight() && matches!(origin, Origin::Member(..)))
        };
        if let Some(call) = running.filter(may_join) {
            call.origins.push(origin);
            // The first caller's deadline must not end the second caller's wait.
            call.deadline = call.deadline.max(deadline);
            return Begun::Joined;
        }
        if self.open.len() >= MAX_CALLS {
            return Begun::Full;
        }
        self.next += 1;
        let call = Call {
            origins: vec![origin],
            request,
            database,
            operation,
            deadline,
            tried: BTreeSet::new(),
            silent: None,
            waiting: Waiting::Step,
            unknown: false,
            here: false,
            unable: false,
            was_delegated: false,
            committer: None,
            needs_authorization: false,
            is_recorded: false,
            waits: None,
            awaits_lease_since: None,
            check: None,
            outcomes: NOTHING,
            is_check_only: false,
            span: CallSpan::NONE,
        };
        self.open.insert(self.next, Box::new(call));
        self.by_request
            .insert(CallKey { database, request }, self.next);
        self.in_use.entry(database).or_default().all += 1;
        Begun::New(self.next)
    }

    /// Sorts holders for forwarding: the last one to respond first, recently failed ones last.
    #[must_use]
    pub fn order(&self, database: &DatabaseId, holders: Vec<PeerId>, now: Moment) -> Vec<PeerId> {
        self.choice.order(database, holders, now)
    }

    /// Whether any ready holder, including this node, may execute the call.
    #[must_use]
    pub fn is_plain(&self, number: u64) -> bool {
        self.open
            .get(&number)
            .is_some_and(|call| !call.unable && !call.is_conditional())
    }

    /// Chooses the call's next destination. `holders` are the ready holders in routing order; conditional writes go to `decider`.
    /// A call received from a member is never forwarded again.
    pub fn route(
        &mut self,
        number: u64,
        me: PeerId,
        readiness: Readiness,
        holders: &[PeerId],
        decider: Option<PeerId>,
        now: Moment,
    ) -> Route {
        let Some(call) = self.open.get_mut(&number) else {
            return Route::End(Code::Broken);
        };
        let (conditional, lenient) = match &call.operation {
            Operation::Read {
                stale, confirmed, ..
            } => (false, *stale && !confirmed),
            Operation::Write {
                durability,
                conditional,
                stale,
                ..
            } => {
                let strict = matches!(durability, None | Some(crate::Durability::Require(_)));
                (*conditional, *stale && !strict && !conditional)
            }
        };
        let may = decider == Some(me) || active(Mutation::FleetAllDecide);
        let mine = readiness == Readiness::Ready && (!conditional || may) && !call.unable;
        let forwarded = !call.may_forward();
        let next = if conditional {
            decider.as_slice()
        } else {
            holders
        };
        let next = next
            .iter()
            .find(|peer| **peer != me && !call.tried.contains(peer));
        let route = match next {
            _ if mine => Route::Here { stale: false },
            Some(next) if !forwarded && call.tried.len() < MAX_FORWARDS as usize => {
                Route::Forward(*next)
            }
            _ if readiness == Readiness::Stale
                && !call.unable
                && (lenient || (!conditional && active(Mutation::FleetStaleServes))) =>
            {
                Route::Here { stale: true }
            }
            _ if call.unknown => Route::End(Code::Broken),
            _ => Route::End(Code::NotReady),
        };
        let was_here = std::mem::replace(&mut call.here, matches!(route, Route::Here { .. }));
        if let Some(uses) = self.in_use.get_mut(&call.database) {
            uses.here = uses.here + usize::from(call.here) - usize::from(was_here);
        }
        call.awaits_lease_since = None;
        call.unknown |= call.is_in_flight();
        call.waiting = match route {
            Route::Forward(peer) => {
                call.span.record_peer(&peer);
                Waiting::Reply(peer, (now + FORWARD_PATIENCE).min(call.deadline))
            }
            Route::Here { .. } | Route::End(_) => Waiting::Step,
        };
        route
    }

    /// Records that this node cannot execute the call, so another holder may. Returns `false` if already recorded.
    pub fn unable(&mut self, number: u64) -> bool {
        self.open
            .get_mut(&number)
            .is_some_and(|call| !std::mem::replace(&mut call.unable, true))
    }

    /// Records a response and returns whether to reroute the call; `None` unless the call is waiting for `from`.
    pub fn answered(&mut self, number: u64, from: PeerId, code: Code) -> Option<bool> {
        let call = self.open.get_mut(&number)?;
        let peer = call.forwarded_to().filter(|peer| *peer == from)?;
        if !code.is_retried() {
            self.choice.served(call.database, peer);
            return Some(false);
        }
        call.waiting = Waiting::Step;
        call.tried.insert(peer);
        call.unknown |= code == Code::Broken;
        Some(true)
    }

    /// As [`Self::answered`], but a final response also ends the attempt.
    pub(crate) fn end_attempt(&mut self, number: u64, from: PeerId, code: Code) -> Option<bool> {
        let reroutes = self.answered(number, from, code)?;
        self.open.get_mut(&number)?.waiting = Waiting::Step;
        Some(reroutes)
    }

    /// Records that the call is committed locally and awaits acknowledgements.
    pub fn waits(&mut self, number: u64, now: Moment) {
        if let Some(call) = self.open.get_mut(&number) {
            call.waiting = Waiting::Barrier;
            call.waits = Some(now + UNDERWAY_INTERVAL);
        }
    }

    pub(crate) fn await_lease(&mut self, number: u64, now: Moment) {
        if let Some(call) = self.open.get_mut(&number) {
            call.awaits_lease_since.get_or_insert(now);
        }
    }

    pub(crate) fn check_begins(&mut self, number: u64, check: Check) {
        if let Some(call) = self.open.get_mut(&number) {
            call.check = Some(check);
        }
    }

    pub(crate) fn waive_check(&mut self, number: u64) {
        if let Some(check) = self.open.get_mut(&number).and_then(|it| it.check.as_mut()) {
            check.is_required = false;
        }
    }

    pub(crate) fn set_outcomes(&mut self, number: u64, outcomes: Bytes) {
        if let Some(call) = self.open.get_mut(&number) {
            call.outcomes = outcomes;
        }
    }

    pub(crate) fn extend_deadline(&mut self, number: u64, deadline: Moment) {
        if let Some(call) = self.open.get_mut(&number) {
            call.deadline = call.deadline.max(deadline);
        }
    }

    pub(crate) fn mark_recorded(&mut self, number: u64) {
        if let Some(call) = self.open.get_mut(&number) {
            // The write exists, so no later failure may report that nothing was written.
            call.is_recorded = true;
            call.unknown = true;
        }
    }

    /// Records what the call is waiting for at this node.
    pub(crate) fn wait(&mut self, number: u64, waiting: Waiting, now: Moment) {
        let Some(call) = self.open.get_mut(&number) else {
            return;
        };
        call.waiting = waiting;
        call.unknown |= waiting == Waiting::Verdict;
        if let Waiting::Delegation(committer) = &waiting {
            call.was_delegated = true;
            call.span.record_peer(committer);
        }
        // Only writes send progress notices: a read can safely be retried at another holder, but a write would be applied twice. A wait for
        // the store sends none, so that a store that hangs does not keep the call from failing over.
        let reports = call.is_write() && waiting != Waiting::Store;
        call.waits = reports.then(|| call.waits.unwrap_or(now + UNDERWAY_INTERVAL));
    }

    /// Ends the wait `from`, and returns whether the call was in that state.
    pub(crate) fn wake(&mut self, number: u64, from: Waiting) -> bool {
        let call = self.open.get_mut(&number).filter(|it| it.waiting == from);
        call.map(|it| it.waiting = Waiting::Step).is_some()
    }

    /// Marks the writes of local callers as needing authorization, after a credential was removed or the node was paused. Returns those
    /// that are held at this node.
    pub(crate) fn deauthorize(&mut self) -> Vec<u64> {
        let mut held = Vec::new();
        for (number, call) in &mut self.open {
            if call.is_write() && call.may_forward() {
                call.needs_authorization = true;
                held.extend(call.waiting.is_held().then_some(*number));
            }
        }
        held
    }

    /// Lets the call continue without a caller.
    pub(crate) fn detach(&mut self, number: u64) {
        if let Some(call) = self.open.get_mut(&number) {
            call.origins.clear();
        }
    }

    /// Records that the outcome of the delegated attempt is known. That was the call's first attempt, so no outcome remains unknown.
    pub(crate) fn resolved(&mut self, number: u64, committer: Option<PeerId>) {
        if let Some(call) = self.open.get_mut(&number) {
            call.unknown = false;
            call.committer = committer;
        }
    }

    /// Reserves consecutive call numbers for writes that are not calls of this node, and returns the first.
    pub(crate) fn reserve(&mut self, count: usize) -> u64 {
        let first = self.next + 1;
        self.next += count as u64;
        first
    }

    pub(crate) fn set_span(&mut self, number: u64, span: CallSpan) {
        if let Some(call) = self.open.get_mut(&number) {
            call.span = span;
        }
    }

    pub(crate) fn check_only(&mut self, number: u64) {
        if let Some(call) = self.open.get_mut(&number) {
            call.is_check_only = true;
        }
    }

    /// The databases with open calls.
    pub(crate) fn databases(&self) -> impl Iterator<Item = DatabaseId> {
        self.in_use.keys().copied()
    }

    /// The calls that wait for another member's response.
    pub(crate) fn forwarded(&self) -> impl Iterator<Item = (u64, PeerId)> {
        self.open
            .iter()
            .filter_map(|(number, call)| Some((*number, call.forwarded_to()?)))
    }

    /// Ends a call's wait after a timeout.
    pub(crate) fn abandon(&mut self, number: u64) {
        if let Some(call) = self.open.get_mut(&number) {
            call.timed_out(number, &mut self.choice);
        }
    }

    /// Allows a database's conditional writes to be forwarded to a holder again, even if they have already tried it.
    pub(crate) fn forget_attempts(&mut self, database: &DatabaseId, peer: &PeerId) {
        for call in self.open.values_mut() {
            if call.database == *database && call.is_conditional() {
                call.tried.remove(peer);
            }
        }
    }

    /// Handles a forwarding member's withdrawal of a call. The call ends, unless it may already have had an effect or another caller waits
    /// for it.
    pub(crate) fn withdrawn(&mut self, origin: Origin, database: DatabaseId, request: RequestId) {
        if let Some(&number) = self.by_request.get(&CallKey { database, request })
            && let Some(call) = self.open.get_mut(&number)
            && call.waiting.is_held()
        {
            call.origins.retain(|waiting| *waiting != origin);
            if call.origins.is_empty() {
                self.end(number);
            }
        }
    }

    /// Whether this node is executing a conditional write on the database.
    pub(crate) fn is_deciding(&self, database: &DatabaseId) -> bool {
        self.open
            .values()
            .any(|call| call.database == *database && call.is_executing() && call.is_conditional())
    }

    /// The forwarding members that are due a progress notice, with their call numbers.
    pub fn underway(&mut self, now: Moment) -> Vec<(PeerId, u64)> {
        let mut told = Vec::new();
        for call in self
            .open
            .values_mut()
            .filter(|call| call.waits.is_some_and(|at| now >= at))
        {
            call.waits = Some(now + UNDERWAY_INTERVAL);
            told.extend(call.origins.iter().filter_map(|origin| match origin {
                Origin::Member(peer, number) => Some((*peer, *number)),
                Origin::Here(_) => None,
            }));
        }
        told
    }

    /// Records a progress notice from the holder, which extends the forwarding timeout to the call's deadline.
    pub fn is_underway(&mut self, number: u64, from: PeerId) {
        if let Some(call) = self.open.get_mut(&number)
            && let Waiting::Reply(peer, until) = &mut call.waiting
            && *peer == from
        {
            *until = call.deadline;
        }
    }

    /// Returns the calls that were forwarded to a failed member and must be rerouted.
    pub fn lost(&mut self, peer: &PeerId) -> Vec<u64> {
        let lost = self
            .open
            .iter_mut()
            .filter(|(_, call)| call.forwarded_to() == Some(*peer));
        lost.map(|(number, call)| call.broken(*number, &mut self.choice))
            .collect()
    }

    /// Returns the calls to reroute after a forwarding timeout, and the calls past their deadline.
    pub fn late(&mut self, now: Moment) -> (Vec<u64>, Vec<u64>) {
        let mut late = Vec::new();
        let mut ended = Vec::new();
        for (&number, call) in &mut self.open {
            if now >= call.deadline {
                ended.push(number);
            } else if matches!(call.waiting, Waiting::Reply(_, until) if now >= until) {
                late.push(call.timed_out(number, &mut self.choice));
            }
        }
        (late, ended)
    }

    /// Removes a call and returns its waiting callers.
    pub fn end(&mut self, number: u64) -> Vec<Origin> {
        let Some(call) = self.open.remove(&number) else {
            return Vec::new();
        };
        let key = CallKey {
            database: call.database,
            request: call.request,
        };
        if self.by_request.get(&key) == Some(&number) {
            self.by_request.remove(&key);
        }
        if let Some(uses) = self.in_use.get_mut(&call.database) {
            uses.all -= 1;
            uses.here -= usize::from(call.here);
            if uses.all == 0 {
                self.in_use.remove(&call.database);
            }
        }
        call.origins
    }

    /// Looks up a call in progress.
    #[must_use]
    pub fn get(&self, number: u64) -> Option<&Call> {
        self.open.get(&number).map(Box::as_ref)
    }

    /// Whether an earlier, unanswered attempt may have been executed.
    #[must_use]
    pub fn was_broken(&self, number: u64) -> bool {
        self.open.get(&number).is_some_and(|call| call.unknown)
    }

    /// Whether any attempt, including the current one, may have been executed.
    #[must_use]
    pub fn is_unknown(&self, number: u64) -> bool {
        let writes_here = |call: &Call| call.is_executing() && call.is_write();
        self.open
            .get(&number)
            .is_some_and(|call| call.unknown || call.is_in_flight() || writes_here(call))
    }

    /// Whether calls use the database.
    #[must_use]
    pub fn uses(&self, database: &DatabaseId) -> bool {
        self.in_use.contains_key(database)
    }

    /// Whether this node is executing calls on the database.
    #[must_use]
    pub fn serves(&self, database: &DatabaseId) -> bool {
        self.in_use.get(database).is_some_and(|uses| uses.here > 0)
    }

    /// The number of calls in progress.
    #[must_use]
    pub fn len(&self) -> usize {
        self.open.len()
    }

    /// Whether no call is in progress.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}

impl Call {
    /// A key that is equal for calls that take the same path. `None` if the path also depends on the call's earlier attempts or its
    /// payload.
    pub(crate) fn class(&self) -> Option<impl PartialEq + use<>> {
        let is_first_attempt = self.tried.is_empty()
            && !(self.unknown || self.was_delegated || self.unable || self.needs_authorization);
        let flags = match self.operation {
            Operation::Read {
                stale, confirmed, ..
            } => [stale, confirmed],
            Operation::Write {
                stale,
                attempt,
                conditional: false,
                ref payload,
                ..
            } if payload.len() <= MAX_REROUTED_BYTES => [stale, attempt],
            Operation::Write { .. } => return None,
        };
        is_first_attempt.then(|| {
            (
                self.is_write(),
                flags,
                self.durability(),
                self.may_forward(),
            )
        })
    }

    /// The durability that a write asks for in place of the database's.
    pub(crate) fn durability(&self) -> Option<crate::Durability> {
        match self.operation {
            Operation::Write { durability, .. } => durability,
            Operation::Read { .. } => None,
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self.operation, Operation::Write { .. })
    }

    pub(crate) fn is_conditional(&self) -> bool {
        matches!(self.operation, Operation::Write { conditional, .. } if conditional)
    }

    /// Whether a forwarded attempt has neither been answered nor abandoned.
    pub(crate) fn is_in_flight(&self) -> bool {
        self.forwarded_to().is_some()
    }

    fn forwarded_to(&self) -> Option<PeerId> {
        match self.waiting {
            Waiting::Reply(peer, _) => Some(peer),
            _ => None,
        }
    }

    pub(crate) fn has_tried(&self, peer: &PeerId) -> bool {
        self.tried.contains(peer)
    }

    pub(crate) fn is_unable(&self) -> bool {
        self.unable
    }

    pub(crate) fn may_forward(&self) -> bool {
        !self.is_check_only
            && self
                .origins
                .iter()
                .all(|origin| matches!(origin, Origin::Here(_)))
    }

    /// The members that may still execute an earlier attempt.
    pub(crate) fn abandoned(&self) -> impl Iterator<Item = PeerId> {
        self.tried.iter().copied().filter(|_| self.unknown)
    }

    /// Whether this is a write of which an earlier attempt may still be executed.
    pub(crate) fn may_be_written_late(&self) -> bool {
        self.silent.is_some() && self.is_write()
    }

    fn timed_out(&mut self, number: u64, choice: &mut Choice) -> u64 {
        self.silent = self.forwarded_to().or(self.silent);
        self.broken(number, choice)
    }

    fn is_executing(&self) -> bool {
        self.here && !self.waiting.is_held() && !self.is_check_only
    }

    fn broken(&mut self, number: u64, choice: &mut Choice) -> u64 {
        self.unknown |= self.waiting != Waiting::Step && !self.waiting.is_held();
        if let Waiting::Reply(peer, until) = std::mem::replace(&mut self.waiting, Waiting::Step) {
            choice.failed.insert(peer, until + FORWARD_PATIENCE);
            self.tried.insert(peer);
        }
        number
    }
}

/// Sticky routing. Calls prefer the latest responder, so a caller reads its own writes and a hung
/// member delays only one call.
#[derive(Debug, Default)]
struct Choice {
    last: BTreeMap<DatabaseId, PeerId>,
    /// Members that have failed, and until when each is tried last.
    failed: BTreeMap<PeerId, Moment>,
}

impl Choice {
    fn order(&self, database: &DatabaseId, mut holders: Vec<PeerId>, now: Moment) -> Vec<PeerId> {
        let last = self.last.get(database);
        let failed = |peer: &PeerId| self.failed.get(peer).is_some_and(|until| now < *until);
        holders.sort_by_key(|peer| (failed(peer), Some(peer) != last));
        holders
    }

    fn served(&mut self, database: DatabaseId, by: PeerId) {
        if self.last.len() >= MAX_DATABASES {
            self.last.clear();
        }
        self.failed.remove(&by);
        self.last.insert(database, by);
    }
}

/// The body of an empty response.
pub(crate) const NOTHING: Bytes = Bytes::new();

#[cfg(test)]
mod tests;
