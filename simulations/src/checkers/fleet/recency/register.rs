//! One key as a multi-value register, judged by requests, responses and their order alone. The simulator and `tests/history`
//! share these rules:
//!
//! - **No invented value.** Some client has sent each value.
//! - **No obsolete version.** If write A was confirmed before write B started, and B before the call started, A is gone.
//!   This catches stale reads, spurious siblings and ineffective deletes.
//! - **No lost put.** A put confirmed before the call started is present, unless it may have expired, or a delete or a put
//!   that is present or expired may have followed it.
//!
//! - **No late copy.** A request that fails over can commit on two holders. The second rule applies to both copies, and a
//!   confirmed delete that found nothing removes no later put.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::{Dot, RequestId};
use thiserror::Error;

/// A position in the order of all requests and responses.
pub type Position = u64;

/// One request's write to one key, over all attempts.
#[derive(Debug, Default)]
pub struct Write {
    /// Names the write in reports.
    pub number: u64,
    /// `None` for a delete.
    pub value: Option<Bytes>,
    /// The start of the first attempt.
    pub started: Position,
    /// The first confirmation, if the request has the database's durability.
    pub confirmed: Option<(Position, Option<Dot>)>,
    /// The client repeated the request.
    pub retried: bool,
    /// The earliest position at which the value may expire.
    pub expires: Option<Position>,
}

impl Write {
    /// Whether the client had its confirmation before `position`.
    pub fn confirmed_before(&self, position: Position) -> bool {
        self.confirmed.is_some_and(|(at, _)| at < position)
    }

    /// The dot of the confirmation.
    pub fn dot(&self) -> Option<Dot> {
        self.confirmed?.1
    }

    /// Whether this write may have left the key without a value by `position`.
    pub fn removes_by(&self, position: Position) -> bool {
        let deletes = self.value.is_none().then_some(self.started);
        deletes.or(self.expires).is_some_and(|at| at <= position)
    }

    /// Whether this write cannot have replaced `other`.
    fn precedes(&self, other: &Self) -> bool {
        self.confirmed_before(other.started)
    }
}

/// A call that observes the key: a read, a condition, or a delete that finds nothing.
#[derive(Debug, Clone, Copy)]
pub struct Observer {
    pub request: RequestId,
    pub start: Position,
    pub end: Position,
}

/// A broken rule, with the numbers of the writes involved.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Anomaly {
    #[error("sees {0:?}, which no client wrote")]
    Invented(Bytes),
    #[error("sees #{write} ({dot}), which the confirmed write #{by} replaced")]
    Obsolete { write: u64, dot: Dot, by: u64 },
    #[error("misses the confirmed put #{0}")]
    Lost(u64),
}

/// The writes to one key.
#[derive(Debug, Default)]
pub struct Register(pub BTreeMap<RequestId, Write>);

#[expect(clippy::missing_errors_doc, reason = "the error is the broken rule")]
impl Register {
    /// The put of `value`.
    pub fn put_of(&self, value: &[u8]) -> Result<&Write, Anomaly> {
        let mut writes = self.0.values();
        writes
            .find(|write| write.value.as_deref() == Some(value))
            .ok_or_else(|| Anomaly::Invented(Bytes::copy_from_slice(value)))
    }

    /// Among the writes confirmed before `start`, one that must have replaced `write`.
    pub fn successor(&self, write: &Write, start: Position) -> Option<&Write> {
        let confirmed = write.confirmed.map(|(at, _)| at);
        self.0.values().find(|later| {
            later.confirmed_before(start) && confirmed.is_some_and(|at| at < later.started)
        })
    }

    /// Checks an observation that reveals only the dot of the winner, or that the key is absent.
    pub fn check_winner(&self, winner: Option<Dot>, observer: Observer) -> Result<(), Anomaly> {
        let Some(dot) = winner else {
            return self.check_nothing_lost(&[], observer);
        };
        for write in self.0.values().filter(|write| write.dot() == winner) {
            if let Some(later) = self.successor(write, observer.start) {
                let write = write.number;
                let by = later.number;
                return Err(Anomaly::Obsolete { write, dot, by });
            }
        }
        Ok(())
    }

    /// Checks one value that a read returned, and finds its put.
    pub fn check_value(
        &self,
        dot: Dot,
        value: &[u8],
        observer: Observer,
    ) -> Result<&Write, Anomaly> {
        self.check_winner(Some(dot), observer)?;
        self.put_of(value)
    }

    /// Checks that a value is not a copy, under any dot, of a put that was replaced.
    pub fn check_not_late(
        &self,
        dot: Dot,
        value: &[u8],
        observer: Observer,
    ) -> Result<(), Anomaly> {
        let write = self.put_of(value)?;
        self.successor(write, observer.start)
            .map_or(Ok(()), |later| {
                Err(Anomaly::Obsolete {
                    write: write.number,
                    dot,
                    by: later.number,
                })
            })
    }

    /// `present` holds the puts whose values the observer saw.
    pub fn check_nothing_lost(
        &self,
        present: &[&Write],
        observer: Observer,
    ) -> Result<(), Anomaly> {
        self.others(observer)
            .filter(|write| write.value.is_some() && write.confirmed_before(observer.start))
            .max_by_key(|write| write.started)
            .map_or(Ok(()), |put| self.check_not_lost(put, present, observer))
    }

    /// Checks that `put` is among the `present` puts, or may have been replaced or have expired.
    pub fn check_not_lost(
        &self,
        put: &Write,
        present: &[&Write],
        observer: Observer,
    ) -> Result<(), Anomaly> {
        let removals = self
            .others(observer)
            .filter(|write| write.removes_by(observer.end));
        let mut candidates = present.iter().copied().chain(removals);
        if candidates.all(|write| write.precedes(put)) {
            return Err(Anomaly::Lost(put.number));
        }
        Ok(())
    }

    fn others(&self, observer: Observer) -> impl Iterator<Item = &Write> {
        let writes = self.0.iter();
        writes.filter_map(move |(request, write)| (*request != observer.request).then_some(write))
    }
}
