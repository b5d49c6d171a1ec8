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
use kvdb::PeerId;
use sha2::{Digest as _, Sha256};

use crate::limits::{
    DEAD_AFTER, INDIRECT_AFTER, LINK_PROBE_INTERVAL, MAX_BOOTS_PER_MEMBER, PROBE_HELPERS,
    PROBE_INTERVAL, SETTLE_WINDOW, SUSPECT_AFTER,
};
use crate::registry::half;
use crate::wire::Beat;
use crate::{Epoch, Moment};

/// A member whose connection has closed is dead after this fraction of the usual silence.
const DISCONNECTED_DIVISOR: u32 = 8;

/// Timeouts of the failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipOptions {
    /// Silence after which a member is probed.
    pub suspect_after: Duration,
    /// Silence after which it is probed through others.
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
pub enum Standing {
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
    heard: Moment,
    confirmed: bool,
    /// The start of the current unbroken run of heartbeats.
    since: Moment,
    last_beat: Moment,
    beat: Option<Beat>,
    /// The connection closed and nothing was heard since: when the process counts as dead.
    expires: Option<Moment>,
}

#[derive(Debug, Default)]
struct Member {
    /// In order of first sighting.
    boots: Vec<Boot>,
    probed: Option<Moment>,
}

/// The failure detector of one node.
#[derive(Debug)]
pub struct Membership {
    me: PeerId,
    boot: u64,
    options: MembershipOptions,
    /// When this node started, was paused, or last saw fewer than half of the members. `None` once
    /// it has seen them all since.
    partial: Option<Moment>,
    known: BTreeMap<[u8; 32], PeerId>,
    members: BTreeMap<PeerId, Member>,
    /// Members of whom others may not know yet.
    newcomers: BTreeSet<PeerId>,
    /// Newcomers that have never started, and count in no majority.
    learners: BTreeSet<PeerId>,
    live: BTreeSet<PeerId>,
    /// The digest of the live members.
    epoch: Epoch,
    /// This node says that it goes.
    leaving: bool,
    /// This node itself was declared gone.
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
    // Multihash "identity" of 36 bytes, protobuf: type ed25519, 32 bytes of key.
    let bytes = peer.to_bytes();
    let (head, key) = bytes.split_at_checked(6)?;
    if head == [0x00, 0x24, 0x08, 0x01, 0x12, 0x20] {
        key.try_into().ok()
    } else {
        None
    }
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
            known,
            members,
            newcomers: BTreeSet::new(),
            learners: BTreeSet::new(),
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
    }

    /// Marks this node as shutting down.
    pub fn leave(&mut self) {
        self.leaving = true;
    }

    /// Processes an encoded heartbeat.
    pub fn beat(&mut self, data: Bytes, verifier: &mut dyn Verifier, now: Moment) -> Heard {
        let heard = match Beat::decode(data) {
            Ok(beat) => self.judge(beat, verifier, now),
            Err(_) => Heard::Malformed,
        };
        *self.counts.entry(heard).or_insert(0) += 1;
        self.refresh(now);
        heard
    }

    fn judge(&mut self, beat: Beat, verifier: &mut dyn Verifier, now: Moment) -> Heard {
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
        boot.heard = now;
        boot.expires = None;
        self.heard_any = now;
        Heard::Counted
    }

    /// Records a direct or relayed probe response with the member's boot id. Returns whether this is new information.
    pub fn alive(&mut self, peer: &PeerId, boot: u64, now: Moment) -> bool {
        let Some(member) = self.members.get_mut(peer) else {
            return false;
        };
        let boot = member.boot(boot, now);
        let news = !std::mem::replace(&mut boot.confirmed, true);
        boot.heard = now;
        boot.expires = None;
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
        news
    }

    /// The connection to a member closed. Unless it answers a direct or relayed probe soon, its process has ended.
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

    /// Whether a live member is disconnected and about to be declared dead.
    pub(crate) fn awaits_verdict(&self) -> bool {
        self.members
            .iter()
            .any(|(peer, member)| member.is_disconnected() && self.live.contains(peer))
    }

    pub(crate) fn set_learners(&mut self, learners: BTreeSet<PeerId>) {
        self.learners = learners;
    }

    /// The members that count in majorities.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &PeerId> {
        self.members
            .keys()
            .chain([&self.me])
            .filter(|peer| !self.learners.contains(*peer))
    }

    fn is_alone(&self) -> bool {
        self.voters().all(|peer| *peer == self.me)
    }

    /// When a member was last heard, live or not, and its last heartbeat.
    pub(crate) fn last_heard(&self, peer: &PeerId) -> (Moment, Option<&Beat>) {
        let boot = self.members.get(peer).and_then(Member::latest);
        boot.map_or((Moment::ZERO, None), |boot| {
            (boot.heard, boot.beat.as_ref())
        })
    }

    pub(crate) fn why_down(&self, peer: &PeerId, now: Moment) -> &'static str {
        match self.members.get(peer) {
            None => "it was forgotten",
            Some(_) if self.standing(peer, now) == Some(Standing::Twice) => {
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
            // Probe each of two concurrent boots, or the duplicate would go unnoticed.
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
    pub fn standing(&self, peer: &PeerId, now: Moment) -> Option<Standing> {
        if *peer == self.me && !self.forgotten {
            return Some(if self.is_twice(now) {
                Standing::Twice
            } else {
                Standing::Live
            });
        }
        let member = self.members.get(peer)?;
        Some(match member.current(self.options.dead_after, now) {
            Some(boot) if now.saturating_sub(boot.heard) >= self.options.suspect_after => {
                Standing::Suspect
            }
            Some(_) => Standing::Live,
            None if member.present(self.options.dead_after, now).count() > 1 => Standing::Twice,
            None => Standing::Dead,
        })
    }

    /// The latest heartbeats of two processes that share a member's identity. They cannot connect to each other, so other members
    /// must relay these. A plain restart yields none, because the earlier process falls silent.
    #[must_use]
    pub fn rivals(&self, peer: &PeerId, now: Moment) -> Vec<&Beat> {
        let Some(member) = self.members.get(peer) else {
            return Vec::new();
        };
        let present: Vec<&Boot> = member.present(self.options.dead_after, now).collect();
        let Some((last, earlier)) = present.split_last() else {
            return Vec::new();
        };
        if !earlier
            .iter()
            .any(|boot| boot.heard >= last.since + self.options.suspect_after)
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
    pub fn last_beat(&self, peer: &PeerId, now: Moment) -> Option<&Beat> {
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

    /// Whether at least `share(n)` of n members satisfy the predicate, both among all members and among those known to all.
    #[must_use]
    pub fn is_share(&self, share: fn(usize) -> usize, is_such: impl Fn(&PeerId) -> bool) -> bool {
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

    /// Whether fewer than half of the known members are live: then nothing is moved.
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
                    confirmed: false,
                    since: now,
                    last_beat: now,
                    beat: None,
                    expires: None,
                });
                self.boots.len() - 1
            });
        // Found or made just now.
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
mod tests {
    use crdt::testing::{FakeSigner, FakeVerifier};

    use super::*;
    use crate::registry::majority;
    use crate::testing::{key, member};

    fn at(seconds: u64) -> Moment {
        Duration::from_secs(seconds)
    }

    fn beat(of: u8, boot: u64, counter: u64) -> Beat {
        let beat = Beat {
            member: [0; 32],
            boot,
            counter,
            capacity: 1,
            draining: false,
            stuck: false,
            leaving: false,
            view: Epoch([0; 16]),
            clock_ms: 0,
            signature: [0; 64],
        };
        beat.signed(&FakeSigner(key(of)))
    }

    fn fleet(of: u8) -> Membership {
        let members = (1..=of).map(member).collect();
        Membership::new(
            member(1),
            100,
            &members,
            MembershipOptions::default(),
            at(0),
        )
    }

    fn hear(membership: &mut Membership, beat: &Beat, now: Moment) -> Heard {
        membership.beat(beat.encode(), &mut FakeVerifier, now)
    }

    /// Brings a member up: a beat, and its answer to the probe that follows.
    fn up(membership: &mut Membership, of: u8, boot: u64, now: Moment) {
        assert_eq!(
            hear(membership, &beat(of, boot, 1), now),
            Heard::Unconfirmed
        );
        membership.tick(0, now);
        membership.alive(&member(of), boot, now);
    }

    #[test]
    fn starts_of_a_member_are_remembered_up_to_a_limit() {
        for (starts, first) in [
            (MAX_BOOTS_PER_MEMBER, Heard::Old),
            (MAX_BOOTS_PER_MEMBER + 1, Heard::Unconfirmed),
        ] {
            let mut fleet = fleet(2);
            for boot in (0..).take(starts) {
                assert_eq!(
                    hear(&mut fleet, &beat(2, boot, 1), at(1)),
                    Heard::Unconfirmed,
                    "{boot}"
                );
            }
            assert_eq!(hear(&mut fleet, &beat(2, 0, 1), at(1)), first, "{starts}");
        }
    }

    #[test]
    fn a_view_is_whole_only_some_time_after_half_of_the_members_came_into_it() {
        let mut fleet = fleet(5);
        // Alone since its start, for much longer than the window.
        fleet.tick(0, at(30));
        assert!(!fleet.is_settled(at(30)));
        up(&mut fleet, 2, 7, at(31));
        up(&mut fleet, 3, 7, at(32));
        assert!(
            !fleet.is_frozen() && !fleet.is_settled(at(33)),
            "others may follow"
        );
        for second in 33..=40 {
            hear(&mut fleet, &beat(2, 7, second), at(second));
            hear(&mut fleet, &beat(3, 7, second), at(second));
            fleet.tick(0, at(second));
        }
        assert!(fleet.is_settled(at(40)));
        // Out of reach of them for a moment, and it begins anew.
        fleet.tick(0, at(50));
        fleet.alive(&member(2), 7, at(51));
        fleet.alive(&member(3), 7, at(51));
        assert!(!fleet.is_frozen() && !fleet.is_settled(at(52)));
    }

    #[test]
    fn a_member_is_suspect_then_probed_then_dead_by_the_receivers_clock() {
        let mut fleet = fleet(3);
        assert_eq!(hear(&mut fleet, &beat(2, 7, 1), at(10)), Heard::Unconfirmed);
        assert!(fleet.tick(0, at(10)).contains(&Action::Probe(member(2))));
        fleet.alive(&member(2), 7, at(10));
        up(&mut fleet, 3, 8, at(10));
        assert_eq!(fleet.standing(&member(2), at(12)), Some(Standing::Live));
        assert_eq!(hear(&mut fleet, &beat(3, 8, 2), at(13)), Heard::Counted);
        assert_eq!(fleet.standing(&member(2), at(13)), Some(Standing::Suspect));
        assert_eq!(fleet.tick(0, at(13)), [Action::Probe(member(2))]);
        let via = Action::ProbeFor {
            via: member(3),
            target: member(2),
        };
        assert_eq!(fleet.tick(0, at(15)), [Action::Probe(member(2)), via]);
        assert!(fleet.live().contains(&member(2)));
        fleet.tick(0, at(16));
        assert_eq!(fleet.standing(&member(2), at(16)), Some(Standing::Dead));
        assert_eq!(fleet.live(), &BTreeSet::from([member(1), member(3)]));
        // Death does not shrink the known.
        assert_eq!(fleet.known(), 3);
        // An answer to a probe, also through another member, is as good as a beat.
        fleet.alive(&member(2), 7, at(17));
        assert_eq!(fleet.standing(&member(2), at(17)), Some(Standing::Live));
    }

    #[test]
    fn the_last_words_of_the_dead_do_not_bring_them_back() {
        let mut fleet = fleet(3);
        for answers in [true, false] {
            up(&mut fleet, 2, 7, at(0));
            // On their way since then, as after a cut.
            for counter in 2..6 {
                assert_eq!(
                    hear(&mut fleet, &beat(2, 7, counter), at(6)),
                    Heard::Unconfirmed
                );
            }
            assert!(
                !fleet.live().contains(&member(2))
                    && fleet.tick(0, at(6)).contains(&Action::Probe(member(2)))
            );
            if answers {
                fleet.alive(&member(2), 7, at(7));
            }
            // Or it is there, and does not hear this node.
            assert_eq!(
                hear(&mut fleet, &beat(2, 7, 6), at(7)),
                if answers {
                    Heard::Counted
                } else {
                    Heard::Unconfirmed
                }
            );
            assert_eq!(hear(&mut fleet, &beat(2, 7, 7), at(8)), Heard::Counted);
            assert!(fleet.live().contains(&member(2)));
            fleet = self::fleet(3);
        }
    }

    #[test]
    fn situation_15_two_processes_under_one_name_are_told_of_each_other_and_one_that_was_restarted_is_not()
     {
        let mut fleet = fleet(3);
        up(&mut fleet, 2, 7, at(0));
        up(&mut fleet, 2, 8, at(1));
        assert_eq!(fleet.standing(&member(2), at(1)), Some(Standing::Twice));
        // The first one may just have ended.
        assert!(fleet.rivals(&member(2), at(1)).is_empty());
        for second in 2..=4 {
            hear(&mut fleet, &beat(2, 8, 1 + second), at(second));
        }
        assert!(fleet.rivals(&member(2), at(4)).is_empty());
        hear(&mut fleet, &beat(2, 7, 2), at(4));
        let told: Vec<u64> = fleet
            .rivals(&member(2), at(4))
            .iter()
            .map(|beat| beat.boot)
            .collect();
        assert_eq!(told, [7, 8]);
        assert!(fleet.rivals(&member(3), at(4)).is_empty());
    }

    #[test]
    fn one_that_is_silent_is_looked_for_through_several_others() {
        let mut fleet = fleet(6);
        (2..=6).for_each(|of| up(&mut fleet, of, 7, at(0)));
        for second in 1..=5 {
            (3..=6).for_each(|of| _ = hear(&mut fleet, &beat(of, 7, 1 + second), at(second)));
        }
        let through = |random, fleet: &mut Membership| -> BTreeSet<PeerId> {
            fleet.members.get_mut(&member(2)).unwrap().probed = None;
            let helper = |action| {
                if let Action::ProbeFor { via, .. } = action {
                    Some(via)
                } else {
                    None
                }
            };
            fleet
                .tick(random, at(5))
                .into_iter()
                .filter_map(helper)
                .collect()
        };
        let first = through(0, &mut fleet);
        assert_eq!(
            first.len(),
            PROBE_HELPERS,
            "one of them may not reach it, or not this node"
        );
        assert_ne!(
            first,
            through(1, &mut fleet),
            "in the end everybody is asked"
        );
    }

    #[test]
    fn c10_steady_beats_keep_a_member_for_any_time() {
        let mut fleet = fleet(2);
        up(&mut fleet, 2, 7, at(0));
        for second in 1..10_000 {
            assert_eq!(
                hear(&mut fleet, &beat(2, 7, 1 + second), at(second)),
                Heard::Counted
            );
            assert!(fleet.tick(0, at(second)).is_empty());
        }
        assert!(fleet.live().contains(&member(2)));
    }

    #[test]
    fn situation_11_g05_replayed_forged_and_foreign_beats_have_no_effect_and_are_counted() {
        let mut fleet = fleet(3);
        up(&mut fleet, 2, 7, at(0));
        let first = beat(2, 7, 2);
        assert_eq!(hear(&mut fleet, &first, at(1)), Heard::Counted);
        for second in 2..20 {
            assert_eq!(hear(&mut fleet, &first, at(second)), Heard::Old);
        }
        fleet.tick(0, at(20));
        assert_eq!(fleet.standing(&member(2), at(20)), Some(Standing::Dead));
        let mut forged = beat(2, 7, 9);
        forged.counter = 10;
        assert_eq!(hear(&mut fleet, &forged, at(20)), Heard::Forged);
        assert_eq!(hear(&mut fleet, &beat(9, 1, 1), at(20)), Heard::Stranger);
        assert_eq!(
            fleet.beat(Bytes::from_static(b"x"), &mut FakeVerifier, at(20)),
            Heard::Malformed
        );
        // Beats of an earlier start, which this node has never heard: believed only if the member itself names that start.
        for counter in 1..5 {
            assert_eq!(
                hear(&mut fleet, &beat(3, 1, counter), at(20 + counter)),
                Heard::Unconfirmed
            );
        }
        assert_eq!(fleet.live(), &BTreeSet::from([member(1)]));
        assert_eq!(fleet.counts()[&Heard::Old], 18);
        assert_eq!(fleet.counts()[&Heard::Forged], 1);
        assert_eq!(fleet.counts()[&Heard::Stranger], 1);
        assert_eq!(fleet.counts()[&Heard::Malformed], 1);
    }

    #[test]
    fn situation_15_of_two_starts_of_one_identity_neither_counts_until_one_is_gone() {
        let mut fleet = fleet(2);
        up(&mut fleet, 2, 7, at(0));
        up(&mut fleet, 2, 8, at(1));
        assert_eq!(fleet.standing(&member(2), at(1)), Some(Standing::Twice));
        assert!(!fleet.live().contains(&member(2)));
        for second in 2..8 {
            hear(&mut fleet, &beat(2, 8, second), at(second));
        }
        assert_eq!(fleet.standing(&member(2), at(7)), Some(Standing::Live));
        // Its own identity heard in another start: this node does not count itself.
        assert_eq!(hear(&mut fleet, &beat(1, 100, 5), at(8)), Heard::Old);
        assert!(!fleet.is_twice(at(8)));
        hear(&mut fleet, &beat(1, 101, 1), at(8));
        assert!(fleet.is_twice(at(13)));
        assert!(!fleet.is_twice(at(14)));
    }

    #[test]
    fn who_says_that_it_leaves_is_gone_at_once() {
        let mut fleet = fleet(2);
        up(&mut fleet, 2, 7, at(0));
        let bye = Beat {
            leaving: true,
            ..beat(2, 7, 2)
        }
        .signed(&FakeSigner(key(2)));
        assert_eq!(hear(&mut fleet, &bye, at(1)), Heard::Counted);
        assert_eq!(fleet.standing(&member(2), at(1)), Some(Standing::Dead));
        up(&mut fleet, 2, 8, at(1));
        assert_eq!(fleet.standing(&member(2), at(1)), Some(Standing::Live));
    }

    #[test]
    fn fewer_than_half_freeze_and_silence_cuts_off() {
        let mut fleet = fleet(5);
        assert!(fleet.is_frozen());
        up(&mut fleet, 2, 7, at(9));
        assert!(fleet.is_frozen());
        up(&mut fleet, 3, 7, at(9));
        assert!(!fleet.is_frozen());
        assert!(!fleet.is_settled(at(16)));
        assert!(fleet.is_settled(at(17)));
        assert!(!fleet.is_cut_off(at(14)));
        assert!(fleet.is_cut_off(at(15)));
        fleet.tick(0, at(16));
        fleet.forget(&member(4), at(16));
        fleet.forget(&member(5), at(16));
        fleet.forget(&member(3), at(16));
        assert_eq!(fleet.known(), 2);
        assert!(!fleet.is_frozen());
        let alone = Membership::new(
            member(1),
            1,
            &BTreeSet::new(),
            MembershipOptions::default(),
            at(0),
        );
        assert!(alone.is_settled(at(0)) && !alone.is_cut_off(at(99)));
    }

    #[test]
    fn situation_06_those_who_were_added_are_not_enough_until_everybody_knows_them() {
        let mut fleet = fleet(3);
        (4..=6).for_each(|of| fleet.add(member(of), false, at(0)));
        let enough = |fleet: &Membership, such: &[u8]| {
            fleet.is_share(majority, |peer| such.iter().any(|of| member(*of) == *peer))
        };
        assert!(
            !enough(&fleet, &[1, 4, 5, 6]),
            "two who have heard of none of them are enough for each other"
        );
        assert!(!enough(&fleet, &[1, 2, 3]) && enough(&fleet, &[1, 2, 4, 5]));
        (4..=6).for_each(|of| fleet.add(member(of), true, at(0)));
        assert!(enough(&fleet, &[1, 4, 5, 6]));
        // One that is gone for good counts no more, added or not.
        fleet.add(member(7), false, at(0));
        fleet.forget(&member(7), at(0));
        assert!(enough(&fleet, &[1, 4, 5, 6]) && fleet.known() == 6);
    }

    #[test]
    fn equal_views_have_equal_epochs_and_drained_members_get_nothing() {
        let mut fleet = fleet(3);
        let alone = fleet.epoch();
        up(&mut fleet, 2, 7, at(0));
        assert_ne!(fleet.epoch(), alone);
        assert_eq!(
            fleet.epoch(),
            epoch_of(&BTreeSet::from([member(2), member(1)]))
        );
        let drain = Beat {
            draining: true,
            ..beat(2, 7, 2)
        }
        .signed(&FakeSigner(key(2)));
        hear(&mut fleet, &drain, at(1));
        assert_eq!(
            fleet.candidates(5, false, at(1)),
            BTreeMap::from([(member(1), 5)])
        );
        assert!(fleet.candidates(5, true, at(1)).is_empty());
    }
}
