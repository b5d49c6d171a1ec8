//! Functions for this workspace's drivers only. They are not part of the stable API, and any release may change them.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector, WallTime};

use super::Moment;
use super::access::Policy;
use super::machine::{NetMachine, NetMachineOptions, Output};
use super::sync::SyncMachine;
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

/// A machine of the current release, without databases and connections.
///
/// After each call of the machine, the driver executes the outputs in order, with [`outgoing`] for each [`Output::Send`], and then the
/// actions of [`catch_up::take_actions`]. It passes catch-up frames and the results of actions to [`catch_up::handle`], and calls [`hurry`]
/// when a caller begins to wait for acknowledgements.
pub fn current_machine<R>(
    options: NetMachineOptions,
    catch_up: catch_up::CatchUpOptions,
) -> NetMachine<R> {
    let sync = SyncMachine::current(options.me, options.gossip.boot, catch_up);
    NetMachine::around(sync, options)
}

/// The copies that are catching up by rows.
pub fn transfers<R>(machine: &NetMachine<R>) -> Vec<Transfer> {
    machine.sync.transfers(machine.now)
}

/// Returns a drained list of outputs to its state machine, so that the allocation is reused.
pub fn recycle<T>(current: &mut Vec<T>, drained: Vec<T>) {
    if current.capacity() == 0 {
        *current = crdt::internal::emptied(drained);
    }
}

/// As [`recycle`], for the result of [`NetMachine::handle`].
pub fn recycle_outputs<R>(machine: &mut NetMachine<R>, drained: Vec<Output<R>>) {
    recycle(&mut machine.out, drained);
}

/// As [`NetMachine::durable`], but reuses the allocation of `spare`, which must be empty.
pub fn durable_into<R>(
    machine: &NetMachine<R>,
    database: &DatabaseId,
    spare: Vec<(PeerId, VersionVector)>,
) -> Vec<(PeerId, VersionVector)> {
    machine.durable_into(database, spare)
}

/// A peer's replica of a database. Ordered by peer first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerReplica {
    /// The peer.
    pub peer: PeerId,
    /// The database.
    pub database: DatabaseId,
}

/// A chosen proposal whose blocks a peer is known to have.
#[derive(Debug, Clone, Copy)]
pub struct MergedProposal {
    /// The peer that has the blocks.
    pub peer: PeerId,
    /// The proposal's database.
    pub database: DatabaseId,
    /// The proposal's last block.
    pub last: crdt::Dot,
}

/// Records that the peer has merged a block from a proposal, so that sync does not send the block again.
pub fn assume_merged<R>(machine: &mut NetMachine<R>, merged: MergedProposal) {
    machine
        .sync
        .assume_merged(&merged.peer, &merged.database, merged.last);
}

/// The session's peer, if its blocks count as gossip: this node selects which new blocks the peer pushes (see `sync::spread`), and is not
/// currently pulling missing blocks from it.
pub fn gossiping_peer<R>(
    machine: &NetMachine<R>,
    session: super::sync::SessionId,
) -> Option<PeerId> {
    machine.sync.gossiping_peer(session)
}

/// Downloads a holder's copy for a rebase. If `holder` is `None`, discards the download instead.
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

/// Sets how long an edge replica may hold back its new blocks before it sends them.
pub fn set_send_interval<R>(machine: &mut NetMachine<R>, interval: Moment) {
    machine
        .sync
        .set_send_interval(interval.min(MAX_SEND_INTERVAL));
}

/// The send interval, if this node is an edge replica and the peer a member.
pub fn send_interval_to<R>(machine: &NetMachine<R>, peer: &PeerId) -> Option<Moment> {
    machine.sync.send_interval_to(peer)
}

/// Requests prompt acknowledgements of these blocks from the peers that delay them, because a caller is waiting. An edge replica also sends
/// the blocks that it has held back.
pub fn hurry<R>(
    machine: &mut NetMachine<R>,
    database: DatabaseId,
    blocks: &VersionVector,
    now: Moment,
) -> Vec<Output<R>> {
    machine.call_sync(now, |sync| sync.hurry(database, blocks, now))
}

/// Exchanges the delayed acknowledgements with the peers before this node stops. Each side keeps that record of the other's progress until
/// they reconnect.
pub fn exchange_reports<R>(machine: &mut NetMachine<R>, now: Moment) -> Vec<Output<R>> {
    machine.call_sync(now, SyncMachine::exchange_reports)
}

/// Chooses the encoding of [`Output::Send`].
pub fn outgoing<R>(machine: &NetMachine<R>, peer: &PeerId, frame: Frame) -> AnyFrame {
    machine.sync.outgoing(peer, frame)
}

/// Closes the views of all catch-up passes, and of the snapshots whose receivers have disconnected, so that they do not block a purge.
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

/// The peers whose links have made progress on a slow transfer within the longest health sampling interval, and when each last did.
pub fn moving_links<R>(machine: &NetMachine<R>) -> BTreeMap<PeerId, Moment> {
    machine.sync.moving_links(machine.now)
}

/// Dials all seeds without waiting for their backoff, because the host's network has changed.
pub fn redial_seeds<R>(machine: &mut NetMachine<R>, now: Moment) {
    machine.book.retry_all(now);
}

/// Whether replication should dial a node that mDNS has found. A standalone node dials only peers with full access: discovery dials its
/// subscribers, and other nodes on the LAN are not dialled at all.
pub fn dials_neighbour<R>(machine: &NetMachine<R>, peer: &PeerId, is_standalone: bool) -> bool {
    !is_standalone || machine.access().of(peer).tier() == Some(super::access::Tier::Full)
}

/// Extends discovery's ping deadlines for a peer in [`moving_links`]. A ping can queue behind a slow transfer, and the connection would
/// otherwise be closed as dead.
pub fn postpone_challenges(discovery: &mut Discovery, peer: &PeerId, moved_at: Moment) {
    discovery.link_moved(peer, moved_at);
}

/// Dials the peers that are on the allow list now, but not on the earlier list `before`.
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

/// For each writable edge replica of a database, the time up to which this node has its writes. `now` is the fleet's time, and is recorded
/// as the start time of later sessions.
pub fn contacts<R>(
    machine: &mut NetMachine<R>,
    database: DatabaseId,
    now: WallTime,
) -> BTreeMap<PeerId, Contact> {
    machine.sync.contacts(database, now)
}

/// The progress of a sync session with one peer.
#[derive(Debug, Clone)]
pub struct SessionProgress {
    /// The peer's durable version vector.
    pub durable: VersionVector,
    /// Whether the local copy has caught up with the peer.
    pub is_synced: bool,
}

/// The sync state of an edge replica's copy of one database.
#[derive(Debug, Clone, Default)]
pub struct Sessions {
    /// The peers with a session.
    pub open: BTreeMap<PeerId, SessionProgress>,
    /// The last acknowledgements of all known peers.
    pub acknowledged: BTreeMap<PeerId, VersionVector>,
    /// A [`download`] is wanted or staged.
    pub is_downloading: bool,
    /// An upper bound on the local blocks that any peer may have received; `None` during a session, when there is no bound.
    pub exposed: Option<VersionVector>,
    /// The blocks that the members should have acknowledged by now; `None` if the replica delays neither blocks nor acknowledgements.
    due: Option<VersionVector>,
}

impl Sessions {
    /// Reduces `blocks` to those whose confirmation the replica is not deliberately delaying.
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
        .filter_map(|(peer, record)| Some((*peer, machine.sync.connection(peer, record.since)?)))
        .collect()
}

/// The peers of a database.
pub fn peer_states<R>(machine: &NetMachine<R>, database: &DatabaseId) -> PeerStates {
    machine
        .sync
        .peer_states(database, peer_connections(machine), machine.now)
}

/// Starts anti-entropy rounds with a database's peers. Repeat the call until each peer's [`PeerCopy::known_at`] has reached `since`.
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

/// Why no peer can confirm a write to this database on a node outside a fleet; `None` if a peer could.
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

/// The write barrier outside a fleet: returns the nodes among `copies`, the result of [`NetMachine::durable`], that confirm `blocks`. A
/// read-only subscriber confirms nothing, because it discards a write whose author is removed.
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
        .filter(|holder| !is_shared || policy.is_writer(holder, database))
        .collect()
}
