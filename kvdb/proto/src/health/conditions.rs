//! Turns findings that outlast their grace period into conditions, and logs each change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::DatabaseId;
use libp2p_identity::PeerId;

use super::{Health, Reason};
use crate::limits::MAX_LISTED_CONDITIONS;
use crate::moment::Moment;

/// A problem that needs attention.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Condition {
    /// The kind of problem.
    pub reason: Reason,
    /// What is affected.
    pub subject: Subject,
    /// The cause and the next step, for people to read.
    pub message: String,
    /// How long the problem has lasted.
    pub duration: Duration,
}

/// What a condition is about. With no field set, it is about the whole node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Subject {
    /// A peer.
    pub peer: Option<PeerId>,
    /// A database's name.
    pub database: Option<String>,
    /// A network address or a data directory.
    pub location: Option<String>,
}

impl Subject {
    /// A peer.
    pub fn peer(peer: PeerId) -> Self {
        Self {
            peer: Some(peer),
            ..Self::default()
        }
    }

    /// A database.
    pub fn database(name: &impl ToString) -> Self {
        Self {
            database: Some(name.to_string()),
            ..Self::default()
        }
    }

    /// A network address or a data directory.
    pub fn location(location: &impl ToString) -> Self {
        Self {
            location: Some(location.to_string()),
            ..Self::default()
        }
    }
}

/// Identifies a problem from one sample to the next. Sorts by reason first, so the most urgent problem comes first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FindingKey {
    reason: Reason,
    subject: Subject,
}

/// The problems in one sample. Counts all of them, and describes a bounded number.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    listed: BTreeMap<FindingKey, String>,
    counts: BTreeMap<Reason, usize>,
    /// The copies that other members report as corrupt.
    corrupt: BTreeMap<PeerId, BTreeSet<DatabaseId>>,
}

impl Findings {
    /// Notes that a member reports its own copy as corrupt. That explains why it lags or differs, so this node reports neither.
    #[doc(hidden, alias = "internal")]
    pub fn note_corrupt_copy(&mut self, member: PeerId, database: DatabaseId) {
        self.corrupt.entry(member).or_default().insert(database);
    }

    pub(super) fn is_corrupt_at(&self, member: &PeerId, database: &DatabaseId) -> bool {
        self.corrupt
            .get(member)
            .is_some_and(|all| all.contains(database))
    }

    /// Adds a problem. `describe` gives its subject and message, and runs only if it is listed.
    pub fn add(&mut self, reason: Reason, describe: impl FnOnce() -> (Subject, String)) {
        let count = self.counts.entry(reason).or_default();
        *count += 1;
        if *count <= MAX_LISTED_CONDITIONS {
            let (subject, message) = describe();
            self.listed.insert(FindingKey { reason, subject }, message);
        }
    }

    /// Adds a problem of the whole node.
    pub fn add_node(&mut self, reason: Reason, message: impl Into<String>) {
        self.add(reason, || (Subject::default(), message.into()));
    }

    /// The number of problems, listed or not.
    pub fn count(&self) -> usize {
        self.counts.values().sum()
    }

    /// The message of the most urgent problem with one of these reasons.
    pub(super) fn first_of(&self, reasons: &[Reason]) -> Option<&str> {
        let found = self
            .listed
            .iter()
            .find(|(key, _)| reasons.contains(&key.reason));
        found.map(|(_, message)| message.as_str())
    }

    /// Replaces the message of a problem, if that is listed.
    pub(super) fn reword(&mut self, reason: Reason, subject: Subject, message: String) {
        if let Some(listed) = self.listed.get_mut(&FindingKey { reason, subject }) {
            *listed = message;
        }
    }

    pub(super) fn has(&self, reason: Reason, subject: Subject) -> bool {
        self.listed.contains_key(&FindingKey { reason, subject })
    }

    fn unlisted(&self, reason: Reason) -> usize {
        let count = self.counts.get(&reason).unwrap_or(&0);
        count.saturating_sub(MAX_LISTED_CONDITIONS)
    }
}

/// The findings of the previous sample.
#[derive(Debug, Default)]
pub(super) struct Conditions(BTreeMap<FindingKey, Tracked>);

#[derive(Debug)]
struct Tracked {
    since: Moment,
    reported: bool,
}

impl Conditions {
    /// Whether a finding is in its grace period.
    pub(super) fn has_pending(&self) -> bool {
        self.0.values().any(|it| !it.reported)
    }

    pub(super) fn update(&mut self, findings: &Findings, now: Moment) -> Health {
        self.0
            .retain(|key @ FindingKey { reason, subject }, tracked| {
                let listed = findings.listed.contains_key(key);
                // If the list was truncated, the problem may only have dropped off it, so do not log it as cleared.
                if !listed && tracked.reported && findings.unlisted(*reason) == 0 {
                    tracing::info!(
                        reason = reason.as_str(),
                        peer = subject.peer.map(display),
                        database = subject.database,
                        location = subject.location,
                        seconds = now.saturating_sub(tracked.since).as_secs(),
                        "health condition cleared"
                    );
                }
                listed
            });
        let mut health = Health::default();
        for (key @ FindingKey { reason, subject }, message) in &findings.listed {
            let tracked = self.0.entry(key.clone()).or_insert(Tracked {
                since: now,
                reported: false,
            });
            let duration = now.saturating_sub(tracked.since);
            if duration < reason.grace() {
                continue;
            }
            if !std::mem::replace(&mut tracked.reported, true) {
                // The message may contain text from peers, so log it as a field, which is escaped.
                tracing::warn!(
                    reason = reason.as_str(),
                    severity = reason.severity().as_str(),
                    peer = subject.peer.map(display),
                    database = subject.database,
                    detail = message,
                    "health condition raised"
                );
            }
            *health
                .counts
                .entry(*reason)
                .or_insert(findings.unlisted(*reason)) += 1;
            health.conditions.push(Condition {
                reason: *reason,
                subject: subject.clone(),
                message: message.clone(),
                duration,
            });
        }
        health
    }
}
