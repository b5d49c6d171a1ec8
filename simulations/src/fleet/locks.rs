//! The `locks` directive: clients compete for a lock, an edge replica keeps a session alive, and node 0's clock keeps changing.
//! Sometimes all clocks are set at once. Lifetimes are checked against real time.

use std::collections::BTreeMap;

use crdt::internal::{Action, Lifetime, Write, WriteOp};
use crdt::{Condition, DatabaseId, Dot, Durability, Key, WriteRefusal};
use hoarder_proto::wire::{Answer, Code, Refusal};

use super::{Asked, request};
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

const CHECK: &str = "lifetimes are as granted";
const TTL_MS: u64 = 3_000;
/// The permitted error of a lifetime: a slow round trip.
const SLACK_MS: u64 = 250;
const SHORTEST: Time = Time::ms(TTL_MS - SLACK_MS);
const CLOCK_ERRORS_MS: [i64; 8] = [
    0,
    1_000,
    -1_000,
    4_000,
    -4_000,
    -50_000,
    1 << 35,
    -(1 << 35),
];

/// One ownership of the lock.
#[derive(Debug)]
struct Grant {
    confirmed: Time,
    /// The end of the confirmed lifetime.
    safe_until: Time,
    /// The end of every lifetime that was requested.
    over_at: Time,
}

/// When a call began, and the grant that it renews.
#[derive(Debug, Clone, Copy)]
struct LockCall {
    began: Time,
    renews: Option<Dot>,
}

#[derive(Debug, Default)]
pub(crate) struct Locks {
    grants: BTreeMap<Dot, Grant>,
    /// What each client renews.
    owners: BTreeMap<usize, Dot>,
    /// The unanswered calls, by number.
    calls: BTreeMap<u64, LockCall>,
    /// The end of the session's acknowledged lifetime.
    session_until: Time,
    clock_error_ms: i64,
    shared_error_ms: i64,
    /// Members have estimated the length of a power failure, so values may live longer.
    pub(crate) had_outage: bool,
}

impl Locks {
    fn granted(&mut self, dot: Dot, began: Time, ttl_ms: u64, now: Time) -> Result<(), String> {
        let grant = self.grants.entry(dot).or_insert(Grant {
            confirmed: now,
            safe_until: Time::ZERO,
            over_at: began + Time::ms(ttl_ms + SLACK_MS),
        });
        grant.safe_until = began + Time::ms(ttl_ms - SLACK_MS);
        let from = grant.confirmed;
        let to = grant.safe_until;
        let mut others = self.grants.iter().filter(|(other, _)| **other != dot);
        match others.find(|(_, other)| other.confirmed.max(from) < other.safe_until.min(to)) {
            Some((other, _)) => Err(format!("{dot} and {other} own the lock together")),
            None => Ok(()),
        }
    }
}

impl World {
    fn lock_ttl_ms(&self) -> u64 {
        self.fleet
            .directives
            .lock_seconds
            .map_or(TTL_MS, |it| it.max(1) * 1_000)
    }

    /// Turns a call into an attempt to take or renew the lock, if its member knows the time.
    pub(super) fn use_lock(&mut self, node: NodeId, asked: &mut Asked) -> Option<()> {
        let locks = &mut self.fleet.locks;
        if self.random.below(30) == 0 {
            let error = *self.random.pick(&CLOCK_ERRORS_MS)?;
            let step = error - std::mem::replace(&mut locks.clock_error_ms, error);
            self.nodes.first_mut()?.clock.step(self.now, step);
        }
        if self.random.below(30) == 0 {
            let error = *self.random.pick(&CLOCK_ERRORS_MS)? * 15;
            let step = error - std::mem::replace(&mut locks.shared_error_ms, error);
            self.nodes
                .iter_mut()
                .for_each(|it| it.clock.step(self.now, step));
            self.count("all_clocks_set");
        }
        self.member(node).filter(|it| !it.is_time_disputed)?;
        let time = self.nodes.get(node)?.clock.trusted(self.now)?;
        let ttl_ms = self.lock_ttl_ms();
        let locks = &mut self.fleet.locks;
        // Owners sometimes vanish, so that the lock expires.
        let owned = locks
            .owners
            .remove(&asked.client)
            .filter(|_| self.random.below(5) > 0);
        let action = match owned.and_then(|dot| locks.grants.get_mut(&dot)) {
            Some(grant) => {
                grant.over_at = self.now + Time::ms(ttl_ms + SLACK_MS);
                Action::Touch(Lifetime::For(ttl_ms))
            }
            None => Action::Put(asked.number.to_string().into(), Lifetime::For(ttl_ms)),
        };
        let mut op = WriteOp::new(Key::parse("/lock").ok()?, action);
        op.condition = Some(owned.map_or(Condition::IfAbsent, Condition::IfMatch));
        locks.calls.insert(
            asked.number,
            LockCall {
                began: self.now,
                renews: owned,
            },
        );
        asked.ops = vec![op.to_local(time)];
        asked.conditional = true;
        asked.name = 0;
        asked.read = None;
        asked.durability = None;
        Some(())
    }

    pub(super) fn lock_answered(
        &mut self,
        asked: &Asked,
        code: Code,
        answer: &Answer,
    ) -> Option<()> {
        let ttl_ms = self.lock_ttl_ms();
        let locks = &mut self.fleet.locks;
        let now = self.now;
        let LockCall { began, renews } = *locks.calls.get(&asked.number)?;
        let (event, verdict) = match (code, Refusal::decode(answer.payload.clone())) {
            (Code::Done, _) => {
                let dot = renews.or(answer.dot)?;
                locks.owners.insert(asked.client, dot);
                let event = renews.map_or("locks_taken", |_| "locks_renewed");
                (event, locks.granted(dot, began, ttl_ms, now))
            }
            (Code::Refused, Ok(Refusal::Write(WriteRefusal::Condition { current, .. }))) => {
                let dot = renews.or(current)?;
                let grant = locks.grants.get(&dot)?;
                let verdict = match renews {
                    Some(_) if now < grant.safe_until => Err(format!("{dot} lost the lock early")),
                    None if began > grant.over_at && !locks.had_outage => {
                        Err(format!("{dot} kept the lock too long"))
                    }
                    _ => Ok(()),
                };
                ("locks_refused", verdict)
            }
            _ => return None,
        };
        locks.calls.remove(&asked.number);
        self.count(event);
        self.note_violation(CHECK, verdict);
        Some(())
    }

    /// Renews the edge replica's session, or starts one.
    pub(super) fn renew_session(&mut self, id: NodeId, database: DatabaseId) -> Option<()> {
        let key = Key::parse("/edge/session").ok()?;
        let began = self.now;
        self.nodes.get(id)?.clock.trusted(began)?;
        let number = self.fleet.number();
        let lifetime = Lifetime::For(TTL_MS);
        let action = if self.versions(id, &database, &key)?.is_empty() {
            if began < self.fleet.locks.session_until {
                self.note_violation(CHECK, Err(format!("n{id} lost its session early")));
            }
            Action::Put(number.to_string().into(), lifetime)
        } else {
            Action::Touch(lifetime)
        };
        let write = Write {
            request: Some(request(number)),
            ops: vec![WriteOp::new(key, action)],
            ..Write::default()
        };
        self.write_locally(
            id,
            database,
            write,
            Durability::Sync,
            move |world, result| {
                if result.is_ok_and(|written| written.dot.is_some()) {
                    world.count("sessions_renewed");
                    world.fleet.locks.session_until = began + SHORTEST;
                }
            },
        );
        Some(())
    }
}
