//! Conditional writes, their 412 responses and confirmed reads as operations on a compare-and-swap register.

use std::collections::BTreeMap;

use todc_utils::{Action, History, Specification, WGLChecker};

use crate::check::KeyHistory;
use crate::record::{Call, Op, Outcome, Time};

/// The request that wrote the current value.
type State = Option<u64>;

/// Requires one state and leaves another. A read leaves the same.
struct CompareAndSwap;

impl Specification for CompareAndSwap {
    type State = State;
    type Operation = (State, State);

    fn init() -> State {
        None
    }

    fn apply((from, to): &(State, State), state: &State) -> (bool, State) {
        (from == state, *to)
    }
}

/// The last call of the shortest prefix that is not linearizable. Keys without conditional writes have no such promise.
pub(crate) fn first_failure<'a>(key: &KeyHistory<'a>) -> Option<&'a Call> {
    key.calls
        .iter()
        .find(|call| matches!(call.op, Op::Swap(..)))?;
    let holds = |call: &&Call| is_linearizable(key, call.end);
    key.calls.last().filter(|last| !holds(last))?;
    key.calls.get(key.calls.partition_point(holds)).copied()
}

fn is_linearizable(key: &KeyHistory<'_>, until: Time) -> bool {
    let effects = key.calls.iter().flat_map(|call| key.effects(call));
    let writers: BTreeMap<_, _> = effects.map(|(request, dot)| (dot, request)).collect();
    let mut visible = key.visible(until);
    let mut operations = Vec::new();
    for call in key.calls.iter().filter(|call| call.end <= until) {
        let (dot, expected) = match (&call.op, &call.outcome) {
            (Op::ConfirmedGet, Outcome::Saw(versions)) => {
                (versions.first().map(|seen| seen.0), None)
            }
            (Op::Swap(from, _), Outcome::Rejected(current)) => {
                (*current, Some(from.as_ref().map(|from| from.0)))
            }
            _ => continue,
        };
        if expected == Some(dot) {
            return false;
        }
        // A 412 can name a dot whose value no client saw.
        let state = dot.and_then(|dot| writers.get(&dot).copied());
        if state.is_some() == dot.is_some() {
            visible.extend(state);
            operations.push((call.start, call.end, (state, state)));
        }
    }
    // A swap that nobody has seen is left out. Any other took effect after its first attempt began and before its confirmation.
    for call in &key.calls {
        if let Op::Swap(from, _) = &call.op
            && visible.remove(&call.request)
        {
            let from = from.as_ref().and_then(|from| writers.get(&from.0).copied());
            let confirmed = key.write(call).and_then(|write| write.confirmed);
            let end = confirmed.map_or(Time::MAX, |(at, _)| at);
            operations.push((call.start, end, (from, Some(call.request))));
        }
    }
    let mut actions = Vec::new();
    for (process, (start, end, operation)) in operations.into_iter().enumerate() {
        actions.push(((start, 0), (process, Action::Call(operation))));
        actions.push(((end, 1), (process, Action::Response(operation))));
    }
    actions.sort_by_key(|(order, _)| *order);
    let actions: Vec<_> = actions.into_iter().map(|(_, action)| action).collect();
    actions.is_empty()
        || WGLChecker::<CompareAndSwap>::is_linearizable(History::from_actions(actions))
}
