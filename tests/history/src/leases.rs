//! Values that live by renewal: locks with a TTL, and sessions at an edge replica.
//!
//! A *grant* is a successful acquisition or renewal. It promises the value from the call's end until one TTL after its start.

use std::thread::sleep;
use std::time::Duration;

use kvdb_client::{Condition, Key, ReadOptions, WriteOptions};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::check::{Anomaly, Violation};
use crate::impatient::DEADLINE;
use crate::record::{Call, Op, Outcome, SECOND, Time, Version};
use crate::workload::{Workload, database, failure};

/// The start of the keys of locks and sessions.
pub(crate) const KEYS: &str = "/leases/";
/// Longer than a small clock error, so that a wrong clock shortens a grant instead of voiding it.
pub(crate) const TTL: Time = 5 * SECOND;
/// Outlasts any run, including the hours that it skips.
pub(crate) const LONG_TTL: Time = 1_000 * 3_600 * SECOND;
/// Several, so that some grant runs out during each fault.
const LOCKS: usize = 4;
/// How far the members' times may differ: a few round trips on a busy machine.
const ROUND_TRIPS: Time = SECOND / 4;

/// The time until which a grant holds. Clock rates may differ by 0.1 %.
fn promised_until(start: Time, ttl: Time) -> Time {
    (start + ttl - ttl / 1_000).saturating_sub(ROUND_TRIPS)
}

/// Sends one attempt of an [`Op::Acquire`] or [`Op::Renew`]. An edge replica gets no condition, which it could not decide offline.
fn send(workload: &Workload, node: usize, key: &str, op: Op) -> Outcome {
    let client = database([&workload.urls.read()[node]]);
    let request = workload.request();
    let start = workload.now();
    let is_member = node < workload.plan.members;
    let options = |condition, ttl| WriteOptions {
        condition: is_member.then_some(condition),
        deadline: is_member.then_some(Duration::from_micros(DEADLINE)),
        ttl,
        ..WriteOptions::default()
    };
    let at = Key::parse(key).unwrap();
    let lifetime = |ttl| Some(Duration::from_micros(ttl));
    let written = match &op {
        Op::Acquire(value, ttl) => client.put(
            &at,
            value.as_bytes(),
            &options(Condition::IfAbsent, lifetime(*ttl)),
        ),
        Op::Renew((dot, _), ttl) => client.touch(
            &at,
            lifetime(*ttl),
            &options(Condition::IfMatch(*dot), None),
        ),
        other => panic!("{other} is not a call on a lease"),
    };
    let outcome = match written {
        Ok(written) => Outcome::Written(written.dot.map(|dot| dot.parse().unwrap())),
        Err(error) => failure(&error),
    };
    workload.record((request, node, key), op, outcome.clone(), start);
    outcome
}

fn acquire(workload: &Workload, node: usize, key: &str) -> Option<Version> {
    let owner = format!("owner-{}", workload.request());
    match send(workload, node, key, Op::Acquire(owner.clone(), TTL)) {
        Outcome::Written(dot) => Some((dot?, owner)),
        _ => None,
    }
}

/// A client that contends for all locks.
#[derive(Default)]
pub(crate) struct Contender([Option<Version>; LOCKS]);

impl Contender {
    /// Tries to take a lock, or renews it at any member. It abandons a lock instead of releasing it, so that the rivals probe the
    /// whole of its last grant.
    pub(crate) fn step(&mut self, workload: &Workload, node: usize, random: &mut StdRng) {
        let number = random.random_range(0..LOCKS);
        let key = format!("{KEYS}lock/{number}");
        let held = &mut self.0[number];
        match held.take() {
            None if random.random_bool(0.2) => drop(workload.read(node, &key, &Op::Get, DEADLINE)),
            None => *held = acquire(workload, node, &key),
            Some(_) if random.random_bool(0.3) => {}
            Some(version) => {
                let members = workload.urls.read().len().min(workload.plan.members);
                let node = random.random_range(0..members);
                let op = Op::Renew(version.clone(), TTL);
                let is_lost = matches!(send(workload, node, &key, op), Outcome::Rejected(_));
                *held = (!is_lost).then_some(version);
            }
        }
    }
}

/// Keeps a session alive at the edge replica, from before `disconnect` until `offline` later. The last renewal outlasts the run, so
/// the final listings must have the session.
pub(crate) fn keep_session(workload: &Workload, offline: Duration, disconnect: impl FnOnce()) {
    let edge = workload.plan.members;
    let member = database([&workload.urls.read()[0]]);
    let members_have = |key: &str| {
        let found = member.get(&Key::parse(key).unwrap(), &ReadOptions::default());
        found.map(|value| value.is_some())
    };
    let (key, version) = harness::wait_for("a session that the members have", || {
        let key = format!("{KEYS}session/{}", workload.request());
        let version = acquire(workload, edge, &key);
        sleep(Duration::from_secs(1));
        members_have(&key).ok()?.then_some(())?;
        Some((key, version?))
    });
    disconnect();
    for _ in 0..offline.as_secs() {
        send(workload, edge, &key, Op::Renew(version.clone(), TTL));
        sleep(Duration::from_secs(1));
    }
    send(workload, edge, &key, Op::Renew(version, LONG_TTL));
    assert!(
        !members_have(&key).unwrap_or(false),
        "the replica is not cut off"
    );
}

/// The calls of one key that contradict a grant.
pub(crate) fn violations<'a>(calls: &[&'a Call]) -> Vec<Violation<'a>> {
    let mut found = Vec::new();
    for grant in calls {
        let (dot, ttl) = match (&grant.op, &grant.outcome) {
            (Op::Acquire(_, ttl), Outcome::Written(Some(dot)))
            | (Op::Renew((dot, _), ttl), Outcome::Written(Some(_))) => (*dot, *ttl),
            _ => continue,
        };
        let until = promised_until(grant.start, ttl);
        let later = &calls[calls.partition_point(|call| call.end < grant.end)..];
        for call in later.iter().take_while(|call| call.end < until) {
            let (current, rival_ttl) = match (&call.op, &call.outcome) {
                (Op::Acquire(_, ttl), Outcome::Written(new)) => (*new, Some(*ttl)),
                (Op::Renew((own, _), ttl), Outcome::Written(Some(_))) => (Some(*own), Some(*ttl)),
                (_, Outcome::Written(current) | Outcome::Rejected(current)) => (*current, None),
                (Op::Get | Op::Listed, Outcome::Saw(all)) => {
                    (all.first().map(|(dot, _)| *dot), None)
                }
                _ => continue,
            };
            if current == Some(dot) {
                continue;
            }
            if rival_ttl.is_some_and(|ttl| call.end < promised_until(call.start, ttl)) {
                found.push((*call, Anomaly::TwoOwners(grant.request)));
            } else if grant.end < call.start {
                found.push((*call, Anomaly::EarlyExpiry(grant.request)));
            }
        }
    }
    found.sort_by_key(|(call, _)| call.end);
    found.dedup_by_key(|(call, _)| call.request);
    found
}
