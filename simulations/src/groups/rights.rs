//! Checks that restrictions hold, from what each node knew when it wrote, connected or admitted.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Dot, VersionVector};
use kvdb_proto::PeerId;
use kvdb_sharing::{Group, Right, Roster};

use crate::observe::NodeId;
use crate::world::World;

const RIGHTS_FIRST: &str = "rights come before data";
const REMOVAL_HOLDS: &str = "a ticket lifts only the restrictions that it has seen";
const SET_ASIDE: &str = "refused writes enter only by a merge";

#[derive(Debug, Clone, Copy)]
struct BlockOrigin {
    author: PeerId,
    /// The author's term by its own roster.
    term: usize,
}

/// A sender's roster when a stream began, if the receiver then took it for a writer.
#[derive(Debug)]
struct StreamStart {
    roster: Roster,
    /// The receiver's process.
    incarnation: u64,
}

#[derive(Debug, Default)]
pub(super) struct RightsAudit {
    origins: BTreeMap<Dot, BlockOrigin>,
    /// The blocks that a writer other than their author has had, or that a user has merged.
    pub(super) accepted: VersionVector,
    /// The restrictions that an issuer knew when it admitted their node.
    lifted: BTreeSet<[u8; 16]>,
    /// The terms that each node has begun.
    terms: BTreeSet<(NodeId, usize)>,
    /// By sender and receiver.
    streams: BTreeMap<[NodeId; 2], StreamStart>,
}

impl World {
    pub(super) fn audit_written(&mut self, id: NodeId, dot: Dot) -> Option<()> {
        let author = self.peer_of(id)?;
        let term = self.groups.group(id)?.roster().term(&author);
        self.groups
            .rights
            .origins
            .insert(dot, BlockOrigin { author, term });
        Some(())
    }

    /// Notes blocks that a writer has.
    pub(super) fn audit_accepted(&mut self, id: NodeId, blocks: &VersionVector) {
        let me = self.peer_of(id);
        let audit = &mut self.groups.rights;
        for (replica, seq) in blocks.iter() {
            if audit.origins.get(&Dot { replica, seq }).map(|it| it.author) != me {
                audit.accepted.raise(replica, seq);
            }
        }
    }

    pub(super) fn audit_admission(&mut self, issuer: NodeId, peer: &PeerId) -> Option<()> {
        let seen = self.groups.group(issuer)?.roster().restrictions_of(peer);
        self.groups.rights.lifted.extend(seen);
        Some(())
    }

    pub(super) fn audit_lifted(&mut self, id: NodeId) -> Option<()> {
        let roster = self.groups.group(id)?.roster();
        let lifted = &self.groups.rights.lifted;
        let mut rights = roster.rights().into_iter();
        let (peer, _) = rights.find(|(peer, right)| {
            *right == Right::Write && !roster.restrictions_of(peer).is_subset(lifted)
        })?;
        self.fail_group(
            REMOVAL_HOLDS,
            &format!("n{id} lets n{} write", self.node_of(&peer)?),
        );
        Some(())
    }

    /// A node that begins a term as a writer has no block that it knows to be refused.
    pub(super) fn audit_roster(&mut self, id: NodeId, before: Option<&Group>) -> Option<()> {
        let me = self.peer_of(id)?;
        let blocks = self.shared_blocks(id);
        let term = |group: &Group| group.is_writer().then(|| group.roster().term(&me));
        let before = before.filter(|it| Some(*it.id()) == self.group_id(id));
        let group = self
            .groups
            .subscribed(id)
            .filter(|group| term(group) > before.and_then(term))?;
        let begun = (id, group.roster().term(&me));
        let audit = &self.groups.rights;
        // A rogue takes blocks from any node. If a disputed admission counts again, the rogue is a writer that has accepted them.
        let is_rogue = self.groups.nodes.get(&id).is_some_and(|it| it.is_rogue);
        let is_excused = is_rogue && audit.terms.contains(&begun);
        let is_refused = |dot: &Dot| {
            audit
                .origins
                .get(dot)
                .is_some_and(|origin| group.roster().term(&origin.author) > origin.term)
                && !self.groups.moves.is_from_other_group(dot, group.id())
        };
        let new = blocks
            .beyond(&audit.accepted)
            .beyond(&self.acknowledged_by_rogues(id, group.roster()));
        if let Some(dot) = new
            .iter()
            .map(|(replica, seq)| Dot { replica, seq })
            .find(is_refused)
            && !is_excused
        {
            self.fail_group(SET_ASIDE, &format!("n{id} becomes a writer with {dot}"));
        }
        self.groups.rights.terms.insert(begun);
        self.audit_accepted(id, &blocks);
        Some(())
    }

    /// The blocks that a rogue may have seen acknowledged by another rogue, which its roster lists as a writer. Two rogues sync without
    /// exchanging rosters, so the first never hears that the second is restricted.
    fn acknowledged_by_rogues(&self, id: NodeId, roster: &Roster) -> VersionVector {
        let is_rogue = |node: NodeId| self.groups.nodes.get(&node).is_some_and(|it| it.is_rogue);
        let mut blocks = VersionVector::default();
        for writer in roster.writers().iter().filter_map(|it| self.node_of(it)) {
            if writer != id && is_rogue(id) && is_rogue(writer) {
                blocks.merge(&self.shared_blocks(writer));
            }
        }
        blocks
    }

    pub(super) fn audit_stream(&mut self, id: NodeId, other: NodeId) -> Option<()> {
        self.groups.rights.streams.remove(&[id, other]);
        self.groups
            .group(other)?
            .roster()
            .writers()
            .get(&self.peer_of(id)?)?;
        let roster = self.groups.group(id)?.roster().clone();
        let incarnation = self.incarnation(other);
        self.groups.rights.streams.insert(
            [id, other],
            StreamStart {
                roster,
                incarnation,
            },
        );
        Some(())
    }

    /// The receiver of a writer's data has heard of the restrictions that the writer knew when they connected.
    pub(super) fn audit_rights_first(&mut self, id: NodeId, other: NodeId) -> Option<()> {
        let me = self.peer_of(id)?;
        let start = self.groups.rights.streams.remove(&[id, other])?;
        let ours = self.groups.group(id)?.roster();
        let theirs = self.groups.group(other)?.roster();
        let is_trusted =
            theirs.writers().contains(&me) && theirs.term(&me) <= start.roster.term(&me);
        (start.incarnation == self.incarnation(other) && is_trusted).then_some(())?;
        let is_unheard = |peer| {
            let known = &start.roster.restrictions_of(peer) & &ours.restrictions_of(peer);
            !known.is_subset(&theirs.restrictions_of(peer))
        };
        let restricted = self.nodes.iter().find(|it| is_unheard(&it.peer))?.id;
        self.fail_group(
            RIGHTS_FIRST,
            &format!(
                "n{id} sends data to n{other}, which has not heard of n{restricted}'s restriction"
            ),
        );
        Some(())
    }
}
