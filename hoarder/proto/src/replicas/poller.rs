//! Decides when a replica polls one member.
//!
//! **The rule.** A poll is always open at the member, which holds it until the response changes. The replica replaces that poll if its own
//! report or its health changes, or if it needs the member to open a database. Changes of its free space and backlog wait for the next
//! poll.

use crdt::Backoff;

use super::hold::{LongPoll, Tag};
use super::terms::{Report, Request};
use super::{POLL_INTERVAL, Poll};
use crate::Moment;
use crate::registry::replicas::Copies;
use crate::registry::vitals::Vitals;

/// The pause after a poll that failed, was out of date, or did not open a database.
const RETRY: Backoff = Backoff::new(Moment::from_millis(100), Moment::from_secs(30));

/// The outcome of the last poll that ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Outcome {
    #[default]
    Failed,
    /// The member's registry is behind that of another member.
    Stale,
    /// The response was accepted, but the member does not support long polls.
    Accepted,
    Tagged(Tag),
}

/// What a replica sends in a poll.
#[derive(Debug)]
pub(super) struct PollContents<'a> {
    pub(super) poll: Poll,
    pub(super) report: Report,
    pub(super) copies: Copies,
    pub(super) vitals: &'a Vitals,
}

/// When a poll was sent, and its report.
#[derive(Debug, Clone, Copy)]
struct SentPoll {
    at: Moment,
    report: Report,
}

/// The polls on one connection.
#[derive(Debug, Default)]
pub(super) struct Poller {
    outcome: Outcome,
    last: Option<SentPoll>,
    copies: Copies,
    vitals: Vitals,
    /// `Some` while the last poll is open; `true` if the member may hold it.
    open: Option<bool>,
    failures: u32,
    wakes: u32,
}

impl Poller {
    pub(super) fn is_online(&self) -> bool {
        matches!(self.outcome, Outcome::Accepted | Outcome::Tagged(_))
    }

    /// Whether the last response is still current, because the member supports long polls and would have reported any change.
    pub(super) fn is_current(&self) -> bool {
        matches!(self.outcome, Outcome::Tagged(_))
    }

    /// The poll to send now, if any, which replaces the open poll. `interval` applies to members that do not support long polls.
    pub(super) fn next(
        &mut self,
        contents: PollContents<'_>,
        wakes: bool,
        interval: Moment,
        now: Moment,
    ) -> Option<LongPoll> {
        let PollContents {
            poll,
            report,
            copies,
            vitals,
        } = contents;
        self.wakes *= u32::from(wakes);
        let is_news = self.last.is_none_or(|it| it.report != report)
            || self.copies != copies
            || !self.vitals.has_health_of(vitals);
        let pause = match self.outcome {
            _ if self.open == Some(false) => return None,
            Outcome::Failed | Outcome::Stale => RETRY.after(self.failures.saturating_sub(1)),
            _ if wakes => {
                RETRY
                    .after(self.wakes)
                    .min(if is_news { POLL_INTERVAL } else { Moment::MAX })
            }
            Outcome::Tagged(_) if is_news => Moment::ZERO,
            Outcome::Tagged(_) if self.open.is_some() => return None,
            Outcome::Tagged(_) => RETRY.after(0),
            Outcome::Accepted if is_news || report.wants_turn => POLL_INTERVAL,
            Outcome::Accepted => interval,
        };
        if self.last.is_some_and(|it| now < it.at + pause) {
            return None;
        }
        let known = match self.outcome {
            // Ask for a full response if `wants_turn` has changed: a turn that was granted earlier may have gone to another replica.
            Outcome::Tagged(tag)
                if self
                    .last
                    .is_some_and(|it| it.report.wants_turn == report.wants_turn) =>
            {
                Some(tag)
            }
            _ => None,
        };
        self.last = Some(SentPoll { at: now, report });
        self.open = Some(known.is_some());
        self.wakes = self.wakes.saturating_add(wakes.into());
        self.copies.clone_from(&copies);
        self.vitals.clone_from(vitals);
        let report = Some(report);
        Some(LongPoll {
            request: Request { poll, report },
            known,
            copies,
            vitals: Some(vitals.clone()),
        })
    }

    pub(super) fn ended(&mut self, outcome: Outcome) {
        self.outcome = outcome;
        self.open = None;
        self.failures = if self.is_online() {
            0
        } else {
            self.failures.saturating_add(1)
        };
    }
}
