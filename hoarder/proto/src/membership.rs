//! Membership and failure detection, by signed heartbeats and direct and indirect probes.
//!
//! The known members are those configured or added and not forgotten, including dead ones. Liveness follows from the last
//! heartbeat or probe response, on the local monotonic clock. A heartbeat counts only if the member signed it, it is the newest
//! of its boot id, and the member has confirmed that boot id in a probe response. Replayed heartbeats therefore cannot revive a
//! member, even on a node that has never seen them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::Verifier;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;
use sha2::{Digest as _, Sha256};

use crate::limits::{
    DEAD_AFTER, INDIRECT_AFTER, LINK_PROBE_INTERVAL, MAX_BOOTS_PER_MEMBER, PROBE_HELPERS,
    PROBE_INTERVAL, SETTLE_WINDOW, SUSPECT_AFTER,
};
use crate::registry::{Voters, half};
use crate::wire::Heartbeat;
use crate::{Epoch, Moment};

/// A member whose connection has closed is dead after this fraction of the usual silence.
const DISCONNECTED_DIVISOR: u32 = 8;

/// Timeouts of the failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipOptions {
    /// Silence after which a member is probed.
    pub suspect_after: Duration,
    /// Silence after which a member is probed through other members.
    pub indirect_after: Duration,
    /// Time without heartbeats or probe responses after which a member is dead; an eighth of it if its connection closed.
    pub dead_after: Duration,
    /// How long placement waits after startup, a pause, or a period with fewer than half of the members live. The wait ends early
    /// once all members are present.
    pub settle_window: Duration,
}

impl Default for MembershipOptions {
    fn default() -> Self {
        Self {
            suspect_after: SUSPECT_AFTER,
            indirect_after: INDIRECT_AFTER,
            dead_after: DEAD_AFTER,
            settle_window: SETTLE_WINDOW,
        }
    }
}

/// The result of processing a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Heard {
    /// Accepted.
    Counted,
    /// The boot id is not confirmed yet, or the member was considered dead until now.
    Unconfirmed,
    /// A duplicate or outdated heartbeat.
    Old,
    /// The sender is not a member.
    Stranger,
    /// Not signed by the member that it names.
    Forged,
    /// Not a valid heartbeat of this protocol version.
    Malformed,
}

/// A probe that the failure detector requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Probe the member directly.
    Probe(PeerId),
    /// Probe a member through another member.
    ProbeFor {
        /// The relaying member.
        via: PeerId,
        /// The member to probe.
        target: PeerId,
    },
}

/// A member's liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// The member is responding.
    Live,
    /// The member has been silent for a while but still counts as live.
    Suspect,
    /// The member timed out or announced its shutdown.
    Dead,
    /// Two processes use the member's identity; neither counts.
    Twice,
}

#[derive(Debug, Clone)]
struct Boot {
    id: u64,
    counter: u64,
    /// When the process was last heard, or presumed to be alive.
    heard: Moment,
    /// When the process was last actually heard, ignoring presumptions.
    proven: Moment,
    confirmed: bool,
    /// The start of the current unbroken run of heartbeats.
    since: Moment,
    last_beat: Moment,
    beat: Option<Heartbeat>,
    /// The time at which the process counts as dead, if its connection has closed and it has not been heard since.
    expires: Option<Moment>,
}

#[derive(Debug, Default)]
struct Member {
    /// The member's processes, one for each boot id, in the order in which they were first seen.
    boots: Vec<Boot>,
    probed: Option<Moment>,
}

/// The failure detector of one node.
#[derive(Debug)]
pub struct Membership {
    me: PeerId,
    boot: u64,
    options: MembershipOptions,
    /// When this node last started, was paused, or saw fewer than half of the members live. `None` once it has seen all members since then.
    partial: Option<Moment>,
    /// Since when half of the members have been live, including at least one other than this node. A pause or a new member resets it.
    contact: Option<Moment>,
    known: BTreeMap<[u8; 32], PeerId>,
    members: BTreeMap<PeerId, Member>,
    /// Members that some other members may not know of yet.
    newcomers: BTreeSet<PeerId>,
    /// Newcomers that have never started, and count in no majority.
    learners: BTreeSet<PeerId>,
    /// The agreed voters of the registry, in two sets during a change. If present, they define quorums instead of `newcomers` and
    /// `learners`.
    agreed: Vec<Voters>,
    live: BTreeSet<PeerId>,
    /// The digest of the live members.
    epoch: Epoch,
    /// This node is shutting down.
    leaving: bool,
    /// This node itself was forgotten by the fleet.
    forgotten: bool,
    /// When another process with this node's identity was last seen.
    twin: Option<Moment>,
    /// When any other member was last heard.
    heard_any: Moment,
    counts: BTreeMap<Heard, u64>,
}

/// The ed25519 public key within a peer id, if it is of that kind.
#[must_use]
pub fn public_key(peer: &PeerId) -> Option<[u8; 32]> {
    // The prefix is an identity multihash of 36 bytes, which holds a protobuf with the key type ed25519 and a 32-byte key.
    let bytes = peer.to_bytes();
    let key = bytes.strip_prefix(&[0x00, 0x24, 0x08, 0x01, 0x12, 0x20])?;
    key.try_into().ok()
}

/// The digest of a set of members.
#[must_use]
pub fn epoch_of(live: &BTreeSet<PeerId>) -> Epoch {
    let mut hash = Sha256::new().chain_update(b"kvdb/epoch/1");
    for peer in live {
        let bytes = peer.to_bytes();
        hash.update([u8::try_from(bytes.len()).unwrap_or(u8::MAX)]);
        hash.update(bytes);
    }
    let digest: [u8; 32] = hash.finalize().into();
    let mut epoch = [0; 16];
    epoch.copy_from_slice(digest.split_at(16).0);
    Epoch(epoch)
}

impl Membership {
    /// Creates a failure detector for `members`, which need not include this node.
    #[must_use]
    pub fn new(
        me: PeerId,
        boot: u64,
        members: &BTreeSet<PeerId>,
        options: MembershipOptions,
        now: Moment,
    ) -> Self {
        let all: BTreeSet<PeerId> = members.iter().copied().chain([me]).collect();
        let known = all
            .iter()
            .filter_map(|peer| Some((public_key(peer)?, *peer)))
            .collect();
        let members = all
            .iter()
            .filter(|peer| **peer != me)
            .map(|peer| (*peer, Member::default()))
            .collect();
        let live = BTreeSet::from([me]);
        Self {
            me,
            boot,
            options,
            partial: Some(now),
            contact: None,
            known,
            members,
            newcomers: BTreeSet::new(),
            learners: BTreeSet::new(),
            agreed: Vec::new(),
            epoch: epoch_of(&live),
            live,
            leaving: false,
            forgotten: false,
            twin: None,
            heard_any: now,
            counts: BTreeMap::new(),
        }
    }

    /// Adds a member; `known` says whether all other members have learned of it.
    pub fn add(&mut self, peer: PeerId, known: bool, now: Moment) {
        if known {
            self.newcomers.remove(&peer)
        } else {
            self.newcomers.insert(peer)
        };
        if peer != self.me {
            self.known.extend(public_key(&peer).map(|key| (key, peer)));
            // An old disk image learns only now of the members that were added after it.
            self.contact.take_if(|_| !self.members.contains_key(&peer));
            self.members.entry(peer).or_default();
        }
        self.refresh(now);
    }

    /// Removes a member permanently. The member may be this node.
    pub fn forget(&mut self, peer: &PeerId, now: Moment) {
        self.forgotten |= *peer == self.me;
        self.known.retain(|_, known| known != peer);
        self.members.remove(peer);
        self.newcomers.remove(peer);
        self.refresh(now);
    }

    /// Restarts the settle window after a process pause, since queued heartbeats are outdated.
    pub fn unsettle(&mut self, now: Moment) {
        self.partial = Some(now);
        self.contact = None;
    }

    /// Marks this node as shutting down.
    pub fn leave(&mut self) {
        self.leaving = true;
    }

    /// Processes an encoded heartbeat.
    pub fn beat(&mut self, data: Bytes, verifier: &mut dyn Verifier, now: Moment) -> Heard {
        let heard = match Heartbeat::decode(data) {
            Ok(beat) => self.judge(beat, verifier, now),
            Err(_) => Heard::Malformed,
        };
        *self.counts.entry(heard).or_insert(0) += 1;
        self.refresh(now);
        heard
    }

    fn judge(&mut self, beat: Heartbeat, verifier: &mut dyn Verifier, now: Moment) -> Heard {
        let Some(peer) = self.known.get(&beat.member).copied() else {
            return Heard::Stranger;
        };
        if peer == self.me {
            if beat.boot == self.boot {
                return Heard::Old;
            }
            if !beat.verify(verifier) {
                return Heard::Forged;
            }
            self.twin = Some(now);
            return Heard::Counted;
        }
        let Some(member) = self.members.get_mut(&peer) else {
            return Heard::Stranger;
        };
        if member
            .boots
            .iter()
            .any(|boot| boot.id == beat.boot && boot.counter >= beat.counter)
        {
            return Heard::Old;
        }
        // Verify after the counter check, so that replays are cheap.
        if !beat.verify(verifier) {
            return Heard::Forged;
        }
        let boot = member.boot(beat.boot, now);
        boot.counter = beat.counter;
        if now >= boot.last_beat + self.options.dead_after {
            boot.since = now;
        }
        boot.last_beat = now;
        boot.beat = Some(beat);
        // Heartbeats delayed by a partition arrive in a burst and prove nothing. A dead member must
        // keep sending them or respond to a probe.
        let goes_on = now < boot.heard + self.options.dead_after
            || now >= boot.since + self.options.suspect_after / 2;
        if !boot.confirmed || !goes_on {
            return Heard::Unconfirmed;
        }
        boot.prove(now);
        self.heard_any = now;
        Heard::Counted
    }

    /// Records a direct or relayed probe response with the member's boot id. Returns whether this is new information.
    pub fn alive(&mut self, peer: &PeerId, boot: u64, now: Moment) -> bool {
        let Some(member) = self.members.get_mut(peer) else {
            return false;
        };
        let boot = member.boot(boot, now);
        let first_confirmation = !std::mem::replace(&mut boot.confirmed, true);
        boot.prove(now);
        // A new process after a closed connection is a restart, not a duplicate identity.
        for expires in member
            .boots
            .iter_mut()
            .filter_map(|boot| boot.expires.as_mut())
        {
            *expires = now.min(*expires);
        }
        self.heard_any = now;
        self.refresh(now);
        first_confirmation
    }

    /// Records that the connection to a member closed. The member counts as dead unless it soon responds to a direct or relayed probe.
    pub(crate) fn disconnected(&mut self, peer: &PeerId, link_timeout: Duration, now: Moment) {
        let Some(member) = self.members.get_mut(peer) else {
            return;
        };
        member.probed = None;
        for boot in &mut member.boots {
            boot.expires.get_or_insert(
                now + link_timeout.max(self.options.dead_after / DISCONNECTED_DIVISOR),
            );
        }
    }

    /// Treats a live member as heard now, provided that it was actually heard after `since`.
    pub(crate) fn presume(&mut self, peer: &PeerId, since: Moment, now: Moment) {
        let dead_after = self.options.dead_after;
        let Some(member) = self.members.get_mut(peer) else {
            return;
        };
        let current = member.current(dead_after, now);
        let id = current
            .filter(|boot| boot.proven > since && boot.expires.is_none() && boot.beat.is_some())
            .map(|boot| boot.id);
        if let Some(id) = id {
            member.boot(id, now).heard = now;
        }
    }

    /// Undoes `presume` for the time after `since`: no member counts as heard later than that, unless it actually was.
    pub(crate) fn doubt(&mut self, since: Moment) {
        for boot in self.members.values_mut().flat_map(|it| &mut it.boots) {
            boot.heard = boot.heard.min(since).max(boot.proven);
        }
    }

    /// Whether a live member is disconnected and about to be declared dead.
    pub(crate) fn awaits_verdict(&self) -> bool {
        self.members
            .iter()
            .any(|(peer, member)| member.is_disconnected() && self.live.contains(peer))
    }

    /// Whether a live member reports that its store refuses writes.
    pub(crate) fn is_stuck(&self, peer: &PeerId, now: Moment) -> bool {
        self.last_beat(peer, now).is_some_and(|beat| beat.stuck)
    }

    pub(crate) fn set_learners(&mut self, learners: BTreeSet<PeerId>) {
        self.learners = learners;
    }

    pub(crate) fn peer_of(&self, key: &[u8; 32]) -> Option<&PeerId> {
        self.known.get(key)
    }

    pub(crate) fn set_agreed(&mut self, sets: Vec<Voters>) {
        self.agreed = sets;
    }

    /// The voters that all other members know of, by the rule of protocol level 4.
    pub(crate) fn established(&self) -> impl Iterator<Item = &PeerId> {
        self.voters().filter(|peer| !self.newcomers.contains(*peer))
    }

    /// The founders, and the added members that have started. Each votes in the registry, or is about to.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &PeerId> {
        self.members
            .keys()
            .chain([&self.me])
            .filter(|peer| !self.learners.contains(*peer))
    }

    fn is_alone(&self) -> bool {
        self.is_share(|all| all, |peer| *peer == self.me)
    }

    /// When a member was last heard, live or not, and its last heartbeat.
    pub(crate) fn last_heard(&self, peer: &PeerId) -> (Moment, Option<&Heartbeat>) {
        let boot = self.members.get(peer).and_then(Member::latest);
        boot.map_or((Moment::ZERO, None), |boot| {
            (boot.heard, boot.beat.as_ref())
        })
    }

    pub(crate) fn why_down(&self, peer: &PeerId, now: Moment) -> &'static str {
        match self.members.get(peer) {
            None => "it was forgotten",
            Some(_) if self.standing(peer, now) == Some(MemberState::Twice) => {
                "two processes use its identity"
            }
            Some(_) if self.last_heard(peer).1.is_some_and(|beat| beat.leaving) => "it shut down",
            Some(member) if member.is_disconnected() => {
                "its connection closed and probes went unanswered"
            }
            Some(_) => "its heartbeats timed out",
        }
    }

    /// Reevaluates liveness and returns the probes to send. `random` selects the relays.
    pub fn tick(&mut self, random: u64, now: Moment) -> Vec<Action> {
        self.refresh(now);
        let helpers: Vec<PeerId> = self
            .live
            .iter()
            .copied()
            .filter(|peer| *peer != self.me)
            .collect();
        let mut actions = Vec::new();
        for (peer, member) in &mut self.members {
            let silence = member.silence(now).filter(|_| !member.is_disconnected());
            // Probe while any boot id is unconfirmed, or a second process with the member's identity would go unnoticed.
            let beats = |boot: &Boot| now < boot.last_beat + self.options.suspect_after;
            let unconfirmed = member
                .boots
                .iter()
                .any(|boot| !boot.confirmed && beats(boot));
            let quiet = silence.is_none_or(|silence| silence >= self.options.suspect_after);
            let urgent = member.is_disconnected() && self.live.contains(peer);
            let due = member.probed.is_none_or(|at| {
                now >= at
                    + if urgent {
                        LINK_PROBE_INTERVAL
                    } else {
                        PROBE_INTERVAL
                    }
            });
            if !(quiet || unconfirmed) || !due {
                continue;
            }
            member.probed = Some(now);
            actions.push(Action::Probe(*peer));
            let others: Vec<&PeerId> = helpers.iter().filter(|helper| *helper != peer).collect();
            let late = silence.is_none_or(|silence| silence >= self.options.indirect_after);
            if late && !others.is_empty() {
                // Use several relays: there is time for only one attempt, any relay may be cut off
                // too, and a false verdict moves databases.
                let first = usize::try_from(random % others.len() as u64).unwrap_or(0);
                let helpers = others
                    .iter()
                    .cycle()
                    .skip(first)
                    .take(PROBE_HELPERS.min(others.len()));
                actions.extend(helpers.map(|via| Action::ProbeFor {
                    via: **via,
                    target: *peer,
                }));
            }
        }
        actions
    }

    pub(crate) fn refresh(&mut self, now: Moment) {
        let dead_after = self.options.dead_after;
        let live = self
            .members
            .iter()
            .filter(|(_, member)| member.current(dead_after, now).is_some());
        let live: BTreeSet<PeerId> = live
            .map(|(peer, _)| *peer)
            .chain(self.stays().then_some(self.me))
            .collect();
        if live != self.live {
            self.epoch = epoch_of(&live);
            self.live = live;
        }
        if self.is_frozen() {
            self.partial = Some(now);
        } else if self.partial.is_some()
            && self
                .voters()
                .all(|peer| *peer == self.me || self.last_beat(peer, now).is_some())
        {
            self.partial = None;
        }
        if self.is_frozen() || self.live.iter().all(|peer| *peer == self.me) {
            self.contact = None;
        } else if self.contact.is_none() {
            self.contact = Some(now);
            // The live members can now relay probes to the others.
            self.hint(&self.others().collect::<Vec<_>>());
        }
    }

    /// When this node came into contact with the fleet: with half of the members, including at least one other than itself.
    pub(crate) fn contact(&self) -> Option<Moment> {
        self.contact
    }

    fn stays(&self) -> bool {
        !self.leaving && !self.forgotten
    }

    /// Takes another member's live set, and schedules probes for the members missing from this node's.
    pub fn hint(&mut self, live: &[PeerId]) {
        for peer in live.iter().filter(|peer| !self.live.contains(peer)) {
            if let Some(member) = self.members.get_mut(peer) {
                member.probed = None;
            }
        }
    }

    /// A member's liveness; `None` for a non-member.
    #[must_use]
    pub fn standing(&self, peer: &PeerId, now: Moment) -> Option<MemberState> {
        if *peer == self.me && !self.forgotten {
            return Some(if self.is_twice(now) {
                MemberState::Twice
            } else {
                MemberState::Live
            });
        }
        let member = self.members.get(peer)?;
        Some(match member.current(self.options.dead_after, now) {
            Some(boot) if now.saturating_sub(boot.heard) >= self.options.suspect_after => {
                MemberState::Suspect
            }
            Some(_) => MemberState::Live,
            None if member.present(self.options.dead_after, now).count() > 1 => MemberState::Twice,
            None => MemberState::Dead,
        })
    }

    /// The latest heartbeats of two processes that share a member's identity. They cannot connect to each other, so other members
    /// must relay these. A plain restart yields none, because the earlier process falls silent.
    #[must_use]
    pub fn rivals(&self, peer: &PeerId, now: Moment) -> Vec<&Heartbeat> {
        let Some(member) = self.members.get(peer) else {
            return Vec::new();
        };
        let present: Vec<&Boot> = member.present(self.options.dead_after, now).collect();
        let Some((last, earlier)) = present.split_last() else {
            return Vec::new();
        };
        if !earlier
            .iter()
            .any(|boot| boot.proven >= last.since + self.options.suspect_after)
        {
            return Vec::new();
        }
        present
            .iter()
            .filter_map(|boot| boot.beat.as_ref())
            .collect()
    }

    /// Whether another process has recently used this node's identity.
    #[must_use]
    pub fn is_twice(&self, now: Moment) -> bool {
        self.twin
            .is_some_and(|at| now < at + self.options.dead_after)
    }

    /// The live members, this node among them, as of the last call.
    #[must_use]
    pub fn live(&self) -> &BTreeSet<PeerId> {
        &self.live
    }

    /// The live members that may be given databases, with their weights.
    #[must_use]
    pub fn candidates(
        &self,
        my_capacity: u64,
        draining: bool,
        now: Moment,
    ) -> BTreeMap<PeerId, u64> {
        let draining = draining && !active(Mutation::FleetDrainIgnored);
        let own = (!draining && self.stays()).then_some((self.me, my_capacity));
        let of_others = self.members.iter().filter_map(|(peer, member)| {
            let beat = member
                .current(self.options.dead_after, now)?
                .beat
                .as_ref()?;
            (!beat.draining && !beat.stuck).then_some((*peer, beat.capacity))
        });
        of_others.chain(own).collect()
    }

    /// The latest heartbeat of a live member.
    #[must_use]
    pub fn last_beat(&self, peer: &PeerId, now: Moment) -> Option<&Heartbeat> {
        self.members
            .get(peer)?
            .current(self.options.dead_after, now)?
            .beat
            .as_ref()
    }

    /// The digest of the live members.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// How many members the fleet has, dead ones included.
    #[must_use]
    pub fn known(&self) -> usize {
        self.members.len() + 1
    }

    /// Whether at least `share(n)` of the registry's n voters satisfy the predicate. During a change, that must hold for both the old and
    /// the new voters.
    #[must_use]
    pub fn is_share(&self, share: fn(usize) -> usize, is_such: impl Fn(&PeerId) -> bool) -> bool {
        if !self.agreed.is_empty() {
            return self
                .agreed
                .iter()
                .all(|voters| voters.count(&is_such) >= share(voters.peers.len()));
        }
        has_share(share, self.voters().map(&is_such))
            && (self.newcomers.is_empty() || self.is_share_of_old(share, is_such))
    }

    /// As [`Self::is_share`], but only among the members known to all.
    #[must_use]
    pub fn is_share_of_old(
        &self,
        share: fn(usize) -> usize,
        is_such: impl Fn(&PeerId) -> bool,
    ) -> bool {
        if !self.agreed.is_empty() {
            return self.is_share(share, is_such);
        }
        let old = self
            .members
            .keys()
            .chain([&self.me])
            .filter(|peer| !self.newcomers.contains(*peer));
        has_share(share, old.map(is_such))
    }

    /// Whether the peer belongs to the fleet.
    #[must_use]
    pub fn is_member(&self, peer: &PeerId) -> bool {
        if *peer == self.me {
            !self.forgotten
        } else {
            self.members.contains_key(peer)
        }
    }

    /// All other members.
    pub fn others(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.members.keys().copied()
    }

    /// Whether the view is complete enough for placement: every member has been seen, or the settle window has passed, since the
    /// start, the last pause, and the last time that fewer than half of the members were live.
    #[must_use]
    pub fn is_settled(&self, now: Moment) -> bool {
        let waited = self
            .partial
            .is_none_or(|since| now >= since + self.options.settle_window);
        waited || self.is_alone() || active(Mutation::FleetSettlesAtOnce)
    }

    /// Whether fewer than half of the registry's voters are live. No database is moved meanwhile.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        !self.is_share(half, |peer| self.live.contains(peer))
            && !active(Mutation::FleetNeverFreezes)
    }

    /// Whether every other member has been silent for the dead timeout. A fleet of one is never cut off.
    #[must_use]
    pub fn is_cut_off(&self, now: Moment) -> bool {
        !self.is_alone() && now >= self.heard_any + self.options.dead_after
    }

    /// Heartbeats received, by result.
    #[must_use]
    pub fn counts(&self) -> &BTreeMap<Heard, u64> {
        &self.counts
    }
}

fn has_share(share: fn(usize) -> usize, members: impl Iterator<Item = bool>) -> bool {
    let (such, known) = members.fold((0, 0), |(such, known), is_such| {
        (such + usize::from(is_such), known + 1)
    });
    such >= share(known)
}

impl Boot {
    fn prove(&mut self, now: Moment) {
        self.heard = now;
        self.proven = now;
        self.expires = None;
    }
}

impl Member {
    fn boot(&mut self, id: u64, now: Moment) -> &mut Boot {
        let at = self
            .boots
            .iter()
            .position(|boot| boot.id == id)
            .unwrap_or_else(|| {
                if self.boots.len() >= MAX_BOOTS_PER_MEMBER {
                    self.boots.remove(0);
                }
                let heard = Duration::ZERO;
                self.boots.push(Boot {
                    id,
                    counter: 0,
                    heard,
                    proven: heard,
                    confirmed: false,
                    since: now,
                    last_beat: now,
                    beat: None,
                    expires: None,
                });
                self.boots.len() - 1
            });
        #[expect(clippy::indexing_slicing, reason = "the position was found above")]
        &mut self.boots[at]
    }

    fn present(&self, dead_after: Duration, now: Moment) -> impl Iterator<Item = &Boot> {
        let left = |boot: &Boot| boot.beat.as_ref().is_some_and(|beat| beat.leaving);
        let expired = move |boot: &Boot| boot.expires.is_some_and(|at| now >= at);
        self.boots.iter().filter(move |boot| {
            boot.confirmed && !left(boot) && !expired(boot) && now < boot.heard + dead_after
        })
    }

    /// The live boot; `None` if there are none or several.
    fn current(&self, dead_after: Duration, now: Moment) -> Option<&Boot> {
        let mut present = self.present(dead_after, now);
        present.next().filter(|_| present.next().is_none())
    }

    fn latest(&self) -> Option<&Boot> {
        self.boots
            .iter()
            .filter(|boot| boot.confirmed)
            .max_by_key(|boot| boot.heard)
    }

    fn is_disconnected(&self) -> bool {
        self.latest().is_some_and(|boot| boot.expires.is_some())
    }

    fn silence(&self, now: Moment) -> Option<Duration> {
        Some(now.saturating_sub(self.latest()?.heard))
    }
}

#[cfg(test)]
mod tests;
