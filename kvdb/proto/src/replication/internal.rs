//! What only this workspace's drivers need. No part of the API: any release may change it.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector, WallTime};

use super::Moment;
use super::access::Policy;
use super::machine::{NetMachine, Output};
pub use super::sync::catch_up::{Transfer, TransferPhase};
pub use super::sync::contacts::Contact;
pub use super::sync::offers::nearby_generations;
pub use super::sync::peer_states::{PeerConnection, PeerCopy, PeerStates};
use super::wire::Frame;
use super::wire::catch_up::AnyFrame;
use crate::PeerId;
use crate::discovery::Discovery;
pub use crate::discovery::idle::{IdlePings, MAX_INTERVAL as MAX_IDLE_PING_INTERVAL};

/// Catching up by rows.
pub mod catch_up {
    pub use crate::replication::catch_up::*;
}

/// The copies that are catching up by rows.
pub fn transfers<R>(machine: &NetMachine<R>) -> Vec<Transfer> {
    machine.sync.transfers(machine.now)
}

/// Gives a drained list of outputs back to the state machine that returned it.
pub fn recycle<T>(current: &mut Vec<T>, drained: Vec<T>) {
    if current.capacity() == 0 {
        *current = crdt::internal::emptied(drained);
    }
}

/// As [`recycle`], for the result of [`NetMachine::handle`].
pub fn recycle_outputs<R>(machine: &mut NetMachine<R>, drained: Vec<Output<R>>) {
    recycle(&mut machine.out, drained);
}

/// As [`NetMachine::durable`], in an empty list.
pub fn durable_into<R>(
    machine: &NetMachine<R>,
    database: &DatabaseId,
    spare: Vec<(PeerId, VersionVector)>,
) -> Vec<(PeerId, VersionVector)> {
    machine.durable_into(database, spare)
}

/// Does not send a block that the peer has merged from a proposal.
pub fn assume_merged<R>(
    machine: &mut NetMachine<R>,
    (peer, database, dot): (PeerId, DatabaseId, crdt::Dot),
) {
    machine.sync.assume_merged(&peer, &database, dot);
}

/// The peer of a session whose blocks are gossip: this node has chosen its feed, and is not pulling from it.
pub fn gossiping_peer<R>(
    machine: &NetMachine<R>,
    session: super::sync::SessionId,
) -> Option<PeerId> {
    machine.sync.gossiping_peer(session)
}

/// Downloads a holder's copy for a rebase, or without a holder discards the download.
pub fn download<R>(
    machine: &mut NetMachine<R>,
    database: DatabaseId,
    holder: Option<PeerId>,
    now: Moment,
) -> Vec<Output<R>> {
    machine.call_sync(now, |sync| match holder {
        Some(holder) => sync.rebase(database, holder),
        None => sync.abandon_rebase(database),
    })
}

/// The longest send interval.
pub const MAX_SEND_INTERVAL: Moment = Moment::from_secs(3_600);

/// Lets an edge replica hold its new blocks for this long.
pub fn set_send_interval<R>(machine: &mut NetMachine<R>, interval: Moment) {
    machine
        .sync
        .set_send_interval(interval.min(MAX_SEND_INTERVAL));
}

/// The send interval, if this node is an edge replica and the peer a member.
pub fn send_interval_to<R>(machine: &NetMachine<R>, peer: &PeerId) -> Option<Moment> {
    machine.sync.send_interval_to(peer)
}

/// A caller waits for these blocks, so the peers that delay their acknowledgements are asked for them.
pub fn hurry<R>(
    machine: &mut NetMachine<R>,
    database: DatabaseId,
    blocks: &VersionVector,
    now: Moment,
) -> Vec<Output<R>> {
    machine.call_sync(now, |sync| sync.hurry(database, blocks, now))
}

/// Before a node stops, tells it and its peers what the other side has. Both remember that for the whole absence.
pub fn exchange_reports<R>(machine: &mut NetMachine<R>, now: Moment) -> Vec<Output<R>> {
    machine.call_sync(now, super::sync::SyncMachine::exchange_reports)
}

/// Chooses the encoding of [`Output::Send`].
pub fn outgoing<R>(machine: &NetMachine<R>, peer: &PeerId, frame: Frame) -> AnyFrame {
    match &frame {
        Frame::Blocks { blocks, .. } if blocks.len() > 1 && machine.sync.packs_for(peer) => {
            AnyFrame::Packed(frame)
        }
        _ => AnyFrame::Sync(frame),
    }
}

/// Closes the views of all passes, and of the snapshots whose receivers have disconnected, so that they do not block a purge.
pub fn abort_interrupted_snapshots<R>(machine: &mut NetMachine<R>) -> Vec<Output<R>> {
    machine.abort_interrupted_snapshots()
}

/// Reports the peers from which more of a slow frame has arrived, but not yet all of it.
pub fn frames_arriving<R>(
    machine: &mut NetMachine<R>,
    from: &[PeerId],
    now: Moment,
) -> Vec<Output<R>> {
    machine.call_sync(now, |sync| sync.frames_arriving(from, now))
}

/// The peers whose links were moving data at the last health sample, and when each last did.
pub fn moving_links<R>(machine: &NetMachine<R>) -> BTreeMap<PeerId, Moment> {
    machine.sync.moving_links(machine.now)
}

/// Dials all seeds without waiting for their backoff, because the host's network has changed.
pub fn redial_seeds<R>(machine: &mut NetMachine<R>, now: Moment) {
    machine.book.retry_all(now);
}

/// Whether replication should dial a node that mDNS has found. Discovery dials subscribers, and nothing dials their neighbours.
pub fn dials_neighbour<R>(machine: &NetMachine<R>, peer: &PeerId, is_standalone: bool) -> bool {
    !is_standalone || machine.access().of(peer).tier() == Some(super::access::Tier::Full)
}

/// Keeps discovery from taking a connection for dead because its ping waits behind the data of one of [`moving_links`].
pub fn postpone_challenges(discovery: &mut Discovery, peer: &PeerId, moved_at: Moment) {
    discovery.link_moved(peer, moved_at);
}

/// Dials the peers that the allow list has gained since it was `before`.
pub fn dial_added_peers<R>(
    machine: &mut NetMachine<R>,
    discovery: &mut Discovery,
    before: &BTreeSet<PeerId>,
    now: Moment,
) {
    let listed = machine.access().allow.iter().flatten().copied();
    let added: Vec<PeerId> = listed.filter(|it| !before.contains(it)).collect();
    for peer in added {
        machine.retry(peer, now);
        discovery.retry(peer, now);
    }
}

/// The connected peers that offer each of the `wanted` databases, whether it is open here, dropped or unknown.
pub fn offers<R>(
    machine: &NetMachine<R>,
    wanted: impl Fn(&DatabaseId) -> bool,
) -> BTreeMap<DatabaseId, Vec<PeerId>> {
    machine.sync.offers(wanted, machine.now)
}

/// What the sessions of a database's writable replicas have shown. `now` is the fleet's time, from which later sessions count.
pub fn contacts<R>(
    machine: &mut NetMachine<R>,
    database: DatabaseId,
    now: WallTime,
) -> BTreeMap<PeerId, Contact> {
    machine.sync.contacts(database, now)
}

/// What the network knows about an edge replica's copy.
#[derive(Debug, Clone, Default)]
pub struct Sessions {
    /// What each peer with a session has on disk, and whether the copy has caught up with that peer.
    pub open: BTreeMap<PeerId, (VersionVector, bool)>,
    /// The last acknowledgements of all known peers.
    pub acknowledged: BTreeMap<PeerId, VersionVector>,
    /// A [`download`] is wanted or staged.
    pub is_downloading: bool,
    /// The only blocks that a peer may have received; `None` during a session.
    pub exposed: Option<VersionVector>,
    /// While the replica delays blocks or acknowledgements, the blocks that it has not delayed.
    due: Option<VersionVector>,
}

impl Sessions {
    /// The part of these blocks whose confirmation the replica does not delay on purpose.
    pub fn due(&self, blocks: &VersionVector) -> VersionVector {
        let limit = |writer| self.due.as_ref().map_or(u64::MAX, |it| it.get(&writer));
        blocks
            .iter()
            .map(|(writer, seq)| (writer, seq.min(limit(writer))))
            .collect()
    }
}

/// The sessions of a database.
pub fn sessions<R>(machine: &NetMachine<R>, database: &DatabaseId) -> Sessions {
    Sessions {
        open: machine.sync.progress(database),
        acknowledged: machine.holders(database),
        is_downloading: machine.sync.is_rebasing(database),
        exposed: machine.sync.exposed(database),
        due: machine.sync.due_blocks(database),
    }
}

/// The connected peers that are not guests.
pub fn peer_connections<R>(machine: &NetMachine<R>) -> BTreeMap<PeerId, PeerConnection> {
    let peers = machine.book.connected_peers();
    peers
        .filter_map(|(peer, it)| Some((*peer, machine.sync.connection(peer, it.since)?)))
        .collect()
}

/// The peers of a database.
pub fn peer_states<R>(machine: &NetMachine<R>, database: &DatabaseId) -> PeerStates {
    machine
        .sync
        .peer_states(database, peer_connections(machine), machine.now)
}

/// Asks a database's peers what they have, so that each [`PeerCopy::known_at`] reaches `since`. Repeat the call until then.
pub fn ask_peers<R>(
    machine: &mut NetMachine<R>,
    database: &DatabaseId,
    since: Moment,
    now: Moment,
) -> Vec<Output<R>> {
    machine.call_sync(now, |sync| sync.ask_peers(database, since, now))
}

/// Why a standalone node's own rules let no peer confirm a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// The database is paused.
    Paused,
    /// The database is not shared, and the node admits only subscribers.
    Private,
    /// The database is shared, but no other subscriber may write.
    OnlyWriter,
}

/// Why the barrier outside a fleet would wait in vain.
pub fn isolation(policy: &Policy, database: &DatabaseId) -> Option<Isolation> {
    let rules = &policy.rules;
    if rules.groups.paused.contains(database) {
        return Some(Isolation::Paused);
    }
    if rules.groups.is_shared(database) {
        return (!rules.groups.has_other_writer(database)).then_some(Isolation::OnlyWriter);
    }
    let needs_ticket =
        policy.is_standalone() && policy.allow.as_ref().is_some_and(BTreeSet::is_empty);
    needs_ticket.then_some(Isolation::Private)
}

/// The barrier outside a fleet: those of [`NetMachine::durable`] that confirm these blocks. A read-only subscriber confirms nothing,
/// because it discards a write whose author is removed.
pub fn confirming(
    policy: &Policy,
    database: &DatabaseId,
    copies: &[(PeerId, VersionVector)],
    blocks: &VersionVector,
) -> Vec<PeerId> {
    let is_shared = policy.rules.groups.is_shared(database);
    let holders = copies
        .iter()
        .filter(|(_, durable)| durable.dominates(blocks));
    let holders = holders.map(|(peer, _)| *peer);
    holders
        .filter(|it| !is_shared || policy.is_writer(it, database))
        .collect()
}
