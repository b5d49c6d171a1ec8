//! The state of one copy, as a replica's state machine observes it.

use crdt::{Dot, VersionVector, View};
use kvdb_proto::PeerId;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::internal::{CopyRecord, RebaseError, obstacles, unsent_blocks};
use kvdb_proto::replication::internal::Sessions;

use super::edge::Edge;
use crate::registry::majority;

/// The progress of a rebase's download.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Download {
    /// There is no download.
    #[default]
    None,
    /// The download is requested, arriving or being built.
    Running,
    /// The download is complete, and only the switch to it remains.
    Built,
}

/// Whether a copy that omits values must rebase to fetch some of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refill {
    Unneeded,
    /// A refill is due once the fleet has the reissued blocks of the copy's last rebase.
    AfterSending,
    Due,
}

/// A ready holder that has a session with a copy.
#[derive(Debug, Clone, Copy)]
pub(super) struct HolderSession {
    pub(super) peer: PeerId,
    /// The copy has caught up with the holder.
    pub(super) is_synced: bool,
}

/// The state of one open copy.
#[derive(Debug, Clone, Default)]
pub struct CopySample {
    /// The copy's merged blocks.
    pub merged: VersionVector,
    /// The blocks that the fleet has confirmed.
    pub confirmed: VersionVector,
    /// The site's latest blocks that the fleet has not confirmed.
    pub unsent: VersionVector,
    /// See [`Download`].
    pub download: Download,
    /// The space on the copy's disk. The driver sets this field and `is_history_full`.
    pub space: Space,
    /// The copy refuses puts, because its unsent history has reached its limit.
    pub is_history_full: bool,
    pub(super) revision: u64,
    pub(super) sessions: Sessions,
    pub(super) holders: Vec<HolderSession>,
    /// Another replica of the site has a session.
    pub(super) reaches_site: bool,
    /// The holder to rebase onto; `None` unless the copy has sessions with a majority of the ready holders.
    pub(super) base: Option<PeerId>,
    /// The blocks that at least one of `holders` has.
    pub(super) fleet: VersionVector,
    /// The blocks that the fleet lacks and the copy cannot send. They hold up all later blocks.
    pub(super) obstacles: Vec<Dot>,
    /// `None` unless the copy omits values.
    pub(super) refill: Option<Refill>,
}

impl CopySample {
    /// Samples a copy.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn of(
        edge: &Edge,
        me: &PeerId,
        record: &CopyRecord,
        sessions: Sessions,
        is_built: bool,
        view: &impl View,
    ) -> Result<Self, RebaseError> {
        let state = view.state()?;
        let quorum = edge.quorum(&record.name);
        let confirmed = quorum.confirmed(&sessions.acknowledged);
        let mut sample = Self {
            merged: state.merged(),
            unsent: unsent_blocks(&state, &confirmed, &record.site),
            confirmed,
            revision: state.meta.revision,
            refill: record.omissions.as_ref().map(|_| Refill::Unneeded),
            reaches_site: edge.site().keys().any(|it| sessions.open.contains_key(it)),
            download: match (sessions.is_downloading, is_built) {
                (false, _) => Download::None,
                (true, false) => Download::Running,
                (true, true) => Download::Built,
            },
            ..Self::default()
        };
        for (peer, session) in sessions
            .open
            .iter()
            .filter(|(peer, _)| quorum.includes(peer))
        {
            sample.holders.push(HolderSession {
                peer: *peer,
                is_synced: session.is_synced,
            });
            sample.fleet.merge(&session.durable);
        }
        if sample.holders.len() >= majority(quorum.ready.len()) {
            sample.base = sample.holders.first().map(|it| it.peer);
            let next = |(replica, _)| Dot {
                replica,
                seq: sample.fleet.get(&replica) + 1,
            };
            if record.eviction.is_some() {
                sample.obstacles = sample
                    .merged
                    .beyond(&sample.fleet)
                    .iter()
                    .map(next)
                    .collect();
            } else if let Some(scope) = edge.grant().and_then(|it| it.scope(me, &record.name)) {
                sample.obstacles = obstacles(view, &sample.merged, &sample.fleet, &scope)?;
            } else if record.omissions.is_some() {
                // A copy that omits values cannot send a snapshot, so any discarded block that the fleet lacks is an obstacle.
                sample.obstacles = state
                    .floors
                    .beyond(&sample.fleet)
                    .iter()
                    .map(next)
                    .collect();
            }
        }
        if let Some(it) = record.omissions.as_ref().filter(|it| it.is_due) {
            let is_sent = sample.base.is_some() && sample.fleet.dominates(&it.reissued);
            sample.refill = Some(if is_sent {
                Refill::Due
            } else {
                Refill::AfterSending
            });
        }
        Ok(Self { sessions, ..sample })
    }

    /// The number of the site's commits that the fleet has not confirmed.
    pub fn backlog(&self) -> u64 {
        let beyond = |(writer, seq): (_, u64)| seq.saturating_sub(self.confirmed.get(&writer));
        self.unsent.iter().map(beyond).sum()
    }

    pub(super) fn needs_rebase(&self) -> bool {
        !self.obstacles.is_empty() || self.refill == Some(Refill::Due)
    }

    /// Whether no holder with a session is known to be ahead. This holds without any session, because a holder closes the sessions of an
    /// idle database.
    pub(super) fn has_caught_up(&self) -> bool {
        self.holders.iter().all(|it| it.is_synced)
    }

    /// Whether a holder's snapshot would include all the blocks that the copy has received from the fleet.
    pub(super) fn is_covered_by(&self, holder: &PeerId) -> bool {
        self.sessions.open.get(holder).is_some_and(|session| {
            let mut beyond = self
                .merged
                .iter()
                .filter(|(writer, seq)| *seq > session.durable.get(writer));
            beyond.all(|(writer, _)| self.fleet.get(&writer) <= session.durable.get(&writer))
        })
    }
}
