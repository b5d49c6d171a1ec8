//! A random model of one put whose attempts are stranded at holders that are cut off, one holder at a time.
//!
//! Other clients put, update, delete and read between the attempts and after the confirmation. Holders restart, discard all history
//! after a sync with another holder, and catch up by snapshot.
//!
//! Each attempt may take effect while the put is unconfirmed, and none afterwards. A retry that the decider refuses is repeated after
//! more calls, and at last when no holder is cut off. The put may have a TTL, and may be part of an import's batch.

use crdt::{Input, OpOutcome, WriteRefusal};

use super::*;

const REQUEST: u8 = 200;

struct Outages {
    fleet: Fleet,
    cut: Option<usize>,
    order: OrderVersion,
    /// The TTL of the retried put, which each attempt counts from its own start. It ends after the last write of the history.
    ttl: Option<u64>,
    /// The expiry of each committed attempt.
    expiries: Vec<u64>,
    /// The retried write also puts another key.
    is_batch: bool,
}

impl Outages {
    fn expiry(&self) -> u64 {
        self.ttl.map_or(u64::MAX, |ttl| self.fleet.now + ttl)
    }

    fn retried_ops(&self) -> Vec<WriteOp> {
        let op = put(REQUEST, self.expiry());
        let other = self.is_batch.then(|| WriteOp {
            key: key("/other"),
            ..op.clone()
        });
        other.into_iter().chain([op]).collect()
    }

    /// A connected holder other than `at`.
    fn peer(&mut self, at: usize) -> usize {
        let other = self.fleet.other(at);
        if Some(other) == self.cut {
            3 - at - other
        } else {
            other
        }
    }

    fn connected(&mut self) -> usize {
        match self.cut {
            Some(cut) => self.fleet.other(cut),
            None => self.fleet.random.below(3),
        }
    }

    /// A quorum check at a connected holder.
    fn check(&mut self) -> usize {
        self.fleet.advance(3);
        let at = self.connected();
        let other = self.peer(at);
        self.fleet.pull(at, other);
        at
    }

    fn replicate(&mut self, at: usize) {
        let other = self.peer(at);
        self.fleet.pull(other, at);
        self.fleet.advance(3);
    }

    /// Returns `false` for a retry that cannot be confirmed.
    fn agree(&mut self, at: usize, request: u8, ops: Vec<WriteOp>) -> bool {
        self.fleet.order = self.order;
        let effects = self.fleet.propose_all(at, request, ops);
        self.fleet.nodes[at].deliver(sealed(&effects), 1);
        !effects.iter().any(|effect| {
            matches!(
                effect,
                Effect::Refused {
                    refusal: WriteRefusal::Unsettled { .. },
                    ..
                }
            )
        })
    }

    fn confirm_retry(&mut self) {
        for _ in 0..2 {
            let at = self.check();
            let is_confirmed = self.agree(at, REQUEST, self.retried_ops());
            self.replicate(at);
            if is_confirmed {
                return;
            }
            self.calls();
        }
        self.cut = None;
        self.fleet.settle();
        self.fleet.advance(3);
    }

    /// A put at the holder that has just been cut off with an attempt. Its client never learns the outcome.
    fn strand_another_put(&mut self, at: usize) {
        self.fleet.advance(3);
        let start = self.fleet.now;
        let request = self.fleet.history.len();
        let request = u8::try_from(request).unwrap();
        let checked = Origin::Checked(WallTime(start));
        (self.fleet).commit(at, write(request, put(request, u64::MAX), checked));
        self.fleet.history.push(Call {
            start,
            end: u64::MAX,
            found: None,
            leaves: Some(Some((request, u64::MAX))),
        });
    }

    /// A call of another client, which completes. `kind` selects a put, an update, a delete or a read.
    fn call(&mut self, kind: usize) {
        let at = self.check();
        let start = self.fleet.now;
        let request = self.fleet.history.len();
        let request = u8::try_from(request).unwrap();
        let winner = self.fleet.winner(at, start);
        let expiry = random_expiry(&mut self.fleet);
        let version = winner.map(|(_, dot)| dot);
        let value = Some((request, expiry));
        let found = Some((winner.map(|(value, _)| value), start));
        let (found, leaves) = match kind {
            0 => {
                let checked = Origin::Checked(WallTime(start));
                (self.fleet).commit(at, write(request, put(request, expiry), checked));
                (None, Some(value))
            }
            1 => {
                self.agree(at, request, vec![if_match(put(request, expiry), version)]);
                (found, Some(value))
            }
            2 if winner.is_some() => {
                self.agree(at, request, vec![delete()]);
                (found, Some(None))
            }
            _ => (found, None),
        };
        self.replicate(at);
        let end = self.fleet.now;
        self.fleet.history.push(Call {
            start,
            end,
            found,
            leaves,
        });
    }

    /// What happens without a client.
    fn background(&mut self) {
        let at = self.connected();
        let other = self.peer(at);
        match self.fleet.random.below(6) {
            0 | 1 => self.fleet.pull(at, other),
            2 => {
                self.fleet.nodes[at].reopen();
                self.fleet.nodes[at].replica.remove_all_duplicates(true);
            }
            3 => {
                self.fleet.pull(other, at);
                self.fleet.pull(at, other);
                self.fleet.nodes[at].turn(vec![Input::Truncate {
                    token: Token(0),
                    through: u64::MAX,
                    limit: usize::MAX,
                }]);
            }
            _ => {}
        }
    }

    /// Up to three calls.
    fn calls(&mut self) {
        for _ in 0..self.fleet.random.below(4) {
            let kind = self.fleet.random.below(4);
            self.call(kind);
            self.background();
        }
    }

    /// Commits an attempt, and returns its holder and whether that had an earlier one.
    fn attempt(&mut self) -> (usize, bool) {
        let at = self.check();
        let checked = Origin::Checked(WallTime(self.fleet.now));
        let effects = self
            .fleet
            .commit(at, batch(REQUEST, self.retried_ops(), checked));
        let is_repeated = |it: &Effect| matches!(it, Effect::Written { outcome, .. } if outcome.ops.contains(&OpOutcome::Repeated));
        let is_repeated = effects.iter().any(is_repeated);
        if !is_repeated {
            self.expiries.push(self.expiry());
        }
        (at, is_repeated)
    }

    /// Whether the history is allowed.
    fn run(mut self) -> Result<(), Vec<Call>> {
        self.calls();
        let start = self.fleet.now;
        let stranded = self.fleet.random.below(3);
        for _ in 0..stranded {
            let at = self.attempt().0;
            self.cut = Some(at);
            if self.fleet.random.below(4) == 0 {
                self.strand_another_put(at);
            }
            self.calls();
        }
        let (at, is_repeated) = self.attempt();
        self.replicate(at);
        if is_repeated {
            self.confirm_retry();
        }
        let end = self.fleet.now;
        self.call(3);
        self.calls();
        if self.ttl.is_some() && self.fleet.random.below(2) == 0 {
            // Only the first attempt has expired when the last holder returns.
            self.fleet.advance(self.expiries[0] - self.fleet.now);
            self.call(3);
            self.cut = None;
        } else {
            self.cut = None;
            self.calls();
        }
        self.fleet.settle();
        self.call(3);
        let attempt = |expiry: &u64| Call {
            start,
            end,
            found: None,
            leaves: Some(Some((REQUEST, *expiry))),
        };
        let is_allowed = self.expiries.iter().map(attempt).any(|attempt| {
            let mut history = self.fleet.history.clone();
            (0..=stranded).any(|_| {
                history.push(attempt);
                is_linearizable(&history, None)
            })
        });
        is_allowed.then_some(()).ok_or(self.fleet.history)
    }
}

/// The expiry of another client's value: after the history, within the next calls, or never.
fn random_expiry(fleet: &mut Fleet) -> u64 {
    match fleet.random.below(5) {
        0 => fleet.now + HOUR,
        1 => fleet.now + 4 + fleet.random.below(12) as u64,
        _ => u64::MAX,
    }
}

fn wrong_histories(order: OrderVersion) -> Vec<(u64, Vec<Call>)> {
    let run = |seed| {
        let mut fleet = Fleet::new(seed);
        let ttl = (fleet.random.below(3) == 0).then_some(HOUR);
        let is_batch = fleet.random.below(4) == 0;
        let outages = Outages {
            fleet,
            cut: None,
            order,
            ttl,
            expiries: Vec::new(),
            is_batch,
        };
        Some((seed, outages.run().err()?))
    };
    (0..histories()).filter_map(run).collect()
}

#[test]
fn a_confirmed_put_never_takes_effect_again() {
    let wrong = wrong_histories(OrderVersion::V2);
    let shortest = wrong.iter().min_by_key(|(_, calls)| calls.len());
    assert!(wrong.is_empty(), "{} fail: {shortest:?}", wrong.len());
}

/// Puts race within the same milliseconds, are committed at several holders, and are settled at any time.
///
/// Some expire at once. The key is read as of the start, since an absent edge replica may have renewed those.
#[test]
fn settlements_of_racing_puts_never_lose_the_key() {
    for seed in 0..histories() {
        let mut fleet = Fleet::new(seed);
        let has_twins = seed % 2 == 0;
        let expiring_percent = if seed % 4 == 1 { 80 } else { 0 };
        let mut puts = Vec::new();
        for step in 0..24 {
            let at = fleet.random.below(3);
            let ms = fleet.random.below(3) / 2;
            let other = fleet.other(at);
            let earlier = u8::try_from(fleet.random.below(usize::from(step) + 1)).unwrap();
            let checked = Origin::Checked(WallTime(fleet.now));
            let expiry = (fleet.random.below(100) < expiring_percent).then_some(fleet.now + 1);
            puts.push(put(step, expiry.unwrap_or(u64::MAX)));
            let op = |request| puts[usize::from(request)].clone();
            let is_recorded = |fleet: &Fleet| {
                let view = fleet.nodes[at].store.view(&database()).unwrap();
                view.request(&RequestId([earlier; 16])).unwrap().is_some()
            };
            match fleet.random.below(6) {
                0 | 1 => drop(fleet.commit(at, write(step, op(step), checked))),
                2 if has_twins => {
                    fleet.commit(at, write(earlier, op(earlier), checked));
                }
                3 | 4 if is_recorded(&fleet) => {
                    fleet.pull(at, fleet.decider);
                    fleet.decider = at;
                    let before = fleet.winner(at, START);
                    let blocks = sealed(&fleet.propose(at, earlier, op(earlier)));
                    fleet.nodes[at].deliver(blocks, 1);
                    let after = fleet.winner(at, START);
                    assert_eq!(before.is_some(), after.is_some(), "seed {seed}");
                    // A late attempt of another settled put may be the value, and then goes.
                    assert!(has_twins || before == after, "seed {seed}");
                }
                _ => fleet.pull(at, other),
            }
            fleet.advance(ms as u64);
        }
        fleet.settle();
        let has_written = !fleet.nodes[0].blocks().is_empty();
        assert_eq!(fleet.winner(0, START).is_some(), has_written, "seed {seed}");
    }
}

#[test]
fn the_model_finds_that_an_unsettled_retry_takes_effect_again() {
    assert!(!wrong_histories(OrderVersion::V1).is_empty());
}
