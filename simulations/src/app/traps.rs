//! The faults of [`Fault::Call`](super::Fault::Call). A fault at a random time rarely meets the few milliseconds of a call, so a
//! trap is armed for a while, and the first suitable call of any node triggers it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crdt::internal::{Action, Lifetime, Write};
use crdt::{Key, RequestId, WallTime};

use super::history::seconds;
use crate::observe::NodeId;
use crate::random::Random;
use crate::time::Time;

/// A key that lives longer does not count as a lease.
const MAX_LEASE: Time = Time::secs(60);

/// A write whose caller gets no response.
#[derive(Debug, Clone, Copy)]
pub(super) struct Loss {
    /// Only the responses are lost, and not the requests.
    pub(super) is_applied: bool,
    /// The write and its retries.
    attempts: u32,
}

/// A node loses all links as it begins a write.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cut {
    pub(super) delay: Time,
    pub(super) lasts: Time,
    /// Outside a fleet, writes stop waiting early, as they do in a paused database. More of them then fit into the cut.
    is_noticed: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Trap {
    Loss(Loss),
    Cut(Cut),
    /// A node that holds a lease pauses until `beyond` after the lease's end: just before it writes another key, or else after any call.
    Pause {
        before_write: bool,
        beyond: Time,
    },
    /// A watch stops before an event, and is reset after `lasts`.
    Lag {
        only_deletes: bool,
        lasts: Time,
    },
}

impl fmt::Display for Trap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Loss(Loss {
                is_applied,
                attempts,
            }) => {
                let part = if is_applied { "response" } else { "request" };
                write!(f, "the next write loses its {part}")?;
                if attempts > 1 {
                    write!(f, " in {attempts} attempts")?;
                }
                Ok(())
            }
            Self::Cut(cut) => write!(
                f,
                "cut off at the next write, for at most {} s",
                seconds(cut.lasts)
            ),
            Self::Pause { beyond, .. } => write!(
                f,
                "paused between calls, until {} s after its lease",
                seconds(beyond)
            ),
            Self::Lag { lasts, .. } => write!(
                f,
                "a watch misses {} s of changes, and is reset",
                seconds(lasts)
            ),
        }
    }
}

impl Trap {
    pub(super) fn loss(random: &mut Random) -> Self {
        Self::Loss(Loss {
            is_applied: random.below(2) == 0,
            // An update hides two failed attempts from its caller.
            attempts: *random.pick(&[1, 2, 3, 4, 6]).unwrap_or(&1),
        })
    }

    pub(super) fn cut(random: &mut Random) -> Self {
        Self::Cut(Cut {
            delay: Time(random.below(4_000)).since(Time(2_000)),
            // Longer than one default deadline, and often than two.
            lasts: Time::ms(random.between(12_000, 30_000)),
            is_noticed: random.below(4) > 0,
        })
    }

    pub(super) fn pause(random: &mut Random) -> Self {
        Self::Pause {
            before_write: random.below(4) > 0,
            beyond: Time::ms(random.between(1_000, 15_000)),
        }
    }

    pub(super) fn lag(random: &mut Random) -> Self {
        Self::Lag {
            only_deletes: random.below(4) > 0,
            lasts: Time::ms(random.between(1, 5_000)),
        }
    }
}

/// A trap, and when a call can trigger it.
#[derive(Debug)]
pub(super) struct Armed {
    /// Its position among the faults of the run.
    pub(super) number: usize,
    pub(super) during: std::ops::Range<Time>,
    pub(super) trap: Trap,
}

#[derive(Debug)]
struct Lease {
    holder: NodeId,
    until: Time,
}

#[derive(Debug)]
struct Isolation {
    node: NodeId,
    until: Time,
    is_noticed: bool,
}

/// The traps of one run.
#[derive(Debug, Default)]
pub(super) struct Traps {
    armed: Vec<Armed>,
    /// When all faults but pauses have ended.
    end: Time,
    /// The writes whose retries are lost too.
    losses: BTreeMap<RequestId, Loss>,
    leases: BTreeMap<Key, Lease>,
    isolation: Option<Isolation>,
}

impl Traps {
    pub(super) fn new(armed: Vec<Armed>, end: Time) -> Self {
        Self {
            armed,
            end,
            ..Self::default()
        }
    }

    pub(super) fn disarm(&mut self) {
        self.end = Time(0);
    }

    /// The traps that no call has triggered. The run is the same without them.
    pub(super) fn unused(&self) -> BTreeSet<usize> {
        self.armed.iter().map(|it| it.number).collect()
    }

    fn trigger<T>(&mut self, now: Time, select: impl Fn(Trap) -> Option<T>) -> Option<T> {
        let suits = |armed: &Armed| {
            now < self.end && armed.during.contains(&now) && select(armed.trap).is_some()
        };
        let at = self.armed.iter().position(suits)?;
        select(self.armed.remove(at).trap)
    }

    /// What happens to an attempt of a write.
    pub(super) fn loss(&mut self, now: Time, request: RequestId) -> Option<Loss> {
        let earlier = self.losses.remove(&request).filter(|_| now < self.end);
        let mut loss = earlier.or_else(|| {
            self.trigger(now, |trap| match trap {
                Trap::Loss(loss) => Some(loss),
                _ => None,
            })
        })?;
        loss.attempts -= 1;
        if loss.attempts > 0 {
            self.losses.insert(request, loss);
        }
        Some(loss)
    }

    /// The cut at a write that waits for other nodes. One node is cut off at a time.
    pub(super) fn cut(&mut self, now: Time, node: NodeId) -> Option<Cut> {
        if self.isolation.as_ref().is_some_and(|it| now < it.until) {
            return None;
        }
        let mut cut = self.trigger(now, |trap| match trap {
            Trap::Cut(cut) => Some(cut),
            _ => None,
        })?;
        cut.lasts = cut.lasts.min(self.end.since(now + cut.delay));
        self.isolation = Some(Isolation {
            node,
            until: now + cut.lasts,
            is_noticed: cut.is_noticed,
        });
        Some(cut)
    }

    /// Whether the node knows that it is still cut off at this time.
    pub(super) fn is_cut_noticed(&self, at: Time, node: NodeId) -> bool {
        let isolation = self.isolation.as_ref();
        isolation.is_some_and(|isolation| {
            isolation.node == node && isolation.is_noticed && at < isolation.until.min(self.end)
        })
    }

    /// Tracks the leases that a successful write takes, renews or ends.
    pub(super) fn wrote(&mut self, now: Time, wall: WallTime, holder: NodeId, write: &Write) {
        for op in &write.ops {
            let lifetime = match op.action {
                Action::Put(_, lifetime) | Action::Touch(lifetime) => lifetime,
                Action::Delete => Lifetime::Forever,
                Action::Update(_) => continue,
            };
            let left = lifetime
                .expiry(wall)
                .map(|expiry| expiry.unix_ms().saturating_sub(wall.0));
            match left.filter(|ms| *ms <= MAX_LEASE.0 / 1_000) {
                Some(ms) => self.leases.insert(
                    op.key.clone(),
                    Lease {
                        holder,
                        until: now + Time::ms(ms),
                    },
                ),
                None => self.leases.remove(&op.key),
            };
        }
    }

    /// How long a node pauses before the write `next`, or with `None` after a successful call.
    pub(super) fn pause(&mut self, now: Time, node: NodeId, next: Option<&Write>) -> Option<Time> {
        self.leases.retain(|_, it| now < it.until.min(self.end));
        let is_renewal =
            |write: &Write| write.ops.iter().all(|op| self.leases.contains_key(&op.key));
        if next.is_some_and(is_renewal) {
            return None;
        }
        let held = self.leases.values().filter(|it| it.holder == node);
        let left = held.map(|it| it.until).max()?.since(now);
        self.trigger(now, |trap| match trap {
            Trap::Pause {
                before_write,
                beyond,
            } if before_write == next.is_some() => Some(left + beyond),
            _ => None,
        })
    }

    /// When a watch that misses this event is reset.
    pub(super) fn lag(&mut self, now: Time, is_delete: bool) -> Option<Time> {
        let lasts = self.trigger(now, |trap| match trap {
            Trap::Lag {
                only_deletes,
                lasts,
            } if is_delete || !only_deletes => Some(lasts),
            _ => None,
        })?;
        Some(self.end.min(now + lasts))
    }
}
