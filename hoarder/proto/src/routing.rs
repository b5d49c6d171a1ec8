//! Call routing: a ready holder serves a call itself; any other member forwards it and fails over between holders.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, RequestId};
use kvdb::PeerId;

use crate::Moment;
use crate::claims::Readiness;
use crate::limits::{FORWARD_PATIENCE, MAX_CALLS, MAX_DATABASES, MAX_FORWARDS, UNDERWAY_INTERVAL};
use crate::wire::{Code, Operation};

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
    /// Members that were asked in vain.
    tried: BTreeSet<PeerId>,
    /// The last member that timed out with its connection still open, and may yet execute the call.
    silent: Option<PeerId>,
    /// The holder that the call was forwarded to, and the attempt's deadline.
    sent: Option<(PeerId, Moment)>,
    /// An earlier attempt may have committed.
    unknown: bool,
    /// The call is routed to this node.
    pub here: bool,
    /// It could not be carried out here.
    unable: bool,
    /// It waits here for other holders: when to report that to the members that forwarded it.
    waits: Option<Moment>,
    stage: Stage,
}

/// How far a call has come at this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Routed,
    /// Waits here, and has not reached the store.
    Held,
    /// Only a quorum check for a local reader: never forwarded, and never reaches the store.
    CheckOnly,
}

/// All calls of one node.
#[derive(Debug, Default)]
pub struct Calls {
    open: BTreeMap<u64, Call>,
    by_request: BTreeMap<(DatabaseId, RequestId), u64>,
    next: u64,
    in_use: BTreeMap<DatabaseId, Use>,
    choice: Choice,
}

/// Calls that use one database.
#[derive(Debug, Default)]
struct Use {
    all: usize,
    /// Those that are being carried out here.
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
            .get(&(database, request))
            .and_then(|call| self.open.get_mut(call));
        // Join only an identical call, since a retry may ask for more. The store deduplicates by
        // request id.
        if let Some(call) =
            running.filter(|call| call.operation == operation || active(Mutation::FleetWeakerRetry))
        {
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
            sent: None,
            unknown: false,
            here: false,
            unable: false,
            waits: None,
            stage: Stage::Routed,
        };
        self.open.insert(self.next, call);
        self.by_request
            .entry((database, request))
            .or_insert(self.next);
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
                && (lenient || active(Mutation::FleetStaleServes)) =>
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
        if let Route::Forward(peer) = route {
            call.sent = Some((peer, (now + FORWARD_PATIENCE).min(call.deadline)));
        }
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
        let (peer, _) = call.sent.filter(|(peer, _)| *peer == from)?;
        if !code.is_retried() {
            self.choice.served(call.database, peer);
            return Some(false);
        }
        call.sent = None;
        call.tried.insert(peer);
        call.unknown |= code == Code::Broken;
        Some(true)
    }

    /// Records that the call is committed locally and awaits acknowledgements.
    pub fn waits(&mut self, number: u64, now: Moment) {
        if let Some(call) = self.open.get_mut(&number) {
            call.waits = Some(now + UNDERWAY_INTERVAL);
        }
    }

    /// The call waits here before it reaches the store.
    pub(crate) fn hold(&mut self, number: u64, now: Moment) {
        let Some(call) = self
            .open
            .get_mut(&number)
            .filter(|call| !call.is_check_only())
        else {
            return;
        };
        call.stage = Stage::Held;
        // A read may as well be retried at another holder; a write would be applied twice.
        if matches!(call.operation, Operation::Write { .. }) {
            call.waits.get_or_insert(now + UNDERWAY_INTERVAL);
        }
    }

    /// The call goes to the store.
    pub(crate) fn release(&mut self, number: u64) {
        if let Some(call) = self.open.get_mut(&number) {
            call.stage = Stage::Routed;
            call.waits = None;
        }
    }

    pub(crate) fn check_only(&mut self, number: u64) {
        if let Some(call) = self.open.get_mut(&number) {
            call.stage = Stage::CheckOnly;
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
            .filter_map(|(number, call)| Some((*number, call.sent?.0)))
    }

    /// Stops waiting for the member that a call was forwarded to.
    pub(crate) fn abandon(&mut self, number: u64) {
        if let Some(call) = self.open.get_mut(&number) {
            call.timed_out(number, &mut self.choice);
        }
    }

    /// The forwarder no longer wants the call. It ends unless it has reached the store or another attempt waits for it.
    pub(crate) fn withdrawn(&mut self, origin: Origin, database: DatabaseId, request: RequestId) {
        let Some(&number) = self.by_request.get(&(database, request)) else {
            return;
        };
        let Some(call) = self
            .open
            .get_mut(&number)
            .filter(|call| call.stage == Stage::Held)
        else {
            return;
        };
        call.origins.retain(|waiting| *waiting != origin);
        if call.origins.is_empty() {
            self.end(number);
        }
    }

    /// Whether a conditional write that this node judged is still open.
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
            && let Some((peer, until)) = &mut call.sent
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
            .filter(|(_, call)| call.sent.is_some_and(|(to, _)| to == *peer));
        lost.map(|(number, call)| call.broken(*number, &mut self.choice))
            .collect()
    }

    /// Returns the calls to reroute after a forwarding timeout, and the calls past their deadline.
    pub fn late(&mut self, now: Moment) -> (Vec<u64>, Vec<u64>) {
        let over = |call: &Call| now >= call.deadline;
        let ended = self
            .open
            .iter()
            .filter(|(_, call)| over(call))
            .map(|(number, _)| *number)
            .collect();
        let late = self
            .open
            .iter_mut()
            .filter(|(_, call)| !over(call) && call.sent.is_some_and(|(_, until)| now >= until));
        (
            late.map(|(number, call)| call.timed_out(*number, &mut self.choice))
                .collect(),
            ended,
        )
    }

    /// Removes a call and returns its waiting callers.
    pub fn end(&mut self, number: u64) -> Vec<Origin> {
        let Some(call) = self.open.remove(&number) else {
            return Vec::new();
        };
        if self.by_request.get(&(call.database, call.request)) == Some(&number) {
            self.by_request.remove(&(call.database, call.request));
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
        self.open.get(&number)
    }

    /// Whether an earlier, unanswered attempt may have been executed.
    #[must_use]
    pub fn was_broken(&self, number: u64) -> bool {
        self.open.get(&number).is_some_and(|call| call.unknown)
    }

    /// Whether any attempt, including the current one, may have been executed.
    #[must_use]
    pub fn is_unknown(&self, number: u64) -> bool {
        let writes_here =
            |call: &Call| call.is_executing() && matches!(call.operation, Operation::Write { .. });
        self.open
            .get(&number)
            .is_some_and(|call| call.unknown || call.sent.is_some() || writes_here(call))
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
    pub(crate) fn is_check_only(&self) -> bool {
        self.stage == Stage::CheckOnly
    }

    pub(crate) fn is_conditional(&self) -> bool {
        matches!(
            self.operation,
            Operation::Write {
                conditional: true,
                ..
            }
        )
    }

    pub(crate) fn may_forward(&self) -> bool {
        !self.is_check_only()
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
        self.silent.is_some() && matches!(self.operation, Operation::Write { .. })
    }

    fn timed_out(&mut self, number: u64, choice: &mut Choice) -> u64 {
        self.silent = self.sent.map(|(peer, _)| peer).or(self.silent);
        self.broken(number, choice)
    }

    fn is_executing(&self) -> bool {
        self.here && self.stage == Stage::Routed
    }

    fn broken(&mut self, number: u64, choice: &mut Choice) -> u64 {
        if let Some((peer, until)) = self.sent.take() {
            choice.failed.insert(peer, until + FORWARD_PATIENCE);
            self.tried.insert(peer);
            self.unknown = true;
        }
        number
    }
}

/// Sticky routing. Calls prefer the latest responder, so a caller reads its own writes and a hung
/// member delays only one call.
#[derive(Debug, Default)]
struct Choice {
    last: BTreeMap<DatabaseId, PeerId>,
    /// Members that failed, and until when they are asked last.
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

/// An empty answer's body.
pub(crate) const NOTHING: Bytes = Bytes::new();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Durability;
    use crate::testing::member;

    const DB: DatabaseId = DatabaseId([1; 32]);

    fn at(seconds: u64) -> Moment {
        Moment::from_secs(seconds)
    }

    fn read() -> Operation {
        Operation::Read {
            stale: false,
            confirmed: false,
            payload: NOTHING,
        }
    }

    fn write(durability: Durability, conditional: bool) -> Operation {
        Operation::Write {
            durability: Some(durability),
            conditional,
            attempt: false,
            stale: true,
            payload: NOTHING,
        }
    }

    fn begin(calls: &mut Calls, origin: Origin, request: u8, operation: Operation) -> u64 {
        let Begun::New(number) =
            calls.begin(origin, RequestId([request; 16]), DB, operation, at(20))
        else {
            panic!()
        };
        number
    }

    #[test]
    fn a_ready_holder_answers_itself_and_others_pass_on_in_order_until_nobody_is_left() {
        let mut calls = Calls::default();
        let holders = [member(2), member(3)];
        let call = begin(&mut calls, Origin::Here(1), 1, read());
        assert_eq!(
            calls.route(call, member(3), Readiness::Ready, &holders, None, at(0)),
            Route::Here { stale: false }
        );
        let call = begin(&mut calls, Origin::Here(1), 2, read());
        assert!(calls.serves(&DB));
        calls.end(call - 1);
        assert_eq!(
            calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
            Route::Forward(member(2))
        );
        assert!(calls.uses(&DB) && !calls.serves(&DB));
        assert_eq!(
            calls.answered(call, member(3), Code::Done),
            None,
            "nobody asked it"
        );
        assert_eq!(calls.answered(call, member(2), Code::NotReady), Some(true));
        assert_eq!(
            calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
            Route::Forward(member(3))
        );
        assert_eq!(calls.lost(&member(3)), [call]);
        // One of the attempts may have been carried out: the answer must not say that nothing was written.
        assert_eq!(
            calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
            Route::End(Code::Broken)
        );
        assert_eq!(calls.end(call), [Origin::Here(1)]);
        let call = begin(&mut calls, Origin::Here(1), 2, read());
        calls.route(call, member(1), Readiness::None, &holders[..1], None, at(0));
        assert_eq!(calls.answered(call, member(2), Code::NotReady), Some(true));
        assert_eq!(
            calls.route(call, member(1), Readiness::None, &holders[..1], None, at(0)),
            Route::End(Code::NotReady)
        );
        assert_eq!(calls.answered(call, member(2), Code::Refused), None);
    }

    #[test]
    fn situation_09_attempts_with_one_request_id_join_and_all_get_the_one_outcome() {
        let mut calls = Calls::default();
        let call = begin(
            &mut calls,
            Origin::Here(1),
            1,
            write(Durability::Require(2), false),
        );
        let member_call = Origin::Member(member(2), 77);
        let again = calls.begin(
            member_call,
            RequestId([1; 16]),
            DB,
            write(Durability::Require(2), false),
            at(30),
        );
        assert_eq!(again, Begun::Joined);
        assert_eq!(calls.get(call).unwrap().deadline, at(30));
        assert!(calls.uses(&DB));
        // A weaker attempt under way is not good enough for a stronger one.
        let other = begin(
            &mut calls,
            Origin::Here(3),
            1,
            write(Durability::Local, false),
        );
        assert_eq!(calls.end(other), [Origin::Here(3)]);
        assert_eq!(calls.end(call), [Origin::Here(1), member_call]);
        assert!(!calls.uses(&DB) && calls.is_empty());
        // After the end the same id is a new call: the store knows its outcome.
        begin(&mut calls, Origin::Here(1), 1, read());
    }

    #[test]
    fn a_member_that_does_not_answer_is_left_after_a_while_and_the_deadline_ends_all() {
        let mut calls = Calls::default();
        let holders = [member(2), member(3)];
        let call = begin(&mut calls, Origin::Here(1), 1, read());
        calls.route(call, member(1), Readiness::None, &holders, None, at(0));
        assert_eq!(calls.late(at(2)), (vec![], vec![]));
        assert_eq!(calls.late(at(3)), (vec![call], vec![]));
        assert_eq!(
            calls.route(call, member(1), Readiness::None, &holders, None, at(3)),
            Route::Forward(member(3))
        );
        assert_eq!(calls.late(at(20)), (vec![], vec![call]));
        assert!(calls.is_unknown(call));
        // Also one that this node has begun to carry out, and whose disk does not answer.
        let call = begin(
            &mut calls,
            Origin::Here(1),
            2,
            write(Durability::Local, false),
        );
        assert_eq!(
            calls.route(call, member(1), Readiness::Ready, &[], None, at(0)),
            Route::Here { stale: false }
        );
        assert!(calls.late(at(20)).1.contains(&call) && calls.is_unknown(call));
    }

    #[test]
    fn what_came_from_a_member_is_not_passed_on_again_and_conditions_are_for_the_decider() {
        let mut calls = Calls::default();
        let holders = [member(2), member(3)];
        let call = begin(&mut calls, Origin::Member(member(9), 1), 1, read());
        assert_eq!(
            calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
            Route::End(Code::NotReady)
        );
        let decider = Some(member(2));
        let call = begin(
            &mut calls,
            Origin::Here(1),
            2,
            write(Durability::Require(2), true),
        );
        assert_eq!(
            calls.route(call, member(3), Readiness::Ready, &holders, decider, at(0)),
            Route::Forward(member(2))
        );
        assert_eq!(
            calls.route(call, member(2), Readiness::Ready, &holders, decider, at(0)),
            Route::Here { stale: false }
        );
        let call = begin(
            &mut calls,
            Origin::Here(1),
            3,
            write(Durability::Require(2), true),
        );
        assert_eq!(
            calls.route(call, member(3), Readiness::Ready, &holders, None, at(0)),
            Route::End(Code::NotReady)
        );
    }

    #[test]
    fn one_that_is_not_ready_just_now_serves_only_who_allows_it() {
        let mut calls = Calls::default();
        for (request, operation, expected) in [
            (1, read(), Route::End(Code::NotReady)),
            (
                2,
                Operation::Read {
                    stale: true,
                    confirmed: false,
                    payload: NOTHING,
                },
                Route::Here { stale: true },
            ),
            (
                3,
                write(Durability::Prefer(2), false),
                Route::Here { stale: true },
            ),
            (
                4,
                write(Durability::Local, false),
                Route::Here { stale: true },
            ),
            (
                5,
                write(Durability::Require(2), false),
                Route::End(Code::NotReady),
            ),
            (
                6,
                write(Durability::Local, true),
                Route::End(Code::NotReady),
            ),
        ] {
            let call = begin(&mut calls, Origin::Here(1), request, operation);
            assert_eq!(
                calls.route(call, member(1), Readiness::Stale, &[], None, at(0)),
                expected,
                "{request}"
            );
            let route = calls.route(call, member(1), Readiness::None, &[], None, at(0));
            assert_eq!(
                route,
                Route::End(Code::NotReady),
                "one that never was ready answers nothing"
            );
        }
    }

    #[test]
    fn what_a_ready_holder_cannot_carry_out_goes_to_the_others() {
        let mut calls = Calls::default();
        let holders = [member(1), member(2)];
        let call = begin(&mut calls, Origin::Here(1), 1, read());
        let route = |calls: &mut Calls, call| {
            calls.route(call, member(1), Readiness::Ready, &holders, None, at(0))
        };
        assert_eq!(route(&mut calls, call), Route::Here { stale: false });
        assert!(calls.unable(call) && !calls.unable(call));
        assert_eq!(route(&mut calls, call), Route::Forward(member(2)));
        assert_eq!(calls.answered(call, member(2), Code::NotReady), Some(true));
        assert_eq!(route(&mut calls, call), Route::End(Code::NotReady));
        // A member that has passed it on here asks the others itself.
        let call = begin(&mut calls, Origin::Member(member(3), 1), 2, read());
        assert!(calls.unable(call));
        assert_eq!(route(&mut calls, call), Route::End(Code::NotReady));
    }

    #[test]
    fn a_holder_that_waits_for_others_is_waited_for_and_nobody_else_is_asked() {
        let mut holder = Calls::default();
        let write = write(Durability::Require(2), false);
        let call = begin(&mut holder, Origin::Member(member(1), 7), 1, write.clone());
        holder.waits(call, at(0));
        assert_eq!(
            (
                holder.underway(at(0)),
                holder.underway(at(1)),
                holder.underway(at(1))
            ),
            (vec![], vec![(member(1), 7)], vec![])
        );
        let mut calls = Calls::default();
        let call = begin(&mut calls, Origin::Here(1), 1, write);
        let route = |calls: &mut Calls| {
            calls.route(
                call,
                member(1),
                Readiness::None,
                &[member(2), member(3)],
                None,
                at(0),
            )
        };
        assert_eq!(route(&mut calls), Route::Forward(member(2)));
        calls.is_underway(call, member(3));
        calls.is_underway(call, member(2));
        assert_eq!(calls.late(at(19)), (vec![], vec![]));
        assert_eq!(
            calls.answered(call, member(2), Code::Unconfirmed),
            Some(false)
        );
        // Unless it is lost.
        assert_eq!(calls.lost(&member(2)), [call]);
        assert_eq!(route(&mut calls), Route::Forward(member(3)));
    }

    #[test]
    fn the_number_of_calls_is_bounded() {
        let mut calls = Calls::default();
        let request = |n: usize| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&(n as u64).to_be_bytes());
            RequestId(id)
        };
        for n in 0..MAX_CALLS {
            assert!(matches!(
                calls.begin(Origin::Here(1), request(n), DB, read(), at(1)),
                Begun::New(_)
            ));
        }
        assert_eq!(
            calls.begin(Origin::Here(1), request(MAX_CALLS), DB, read(), at(1)),
            Begun::Full
        );
    }

    #[test]
    fn calls_stick_to_the_holder_that_answered_last_and_move_on_when_it_fails() {
        let mut calls = Calls::default();
        let (all, mut request) = (vec![member(1), member(2), member(3)], 0);
        // Passes one call on, and tells to whom.
        let mut pass = |calls: &mut Calls, now| {
            request += 1;
            let call = begin(calls, Origin::Here(1), request, read());
            let order = calls.order(&DB, all.clone(), now);
            let Route::Forward(to) =
                calls.route(call, member(9), Readiness::None, &order, None, now)
            else {
                panic!()
            };
            (call, to)
        };
        let (call, to) = pass(&mut calls, at(0));
        assert_eq!(to, member(1), "at first as they are placed");
        // It hangs: this call waits for it, none after it does.
        assert_eq!(calls.late(at(3)), (vec![call], vec![]));
        let (call, to) = pass(&mut calls, at(3));
        assert_eq!(
            (to, calls.answered(call, member(2), Code::Done)),
            (member(2), Some(false))
        );
        assert_eq!(
            pass(&mut calls, at(10)).1,
            member(2),
            "also when the first one is well again"
        );
        let (call, _) = pass(&mut calls, at(10));
        assert!(calls.lost(&member(2)).contains(&call));
        assert_eq!(pass(&mut calls, at(10)).1, member(1));
        // Another database has its own.
        assert_eq!(calls.order(&DatabaseId([2; 32]), all.clone(), at(20)), all);
        assert_eq!(calls.order(&DB, all[..1].to_vec(), at(20)), all[..1]);
    }
}
