//! Decides when a replica polls, what it reports, and when it rebases.

use std::collections::BTreeMap;

use crdt::{Backoff, DatabaseId, Dot, VersionVector};
use kvdb_proto::PeerId;

use super::terms::{Quorum, Report, Response};
use crate::Moment;
use crate::registry::majority;

/// How long an obstacle must last. A block that came from one holder looks like one until that holder acknowledges it.
const SETTLE_TIME: Moment = Moment::from_secs(3);
/// The pause after a failed rebase, during which the database accepts writes.
const RETRY: Backoff = Backoff::new(Moment::from_secs(4), Moment::from_secs(300));

/// The state of one local copy.
#[derive(Debug, Clone, Default)]
pub struct CopySample {
    /// The blocks that the fleet has confirmed.
    pub confirmed: VersionVector,
    /// The site's latest blocks beyond those; `None` if that is unknown.
    pub unsent: Option<VersionVector>,
    /// A holder is connected, and no session with one lacks blocks.
    pub has_caught_up: bool,
    /// The holder from `Quorum::base`.
    pub base: Option<PeerId>,
    /// The blocks that keep the rest from being sent.
    pub obstacles: Vec<Dot>,
}

impl Quorum {
    /// The holder to rebase onto, and the blocks that any holder has; `None` without sessions with a majority.
    pub fn base(
        &self,
        mut sessions: Vec<(PeerId, VersionVector)>,
    ) -> Option<(PeerId, VersionVector)> {
        sessions.retain(|(peer, _)| self.ready.contains(peer));
        let mut fleet = VersionVector::default();
        for (_, durable) in &sessions {
            fleet.merge(durable);
        }
        let first = sessions.iter().map(|(peer, _)| *peer).min()?;
        (sessions.len() >= majority(self.ready.len())).then_some((first, fleet))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    AwaitingTurn,
    Running,
    /// The turn lasts until the fleet has the reissued blocks, where the site's next replica looks for them.
    Sending,
}

#[derive(Debug)]
struct Turn {
    database: DatabaseId,
    holder: PeerId,
    phase: Phase,
}

#[derive(Debug, Default)]
struct Progress {
    /// The unsent blocks of an earlier sample, until they are confirmed.
    awaited: Option<VersionVector>,
    is_sent: bool,
    /// When each obstacle was first seen.
    obstacles: BTreeMap<Dot, Moment>,
}

/// A replica's schedule. Call [`Self::observe`] before each poll.
#[derive(Debug, Default)]
pub struct Schedule {
    copies: BTreeMap<DatabaseId, Progress>,
    is_synced: bool,
    turn: Option<Turn>,
    failures: u32,
    not_before: Moment,
}

impl Schedule {
    /// Takes in the state of all copies.
    pub fn observe(&mut self, samples: BTreeMap<DatabaseId, CopySample>, now: Moment) {
        let mut before = std::mem::take(&mut self.copies);
        let mut blocked = None;
        self.is_synced = true;
        for (database, sample) in samples {
            let old = before.remove(&database).unwrap_or_default();
            let awaited = old.awaited.or_else(|| sample.unsent.clone());
            let is_sent = awaited
                .as_ref()
                .is_some_and(|it| sample.confirmed.dominates(it));
            let since = |dot| (dot, old.obstacles.get(&dot).copied().unwrap_or(now));
            let obstacles: BTreeMap<_, _> = sample.obstacles.into_iter().map(since).collect();
            let is_blocked = obstacles.values().any(|since| now >= *since + SETTLE_TIME);
            self.is_synced &= is_sent && sample.has_caught_up;
            self.turn.take_if(|it| {
                it.database == database && it.phase == Phase::Sending && (is_sent || is_blocked)
            });
            if let Some(holder) = sample.base.filter(|_| is_blocked && now >= self.not_before) {
                blocked.get_or_insert(Turn {
                    database,
                    holder,
                    phase: Phase::AwaitingTurn,
                });
            }
            let awaited = if is_sent { sample.unsent } else { awaited };
            let awaited = awaited.filter(|it| !it.is_empty());
            self.copies.insert(
                database,
                Progress {
                    awaited,
                    is_sent,
                    obstacles,
                },
            );
        }
        let lasts = |it: &Turn| match it.phase {
            Phase::AwaitingTurn => false,
            Phase::Running => true,
            Phase::Sending => self.copies.contains_key(&it.database),
        };
        self.turn = self.turn.take().filter(lasts).or(blocked);
    }

    /// Whether a database needs sessions with its holders, which may have closed it.
    pub fn is_sending(&self, database: &DatabaseId) -> bool {
        self.copies.get(database).is_some_and(|it| !it.is_sent)
    }

    /// Whether the replica must poll ahead of its interval, to get or keep a turn.
    pub fn is_urgent(&self) -> bool {
        self.turn.is_some()
    }

    /// The report for a member.
    pub fn report(&self, member: PeerId, excluded: u64) -> Report {
        Report {
            is_synced: self.is_synced,
            excluded,
            wants_turn: self.turn.as_ref().is_some_and(|it| it.holder == member),
        }
    }

    /// Returns the database to rebase onto this member now. [`Self::rebased`] must follow.
    pub fn responded(&mut self, member: PeerId, response: &Response) -> Option<DatabaseId> {
        let (turn, terms) = self.turn.as_mut().zip(response.terms.as_ref())?;
        (terms.has_turn && turn.holder == member && turn.phase == Phase::AwaitingTurn).then(|| {
            turn.phase = Phase::Running;
            turn.database
        })
    }

    /// The database that is being rebased.
    pub fn rebasing(&self) -> Option<DatabaseId> {
        self.turn
            .as_ref()
            .filter(|it| it.phase == Phase::Running)
            .map(|it| it.database)
    }

    /// Ends the rebase.
    pub fn rebased(&mut self, succeeded: bool, now: Moment) {
        let Some(turn) = self.turn.take() else { return };
        self.copies.remove(&turn.database);
        if succeeded {
            self.failures = 0;
            self.turn = Some(Turn {
                phase: Phase::Sending,
                ..turn
            });
        } else {
            self.not_before = now + RETRY.after(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
    }
}
