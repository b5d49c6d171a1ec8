//! What the clients saw. Times are microseconds since the start of the run, including the hours that it skips.

use std::fmt;

use crdt::Dot;

use crate::failovers::Failovers;

pub(crate) type Time = u64;
pub(crate) const SECOND: Time = 1_000_000;
/// A dot and its value. Each request writes a different value.
pub(crate) type Version = (Dot, String);

pub(crate) fn seconds(time: Time) -> String {
    format!("{}.{:03} s", time / SECOND, time / 1_000 % 1_000)
}

#[derive(Debug, Clone, PartialEq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Op {
    Put(String),
    /// With its TTL.
    ExpiringPut(String, Time),
    /// A conditional put that expects this version, or an absent key.
    Swap(Option<Version>, String),
    /// A put that only an edge replica acknowledges.
    EdgePut(String),
    Delete,
    /// A conditional delete of this version.
    Unlock(Version),
    /// Takes a lock or opens a session, with a TTL.
    Acquire(String, Time),
    /// A touch that gives this version a new TTL.
    Renew(Version, Time),
    /// An unconditional touch, with its TTL.
    Touch(Time),
    Purge,
    Get,
    ConfirmedGet,
    Siblings,
    ConfirmedSiblings,
    /// One key of a listing after the run.
    Listed,
    Event,
    /// The watch forgot this key, and lists again.
    Reset,
    Redis(Command),
    /// A transaction that moves a value to the last of two keys, or else to the first.
    Move(bool),
    /// Reads both keys at once. The reply is the number of values.
    Count,
}

/// Redis commands on a key whose values are integers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Command {
    Incr,
    Set(u64),
    SetNx(u64),
    GetDel,
    /// An increment by a script, by way of a hash and `RENAME`.
    Script,
    /// An increment with `WATCH`, `GET` and `SET`.
    Watch,
}

impl Op {
    pub(crate) fn value(&self) -> Option<&str> {
        match self {
            Self::Put(value)
            | Self::ExpiringPut(value, _)
            | Self::Acquire(value, _)
            | Self::EdgePut(value)
            | Self::Swap(_, value) => Some(value),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Outcome {
    Written(Option<Dot>),
    Saw(Vec<Version>),
    /// The condition failed, because the key has this version.
    Rejected(Option<Dot>),
    /// A Redis reply; `None` is nil, and `OK` is 1.
    Replied(Option<u64>),
    Failed(String),
    /// The call failed, but may have written.
    Unknown(String),
}

/// One attempt of a request, or one watch event.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Call {
    pub request: u64,
    /// The node that was called, or that the watch started at.
    pub node: usize,
    pub key: String,
    pub op: Op,
    pub outcome: Outcome,
    pub start: Time,
    pub end: Time,
}

impl Call {
    pub(crate) fn saw(&self) -> &[Version] {
        match &self.outcome {
            Outcome::Saw(versions) => versions,
            _ => &[],
        }
    }

    pub(crate) fn failed(&self) -> bool {
        matches!(self.outcome, Outcome::Failed(_) | Outcome::Unknown(_))
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |dot: &Dot| format!("{:.4}-{}", dot.to_string(), dot.seq);
        let dot = |dot: &Option<Dot>| dot.as_ref().map_or("absent".into(), short);
        let version = |(dot, value): &Version| format!("{value} ({})", short(dot));
        let Self { request, node, .. } = self;
        write!(f, "#{request} n{node} {} {}", self.key, self.op)?;
        match &self.op {
            Op::Put(value) | Op::EdgePut(value) => write!(f, " {value}")?,
            Op::Renew(held, ttl) => write!(f, " {} for {}", version(held), seconds(*ttl))?,
            Op::ExpiringPut(value, ttl) | Op::Acquire(value, ttl) => {
                write!(f, " {value} for {}", seconds(*ttl))?;
            }
            Op::Swap(None, value) => write!(f, " absent to {value}")?,
            Op::Swap(Some(from), value) => write!(f, " {} to {value}", version(from))?,
            Op::Unlock(owner) => write!(f, " {}", version(owner))?,
            Op::Redis(command) => write!(f, " {command:?}")?,
            _ => {}
        }
        let outcome = match &self.outcome {
            Outcome::Written(None) => "ok".into(),
            Outcome::Written(written) => format!("ok ({})", dot(written)),
            Outcome::Saw(versions) if versions.is_empty() => "absent".into(),
            Outcome::Saw(versions) => versions.iter().map(version).collect::<Vec<_>>().join(", "),
            Outcome::Rejected(current) => format!("412 ({})", dot(current)),
            Outcome::Replied(reply) => reply.map_or("nil".into(), |it| it.to_string()),
            Outcome::Failed(error) => format!("failed: {error}"),
            Outcome::Unknown(error) => format!("unknown: {error}"),
        };
        write!(f, " → {outcome}")
    }
}

/// A fault, from its injection until the fleet has recovered.
#[derive(Debug, Clone)]
pub(crate) struct Outage {
    pub label: String,
    pub start: Time,
    pub end: Time,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    /// In the order of their ends.
    pub calls: Vec<Call>,
    pub outages: Vec<Outage>,
    pub failovers: Failovers,
    /// The nodes at which a watch of all keys started.
    pub watches: Vec<usize>,
}

impl History {
    pub(crate) fn overlaps_outage(&self, call: &Call) -> bool {
        let overlaps = |outage: &Outage| outage.start <= call.end && call.start <= outage.end;
        self.outages.iter().any(overlaps)
    }
}
