//! Decides when a node undoes the blocks that its group has refused.
//!
//! **The rule.** A reader waits until every writer has declared its cutoffs. It then replaces its copy with the copy of a writer that has
//! all the reader's accepted blocks. A node with a new write ticket does not wait for absent writers, because it cannot write meanwhile. If
//! an absent writer has accepted one of the undone blocks, the node gets that block back when the writer returns.

use crdt::VersionVector;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;
use kvdb_proto::replication::internal::PeerStates;

use super::{Group, LocalCopy, Right, union};
use kvdb_proto::replication::Moment;

/// How long the writers have to acknowledge a node's blocks before it concludes that they refuse them.
const ROLLBACK_DELAY: Moment = Moment::from_secs(3);

/// A node must replace its copy with a writer's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollback {
    /// The writer.
    pub from: PeerId,
    /// The blocks that the writer has.
    pub accepted: VersionVector,
    /// The blocks that other nodes have, including those that may arrive before the copy is replaced. The values of any block outside this
    /// set are lost unless the node saves them.
    pub elsewhere: VersionVector,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum RollbackState {
    #[default]
    Idle,
    /// The node had the blocks `offered` at the time `since`. Only those are judged after the delay, because under constant writes the
    /// latest blocks are never acknowledged yet.
    Waiting {
        since: Moment,
        offered: VersionVector,
    },
    Running,
}

impl Group {
    /// The other writers that have not declared their cutoffs for the known restrictions, and so may have accepted further blocks.
    pub(crate) fn awaited_writers(&self, peers: &PeerStates) -> Vec<PeerId> {
        let heard = |peer| self.roster().declaration(&peer).map(|it| it.heard);
        let has_declared = |peer: &PeerId| match heard(*peer) {
            None => peers.sessions.contains_key(peer) && self.agrees_with(peer),
            theirs => theirs == heard(self.me),
        };
        self.other_writers()
            .into_iter()
            .filter(|it| !has_declared(it))
            .collect()
    }
}

impl RollbackState {
    pub(crate) fn step(
        &mut self,
        group: &Group,
        copy: &LocalCopy,
        peers: &PeerStates,
        now: Moment,
    ) -> Option<Rollback> {
        if *self == Self::Running {
            return None;
        }
        let may_undo = match group.right() {
            Right::Write => !group.is_writer(),
            Right::Read => {
                group.awaited_writers(peers).is_empty() && !Defect::ReaderKeepsRefused.is_active()
            }
            Right::Removed => false,
        };
        let mut sources = group.other_writers();
        sources.retain(|writer| may_undo && peers.sessions.contains_key(writer));
        let accepted = sources
            .first()
            .map(|_| copy.accepted(group.roster(), peers));
        let Some(accepted) = accepted.filter(|it| *it != copy.merged) else {
            *self = Self::Idle;
            return None;
        };
        let at_writers = sources.iter().filter_map(|it| peers.sessions.get(it));
        if !union(at_writers.map(|it| &it.merged)).dominates(&accepted) {
            return None;
        }
        let offered = match self {
            Self::Waiting { since, .. } if now < *since + ROLLBACK_DELAY => return None,
            Self::Waiting { offered, .. } => std::mem::take(offered),
            _ => VersionVector::default(),
        };
        *self = Self::Waiting {
            since: now,
            offered: copy.merged.clone(),
        };
        offered.first_beyond(&accepted)?;
        let kept = offered
            .iter()
            .map(|(id, seq)| (id, seq.min(accepted.get(&id))))
            .collect();
        let mut sessions = peers.sessions.iter();
        let (from, source) = sessions
            .find(|(peer, session)| sources.contains(peer) && session.merged.dominates(&kept))?;
        *self = Self::Running;
        let mut elsewhere = union([&accepted, &source.merged].into_iter());
        // If another node's writer id has no block to undo, its later blocks are safe too: they can only come from a node that has them.
        let continued = elsewhere.iter().filter(|(id, seq)| {
            *seq >= copy.merged.get(id) && copy.authors.get(id) != Some(&group.me)
        });
        let continued = continued.map(|(id, _)| (id, u64::MAX)).collect();
        elsewhere.merge(&continued);
        Some(Rollback {
            from: *from,
            accepted: source.merged.clone(),
            elsewhere,
        })
    }
}
