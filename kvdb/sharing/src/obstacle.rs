//! Explains what keeps a subscription from syncing, and names the remedy.

use crdt::{DatabaseName, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::health::Reason;

use super::declaration::block_rules;
use super::moving::way_out;
use super::{Group, LocalCopy, Right, SubscriptionState, SubscriptionView, missing};

/// A problem of a subscription that lasts until a user acts.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Obstacle {
    /// The health condition.
    pub reason: Reason,
    /// The cause and the remedy.
    pub message: String,
    /// This node cannot catch up while the obstacle lasts, so waiting does not help.
    pub ends_wait: bool,
}

impl Obstacle {
    fn blocking(reason: Reason, message: String) -> Self {
        Self {
            reason,
            message,
            ends_wait: true,
        }
    }

    fn warning(reason: Reason, message: String) -> Self {
        Self {
            reason,
            message,
            ends_wait: false,
        }
    }
}

impl SubscriptionView<'_> {
    /// The most serious obstacle of a subscription.
    pub fn obstacle(&self, name: &DatabaseName) -> Option<Obstacle> {
        let (reason, message) = match self.state() {
            SubscriptionState::Left => return None,
            SubscriptionState::Unavailable => (
                Reason::DatabaseUnavailable,
                format!("this node cannot open its copy of {name}; `kvdb status` gives the cause"),
            ),
            _ if self
                .group
                .is_some_and(|group| group.roster().right(&group.me).is_none()) =>
            {
                (
                    Reason::Removed,
                    format!(
                        "this node's identity is not in the group of {name}, as after a restore; if it replaces a node that is gone, \
                         restore the backup again with `--keep-identity`. Otherwise subscribe with a new ticket, and with `--merge` to \
                         keep the writes that the group lacks"
                    ),
                )
            }
            _ if self.right() == Right::Removed => (
                Reason::Removed,
                format!(
                    "this node was removed from the group of {name}; {}",
                    ways_out(name, self.unsent() > 0)
                ),
            ),
            SubscriptionState::Paused => (
                Reason::Paused,
                format!("{name} is paused; resume it with `kvdb subscribe {name}`"),
            ),
            SubscriptionState::Active => {
                let active = ActiveSubscription {
                    view: self,
                    name,
                    group: self.group?,
                    copy: self.copy?,
                };
                let compared = self
                    .has_compared()
                    .then(|| active.refused_rows().or_else(|| active.refused_blocks()));
                let all = [
                    active.refused_restriction(),
                    compared.flatten(),
                    active.refused_node(),
                    active.stranded_writer(),
                ];
                return all.into_iter().flatten().min_by_key(|it| !it.ends_wait);
            }
        };
        Some(Obstacle::blocking(reason, message))
    }

    /// The writers that may not have heard of a restriction yet, and would still trust the restricted node. Those of release 0.6.0 are
    /// omitted, because they never say what they have heard.
    pub fn unaware_writers(&self) -> Vec<PeerId> {
        let group = self.group.filter(|group| {
            group.is_subscribed()
                && group.right() != Right::Removed
                && group.roster().restrictions().next().is_some()
        });
        let Some(group) = group else {
            return Vec::new();
        };
        let mut writers = group.awaited_writers(self.peers);
        writers.retain(|writer| !group.roster().is_outdated(writer));
        writers
    }

    /// The warning about [`Self::unaware_writers`]. It is reported beside any other obstacle.
    pub fn unheard_restriction(&self, name: &DatabaseName) -> Option<Obstacle> {
        let group = self.group?;
        let writers = self.unaware_writers();
        let first = writers.first()?;
        let labels: Vec<_> = writers.iter().map(|it| group.label(it)).collect();
        let changes = match group.roster().charter().owner {
            Some(_) => "writes",
            None => "writes, removals and purges",
        };
        let message = format!(
            "{} may not have heard that a subscriber of {name} was removed or made read-only, and would still accept its {changes}; \
             start each, so that it connects to a subscriber that has heard. If one is gone for good, remove it too: \
             `kvdb subscribers {name} --remove {first}`",
            labels.join(" and ")
        );
        Some(Obstacle::warning(Reason::RestrictionUnheard, message))
    }
}

/// The advice for a node that its group has removed or does not accept.
fn ways_out(name: &DatabaseName, has_unsent: bool) -> String {
    let ticket = if has_unsent {
        "it may have the last copy of some writes: a new ticket with `--merge` adds them to the group, and without that sets them aside"
    } else {
        "subscribe again with a new ticket"
    };
    format!(
        "{ticket}. If the group was taken over or is gone, {}. To give up the copy, save it with \
         `kvdb export --db {name} > FILE`, and run `kvdb unsubscribe {name} --force`",
        way_out(name)
    )
}

struct ActiveSubscription<'a> {
    view: &'a SubscriptionView<'a>,
    name: &'a DatabaseName,
    group: &'a Group,
    copy: &'a LocalCopy,
}

impl ActiveSubscription<'_> {
    fn label(&self, peer: &PeerId) -> String {
        self.group.label(peer)
    }

    /// Where a user can change the group.
    fn governor(&self) -> String {
        match self.group.roster().charter().owner {
            Some(owner) if owner == self.group.me => self.label(&owner),
            Some(owner) => format!("the owner {}", self.label(&owner)),
            None => "a writer".to_owned(),
        }
    }

    /// The advice for a node that lacks these blocks, and can get them only from a writer. It names the writers that are known to have most
    /// of them.
    fn meeting(&self, receiver: &PeerId, lacked: &VersionVector) -> String {
        let lacks = |writer: &PeerId| {
            let mut held = self
                .view
                .last_acknowledged(writer)
                .cloned()
                .unwrap_or_default();
            let own = lacked
                .iter()
                .filter(|(id, _)| self.copy.authors.get(id) == Some(writer));
            own.for_each(|(id, seq)| held.raise(id, seq));
            missing(lacked, &held)
        };
        let mut writers = self.group.other_writers();
        writers.remove(receiver);
        let fewest = writers.iter().map(lacks).min();
        writers.retain(|it| Some(lacks(it)) == fewest);
        let labels: Vec<_> = writers.iter().map(|it| self.label(it)).collect();
        let source = if labels.is_empty() {
            "a writer that has them".to_owned()
        } else {
            labels.join(" or ")
        };
        let remedy = if self.group.roster().writers().contains(receiver) {
            "two writers must meet once"
        } else {
            "a writer must send them"
        };
        format!(
            "{remedy}, so run {source} while {} is on",
            self.label(receiver)
        )
    }

    /// Detects that a reader cannot send blocks that another node needs. That node refuses a snapshot from a reader.
    fn refused_rows(&self) -> Option<Obstacle> {
        let view = self.view;
        let me = self.group.me;
        let rules = block_rules(self.group.roster());
        let mut available = view.at_writers(self.group);
        available.merge(&self.copy.merged);
        let carriers = view
            .peers
            .sessions
            .values()
            .filter(|it| !it.has_refused_rows);
        carriers.for_each(|it| available.merge(&it.merged));
        let mut sessions = view.peers.sessions.iter();
        // This node's own values come first, so that each of several such readers names itself.
        let (reader, receiver) = match view.stranded_peer() {
            Some(receiver) => (me, receiver),
            None => {
                let (reader, _) = sessions.find(|(peer, session)| {
                    !available.dominates(&self.copy.counted_at(
                        peer,
                        &session.merged,
                        self.group.roster(),
                    ))
                })?;
                (*reader, me)
            }
        };
        let blocks = |peer| {
            view.peers
                .sessions
                .get(peer)
                .map_or(&self.copy.merged, |it| &it.merged)
        };
        let remedy = self.meeting(&receiver, &blocks(&reader).beyond(blocks(&receiver)));
        let is_newcomer = blocks(&receiver).is_empty();
        // A node with refused blocks can undo them only by giving up the values that no writer has.
        let has_refused = match view.peers.sessions.get(&reader) {
            Some(it) => self.copy.counted(&it.merged, &rules) != it.merged,
            None => view.refused() > 0,
        };
        let option = if has_refused {
            " and `--merge`, which also brings in the refused puts and deletes that it has"
        } else {
            ""
        };
        let name = self.name;
        let reader = self.label(&reader);
        let receiver = self.label(&receiver);
        let problem = if is_newcomer {
            format!(
                "{receiver} waits for the first values of {name}, which {reader} cannot send, because it is read-only"
            )
        } else {
            format!(
                "{receiver} lacks values of {name} that {reader} cannot forward, because it is read-only and lacks their history"
            )
        };
        let message = format!(
            "{problem}; {remedy}. If no writer has them, as after a restore, let {reader} subscribe with a write ticket{option}. \
             Do that before you remove their author, because a removal undoes the writes that no writer has. If no node can issue that \
             ticket, run `kvdb share {name} --new-group` on {reader}"
        );
        Some(Obstacle::blocking(Reason::WritersMustMeet, message))
    }

    /// Detects that this reader has discarded blocks that an absent writer may need: the writer lacked them when it was last connected, or
    /// has never synced with this node.
    fn stranded_writer(&self) -> Option<Obstacle> {
        let name = self.name;
        let peers = self.view.peers;
        let roster = (!self.group.is_writer()).then(|| self.group.roster())?;
        let discarded = self.copy.counted(&peers.floors, &block_rules(roster));
        let writer = self.group.other_writers().into_iter().find(|writer| {
            // A writer has its own blocks, even if it left before it acknowledged them.
            let is_foreign = |(id, _)| self.copy.authors.get(&id) != Some(writer);
            !peers.sessions.contains_key(writer)
                && match peers.remembered.get(writer) {
                    Some(theirs) => discarded.beyond(theirs).iter().any(is_foreign),
                    None => {
                        peers.has_settled
                            && !peers.connections.contains_key(writer)
                            && discarded.iter().any(is_foreign)
                    }
                }
        })?;
        let lacked = match peers.remembered.get(&writer) {
            Some(theirs) => discarded.beyond(theirs),
            None => discarded,
        };
        let message = format!(
            "{} is absent, and may lack values of {name} that this node cannot forward, because it is read-only and lacks their history; \
             {}. If it is gone for good, run `kvdb subscribers {name} --remove {writer}` on {}",
            self.label(&writer),
            self.meeting(&writer, &lacked),
            self.governor()
        );
        Some(Obstacle::warning(Reason::WritersMustMeet, message))
    }

    /// Detects that this node or a connected reader is waiting for a writer before it undoes refused blocks.
    fn refused_blocks(&self) -> Option<Obstacle> {
        let name = self.name;
        let peers = self.view.peers;
        let writers = self.group.other_writers();
        let awaited: Vec<_> = self
            .group
            .awaited_writers(peers)
            .iter()
            .map(|it| self.label(it))
            .collect();
        let refusing = writers.iter().find(|it| self.group.is_refused_by(it));
        let waits = |reader: &PeerId| {
            if let Some(writer) = refusing.filter(|writer| awaited.contains(&self.label(writer))) {
                return self.split_advice(reader, writer);
            }
            format!(
                "{} cannot tell yet which writes to {name} the group has kept from a node that was removed or made read-only, and will \
                 undo only those that no writer has; it waits for every writer, so start {}, \
                 or run `kvdb subscribers {name} --remove PEER` on {} if it is gone for good. If no node can do that, {}",
                self.label(reader),
                awaited.join(" and "),
                self.governor(),
                way_out(name)
            )
        };
        if self.view.refused() == 0 {
            let rules = block_rules(self.group.roster());
            let (reader, _) = peers.sessions.iter().find(|(peer, session)| {
                self.group.roster().right(peer) == Some(Right::Read)
                    && self.copy.counted(&session.merged, &rules) != session.merged
            })?;
            return (!awaited.is_empty())
                .then(|| Obstacle::warning(Reason::RefusedWrites, waits(reader)));
        }
        let message = if self.group.right() == Right::Read && !awaited.is_empty() {
            waits(&self.group.me)
        } else if writers.iter().any(|it| peers.sessions.contains_key(it)) {
            return None;
        } else {
            format!(
                "this node has writes to {name} that the group has refused, and needs a writer's copy to undo them; start or resume a writer. \
                 If none is left, {}. Behind an air gap, this is their last copy: save it with `kvdb export --db {name} > FILE`, and set the node up again",
                way_out(name)
            )
        };
        Some(Obstacle::blocking(Reason::RefusedWrites, message))
    }

    /// The advice for a reader that waits for a writer which refuses this node. That writer may have split off for good. But it may
    /// also have missed an admission, and have accepted the blocks in question, so only a user can decide.
    fn split_advice(&self, reader: &PeerId, writer: &PeerId) -> String {
        let name = self.name;
        format!(
            "{} cannot tell yet which writes to {name} the group has refused, because the writer {} does not accept this node; let that \
             writer connect to the other writers. If it refuses them too, the group has split: run `kvdb subscribers {name} --remove {writer}` \
             on a writer of this side, or subscribe with a ticket from the other. If neither is possible, {}",
            self.label(reader),
            self.label(writer),
            way_out(name)
        )
    }

    /// Detects that a restricted writer had itself restricted another node, and that this node has refused that change.
    fn refused_restriction(&self) -> Option<Obstacle> {
        let name = self.name;
        let group = self.group;
        let mut open = group.record.disputes.open(group.roster());
        let dispute = open.find(|dispute| group.is_writer() && dispute.peer != group.me)?;
        let id = dispute.peer;
        let peer = self.label(&dispute.peer);
        let by = self.label(&dispute.by);
        let (change, flag) = match dispute.right {
            Right::Removed => ("removed from", "--remove"),
            _ => ("made read-only in", "--read-only"),
        };
        let message = format!(
            "{peer} was {change} {name} by {by}, but keeps its right, because that writer was itself restricted before another one \
             heard of this; repeat it with `kvdb subscribers {name} {flag} {id}`, or confirm the node with `kvdb share {name} --peer {id}`"
        );
        Some(Obstacle::warning(Reason::RefusedRestriction, message))
    }

    /// Detects that no connected subscriber accepts this node, or that an admitted node has never joined.
    fn refused_node(&self) -> Option<Obstacle> {
        let name = self.name;
        let message = if self.group.is_refused() {
            format!(
                "no connected subscriber accepts this node in the group of {name}. If they have moved to a new group, follow with \
                 `kvdb subscribe TICKET --leave-group`; otherwise {}",
                ways_out(name, true)
            )
        } else {
            let mut others = self.group.others().into_keys();
            let peer = others.find(|peer| {
                self.view.state_of(peer).is_none() && self.group.is_refused_by(peer)
            })?;
            format!(
                "{peer} was admitted to {name}, but has not joined; repeat `kvdb subscribe` there, or run `kvdb subscribers {name} --remove {peer}`"
            )
        };
        Some(Obstacle::warning(Reason::Refused, message))
    }
}
