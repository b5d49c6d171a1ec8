//! The anomalies of releases before format version 2, which a fleet keeps until its last member is upgraded. Only a run with
//! `--upgrade-from` tolerates them, and only with evidence of their cause.

use simulations::checkers::register::Anomaly::{Invented, Lost};

use crate::check::{Anomaly, KeyHistory, Violation};
use crate::linearizable::first_failure;
use crate::record::{Call, Op, Outcome, SECOND};

const UNCONFIRMED_READ: &str = "a confirmed read or a 412 saw a write that was not confirmed yet";
const RIVAL_SWAP: &str = "a conditional write that lost in a failover became visible";
const SECOND_COPY: &str = "a write that failed over was applied twice";
const LATE_COPY: &str = "a late copy of a write that failed over hid or removed a newer put";
const NEW_DECIDER: &str =
    "a conditional write ended unconfirmed because a joiner became the decider";

/// A member abandons a holder that is silent for this long, which an overloaded machine can also cause.
const FAILOVER: u64 = SECOND / 2;

/// The known anomaly that explains a violation.
pub(crate) fn explain(
    key: &KeyHistory<'_>,
    (call, anomaly): &Violation<'_>,
) -> Option<&'static str> {
    let failed_over = |request| {
        let mut attempts = key.calls.iter().filter(|call| call.request == request);
        attempts.any(|call| {
            call.failed() || call.end - call.start >= FAILOVER || key.history.overlaps_outage(call)
        })
    };
    match anomaly {
        Anomaly::AppliedTwice(request) => failed_over(*request).then_some(SECOND_COPY),
        Anomaly::Unavailable => {
            let disputed = matches!(&call.outcome, Outcome::Unknown(error) if error.contains("disagree on the decider"));
            let joining = key
                .history
                .joins
                .iter()
                .any(|join| join.contains(&call.start));
            (disputed && joining).then_some(NEW_DECIDER)
        }
        Anomaly::Recency(Invented(value)) => {
            let swap = key.writer(str::from_utf8(value).ok()?)?.request;
            let rejected =
                |call: &&Call| call.request == swap && matches!(call.outcome, Outcome::Rejected(_));
            (key.calls.iter().any(rejected) && failed_over(swap)).then_some(RIVAL_SWAP)
        }
        Anomaly::Recency(Lost(put)) => {
            let put = key.calls.iter().find(|call| call.request == *put)?;
            let seen = key.effects(call);
            let late = key.register.0.values().any(|write| {
                let hides = seen
                    .iter()
                    .any(|(request, dot)| *request == write.number && Some(*dot) != write.dot());
                let removes = seen.is_empty() && write.removes_by(call.end);
                (hides || removes) && write.confirmed_before(put.start) && failed_over(write.number)
            });
            late.then_some(LATE_COPY)
        }
        Anomaly::NotLinearizable => {
            let confirmed = |(read, seen): (&Call, Option<u64>)| {
                let mut writes = key.register.0.values();
                seen.is_none()
                    || writes
                        .any(|write| Some(write.number) == seen && write.confirmed_before(read.end))
            };
            let Some(failure) = first_failure(key, confirmed) else {
                return Some(UNCONFIRMED_READ);
            };
            let visible = key.visible(failure.end);
            let swaps = key
                .calls
                .iter()
                .filter(|call| visible.contains(&call.request));
            let rivals = |one: &Call, other: &Call| matches!((&one.op, &other.op), (Op::Swap(a, _), Op::Swap(b, _)) if a == b && one.request != other.request);
            let mut suspects = swaps.clone().filter(|swap| failed_over(swap.request));
            if suspects
                .clone()
                .any(|swap| swaps.clone().any(|other| rivals(swap, other)))
            {
                return Some(RIVAL_SWAP);
            }
            let twice = |swap: &Call| {
                key.calls
                    .iter()
                    .any(|call| key.check_once(call) == Err(Anomaly::AppliedTwice(swap.request)))
            };
            suspects.any(|swap| twice(swap)).then_some(SECOND_COPY)
        }
        _ => None,
    }
}
