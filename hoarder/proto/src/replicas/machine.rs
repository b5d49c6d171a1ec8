//! The state machine of an edge replica, which the library and the simulator drive.
//!
//! The driver observes the node, calls [`EdgeMachine::plan`], and performs the actions in order. A plan follows from the grant and the
//! stored records, so the next plan repeats whatever a failure or a crash has left undone.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::AddOnly;
use crdt::{Backoff, DatabaseId, DatabaseName, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::NamedGeneration;
use kvdb_proto::health::{FleetSample, Reason, Subject};
use kvdb_proto::internal::{
    Completeness, CopyPhase, CopyRecord, EvictionScan, Evictor, SwitchPlan,
};
use kvdb_proto::replication::access::AccessRules;

use super::edge::Edge;
use super::evictions::{Evictions, RefusingCopy};
use super::hold::{KEEP_OPEN, LongPoll, PollReply};
use super::poller::{Outcome, PollContents, Poller};
use super::rebaser::{Rebaser, Step};
use super::sample::CopySample;
use super::terms::{Quorum, Report};
use super::{POLL_INTERVAL, Poll, Roster};
use crate::Moment;
use crate::registry::replicas::Copies;
use crate::registry::vitals::Vitals;

/// The pause between plans. It restarts from its minimum after a change, since another change usually follows.
const PAUSE: Backoff = Backoff::new(Moment::from_millis(25), POLL_INTERVAL);

/// The records of a replica's copies.
pub type CopyRecords = BTreeMap<DatabaseId, CopyRecord>;

/// The node's state, as the driver observes it before each plan.
#[derive(Debug, Default)]
pub struct EdgeObservation {
    /// The connected members.
    pub members: BTreeSet<PeerId>,
    /// The other peers that have a sync stream.
    pub neighbours: BTreeSet<PeerId>,
    /// The node's health, free space and backlog, which each poll reports.
    pub vitals: Vitals,
    /// The stored records.
    pub records: CopyRecords,
    /// The granted copies that are open and readable.
    pub samples: BTreeMap<DatabaseId, CopySample>,
    /// A caller waits for the fleet.
    pub is_awaited: bool,
}

/// An action for the driver.
#[derive(Debug)]
pub enum EdgeAction {
    /// Apply these rules.
    SetAccess(Box<AccessRules>),
    /// Stay connected to exactly these peers.
    Connect(Roster),
    /// Cancel any open poll at this member, send the given poll, and call [`EdgeMachine::responded`].
    Poll(PeerId, LongPoll),
    /// Store a record.
    Store(CopyRecord),
    /// Open a copy, and create it if necessary.
    Open(DatabaseName, u64),
    /// Delete a generation that the fleet has dropped, and call [`EdgeMachine::dropped`].
    Drop(DatabaseName, u64),
    /// Call [`CopyRecord::revoke`] with the blocks that the quorum has acknowledged.
    Revoke(CopyRecord, Quorum),
    /// Write `replica.state` and call [`EdgeMachine::saved`], unless a `Store`, `Drop` or `Revoke` of this plan has failed.
    Save(Vec<u8>),
    /// Download the given holder's copy for a rebase. Without a holder, discard the download.
    Download(DatabaseId, Option<PeerId>),
    /// Run a `Switch`, and call [`EdgeMachine::switched`]. Without a plan, complete an interrupted switch.
    Switch(CopyRecord, Option<SwitchPlan>),
    /// Run the survey, and call [`EdgeMachine::surveyed`].
    Survey(Box<EvictionScan>),
    /// Run all steps of an eviction.
    Evict(DatabaseId, Box<Evictor>),
    /// Call `Omissions::follow`.
    FollowOmitted(DatabaseId, AddOnly),
    /// Start a purge again if it waits for blocks that a rebase has discarded.
    RenewPurge(DatabaseId),
    /// Release the held deletes, and call [`EdgeMachine::released`].
    ReleaseDeletes(DatabaseId),
    /// Call [`CopyRecord::drop_regained`].
    DropRegained(CopyRecord),
    /// Discard the recorded acknowledgements of one absent peer, or of all absent peers if `None`.
    Forget(DatabaseId, Option<PeerId>),
}

/// The in-memory state of one copy, which a restart discards.
#[derive(Debug, Default)]
struct Progress {
    /// The unsent blocks of an earlier sample, until they are confirmed.
    awaited: Option<VersionVector>,
    is_sent: bool,
    /// [`EdgeAction::RenewPurge`] has been issued since the last rebase.
    has_renewed_purge: bool,
    /// The quorum while the copy was last granted.
    quorum: Quorum,
    /// When the copy was last in sync with a quorum.
    synced_at: Option<Moment>,
    /// As `synced_at`, but only if the copy then had no held delete to repeat.
    settled_at: Option<Moment>,
    /// The copy's blocks at the last search for lost writes that the fleet has regained.
    searched: VersionVector,
    /// A connected replica of the site that does not sync this database.
    split_from: Option<PeerId>,
}

/// The state machine of an edge replica. Times are measured from the replica's start.
#[derive(Debug)]
pub struct EdgeMachine {
    me: PeerId,
    edge: Edge,
    /// The contents of the state file.
    saved: Vec<u8>,
    /// The generations to delete before the next save.
    dropped: BTreeSet<NamedGeneration>,
    copies: BTreeMap<DatabaseId, Progress>,
    pollers: BTreeMap<PeerId, Poller>,
    /// The members whose last response gave this replica its site's turn to rebase. The turn is remembered here, because a member does not
    /// repeat the response while it holds a poll open.
    turns: BTreeSet<PeerId>,
    rebaser: Rebaser,
    evictions: Evictions,
    rules: Option<AccessRules>,
    pause: Backoff,
}

impl EdgeMachine {
    /// Starts from the saved state.
    pub fn new(me: PeerId, edge: Edge) -> Self {
        Self {
            me,
            saved: edge.encode_file(),
            edge,
            dropped: BTreeSet::new(),
            copies: BTreeMap::new(),
            pollers: BTreeMap::new(),
            turns: BTreeSet::new(),
            rebaser: Rebaser::default(),
            evictions: Evictions::default(),
            rules: None,
            pause: PAUSE,
        }
    }

    /// What the replica knows of its fleet.
    pub fn edge(&self) -> &Edge {
        &self.edge
    }

    /// Whether a member is connected and has confirmed the grant.
    pub fn is_online(&self) -> bool {
        self.pollers.values().any(Poller::is_online)
    }

    /// Samples the replica's health. `connected` are the members that it syncs with.
    pub fn health(&self, connected: &BTreeSet<PeerId>, records: &CopyRecords) -> FleetSample {
        let mut sample = self.edge.observe(connected, self.is_online(), records);
        for (id, cause) in &self.rebaser.causes {
            if let Some(name) = records.get(id).map(|it| it.name.base_name()) {
                let is_refill = records.get(id).is_some_and(|record| {
                    record.eviction.is_none()
                        && record.omissions.as_ref().is_some_and(|it| it.is_due)
                });
                let task = if is_refill {
                    "fetch all live values of"
                } else {
                    "send its writes to"
                };
                let message = format!(
                    "this replica cannot {task} {name} before a rebase, which it keeps retrying: {cause}"
                );
                sample
                    .findings
                    .add(Reason::SyncStalled, || (Subject::database(&name), message));
            }
        }
        if let Some(RefusingCopy { database, needed }) = self.evictions.refusing
            && let Some(name) = records.get(&database).map(|it| it.name.base_name())
        {
            let message = format!(
                "this replica refuses puts until {} MiB are free, which it needs to send its writes to {name}; connect it to a member, or add disk space; if it is connected, `kvdb status` on a member names any absent replica for which its expired values stay",
                needed.div_ceil(1 << 20)
            );
            sample
                .findings
                .add(Reason::DiskFull, || (Subject::database(&name), message));
        }
        for record in records.values() {
            if let Some(message) = self.site_split(record) {
                sample.findings.add(Reason::SiteSplit, || {
                    (Subject::database(&record.name), message)
                });
            }
        }
        sample
    }

    /// The message that explains why a copy does not sync with the site. Both replicas report the split, because possibly only one of them
    /// can reach the fleet.
    fn site_split(&self, record: &CopyRecord) -> Option<String> {
        let name = record.name.base_name();
        if record.phase != CopyPhase::Granted
            || self.edge.site().is_empty()
            || self.edge.grant()?.base.read_only
        {
            return None;
        }
        if record.eviction.is_some() {
            return Some(format!(
                "this replica has evicted values of {name} for lack of space, and does not sync it with its site until it has rebased; connect it to the members, since neither free space nor a restart ends this"
            ));
        }
        let peer = self.copies.get(&record.id())?.split_from?;
        let peer = self
            .edge
            .names()
            .remove(&peer)
            .unwrap_or_else(|| peer.to_string());
        Some(format!(
            "replica {peer} of this site is connected but does not sync {name}, probably because it has evicted values; connect it to the members, and run `kvdb status` on it"
        ))
    }

    /// When each copy was last up to date, with no held delete to repeat.
    pub fn settled(&self) -> impl Iterator<Item = (DatabaseId, Moment)> {
        self.copies
            .iter()
            .filter_map(|(id, it)| Some((*id, it.settled_at?)))
    }

    /// The time until the next plan, unless a poll ends first.
    pub fn pause(&mut self) -> Moment {
        self.pause.next_delay()
    }

    /// Decides what to do now.
    pub fn plan(&mut self, seen: &EdgeObservation, now: Moment) -> Vec<EdgeAction> {
        let mut targets = self.edge.targets(now);
        self.pollers
            .retain(|peer, _| seen.members.contains(peer) && targets.contains_key(peer));
        if self.pollers.values().any(Poller::is_current) {
            self.edge.confirm(now);
        }
        let mut actions = Vec::new();
        let mut records = seen.records.clone();
        // The replica must not poll for its new grant until the stored records mark earlier confirmations as void.
        let is_prepared = self.void_confirmations(&records, &mut actions);
        let granted = self.adopt(seen, &mut records, &mut actions);
        self.track(seen, &granted, now);
        let switch = self.rebase(seen, &mut records, &mut actions, now);
        let eviction = self.evict(seen, &records, now);
        let mut rules = match &eviction {
            // The rules must already treat the copy as evicted, so that it stops sending before its first eviction runs.
            Some(EdgeAction::Evict(id, evictor)) => {
                let mut records = records.clone();
                records.entry(*id).and_modify(|record| {
                    record.eviction.get_or_insert_default().rebase_bytes = evictor.rebase_bytes();
                });
                self.edge.rules(&self.me, &records)
            }
            _ => self.edge.rules(&self.me, &records),
        };
        rules.edge.stuck.extend(self.rebaser.muted(&seen.samples));
        rules.edge.sends_first = self.rebaser.sends_first(&seen.samples);
        if self.rules.replace(rules.clone()).as_ref() != Some(&rules) {
            actions.insert(0, EdgeAction::SetAccess(Box::new(rules)));
        }
        for (id, copy) in &mut self.copies {
            copy.has_renewed_purge &= !records.get(id).is_some_and(|it| it.is_rebasing);
        }
        actions.extend(switch);
        self.revoke(&records, &granted, &mut actions);
        let file = self.edge.encode_file();
        actions.extend((file != self.saved).then_some(EdgeAction::Save(file)));
        self.maintain(seen, &records, &mut actions, now);
        let members = targets
            .keys()
            .filter(|member| is_prepared && seen.members.contains(member));
        for member in members.copied().collect::<Vec<_>>() {
            actions.extend(
                self.poll(member, seen, now)
                    .map(|it| EdgeAction::Poll(member, it)),
            );
        }
        targets.extend(self.edge.site());
        actions.push(EdgeAction::Connect(targets));
        // The eviction goes last, because it changes the record, and a later action would overwrite that change.
        actions.extend(eviction);
        actions
    }

    /// After a join, marks every copy as unconfirmed: a restored fleet may have lost writes that it had acknowledged, and a restored
    /// replica may have lost writes that it had received. Returns `true` if no record needed a change.
    fn void_confirmations(&self, records: &CopyRecords, actions: &mut Vec<EdgeAction>) -> bool {
        let is_confirmed = |record: &&CopyRecord| {
            self.edge.is_joining()
                && !matches!(record.phase, CopyPhase::Unconfirmed | CopyPhase::Gone)
        };
        for mut record in records.values().filter(is_confirmed).cloned() {
            record.phase = CopyPhase::Unconfirmed;
            if record.is_complete() {
                record.completeness = Completeness::BeforeJoin;
            }
            actions.extend([
                EdgeAction::Forget(record.id(), None),
                EdgeAction::Store(record),
            ]);
        }
        actions.is_empty()
    }

    /// Gives each granted database a current record and an open copy. Returns their ids.
    fn adopt(
        &mut self,
        seen: &EdgeObservation,
        records: &mut CopyRecords,
        actions: &mut Vec<EdgeAction>,
    ) -> BTreeSet<DatabaseId> {
        for NamedGeneration { name, generation } in &self.dropped {
            actions.push(EdgeAction::Drop(name.clone(), *generation));
            records.remove(&DatabaseId::of(name, *generation));
        }
        let site = self.edge.site_keys(self.me);
        let mut granted = BTreeSet::new();
        for (name, generation) in self.edge.follower().databases() {
            let id = DatabaseId::of(name, generation);
            let sample = seen.samples.get(&id);
            // The state file may predate a revocation, so a revoked copy is granted again only after a member has responded.
            let is_readmitted = self.edge.follower().last_contact().is_some()
                || !records.get(&id).is_some_and(CopyRecord::is_revoked);
            if !self.edge.is_joining() && is_readmitted {
                let record = records
                    .entry(id)
                    .or_insert_with(|| CopyRecord::new(name.clone(), generation));
                if sample.is_some_and(|sample| !sample.holders.is_empty() && sample.has_caught_up())
                {
                    record.completeness = Completeness::Complete;
                } else if record.phase == CopyPhase::Gone {
                    record.completeness = Completeness::Partial;
                }
                record.phase = CopyPhase::Granted;
                record.site.extend(&site);
                // An evicted copy rebases to send the blocks that no holder has. If there are none, the eviction is over.
                if !record.is_rebasing
                    && sample
                        .is_some_and(|sample| sample.base.is_some() && sample.obstacles.is_empty())
                {
                    record.eviction = None;
                }
                if seen.records.get(&id) != Some(record) {
                    actions.push(EdgeAction::Store(record.clone()));
                }
                if !record.is_complete() && sample.is_some_and(|it| !it.holders.is_empty()) {
                    self.pause = Backoff::new(PAUSE.after(3), POLL_INTERVAL);
                }
            }
            actions.extend(
                sample
                    .is_none()
                    .then(|| EdgeAction::Open(name.clone(), generation)),
            );
            granted.insert(id);
        }
        granted
    }

    /// Tracks whether the fleet has confirmed each copy's writes.
    fn track(&mut self, seen: &EdgeObservation, granted: &BTreeSet<DatabaseId>, now: Moment) {
        self.copies.retain(|id, _| seen.records.contains_key(id));
        for record in seen.records.values() {
            let copy = self.copies.entry(record.id()).or_default();
            copy.split_from = None;
            if !granted.contains(&record.id()) {
                continue;
            }
            copy.quorum = self.edge.quorum(&record.name);
            let Some(sample) = seen.samples.get(&record.id()) else {
                copy.is_sent = false;
                continue;
            };
            let is_split = |peer: &PeerId| {
                seen.neighbours.contains(peer) && !sample.sessions.open.contains_key(peer)
            };
            copy.split_from = self.edge.site().into_keys().find(is_split);
            // Stop waiting for blocks that the copy no longer has: a rebase gives their writes new dots.
            let awaited = copy.awaited.take().filter(|it| sample.merged.dominates(it));
            let due = sample.sessions.due(&sample.unsent);
            let awaited = awaited.unwrap_or_else(|| due.clone());
            copy.is_sent = sample.confirmed.dominates(&awaited);
            let awaited = if copy.is_sent { due } else { awaited };
            copy.awaited = (!awaited.is_empty()).then_some(awaited);
            let synced = sample.holders.iter().filter(|it| it.is_synced).count();
            copy.synced_at = copy.quorum.is_met_by(synced).then_some(now);
        }
    }

    /// Advances the rebases. Returns the `Switch` actions, and marks their records so that the access rules block sync with the site
    /// meanwhile.
    fn rebase(
        &mut self,
        seen: &EdgeObservation,
        records: &mut CopyRecords,
        actions: &mut Vec<EdgeAction>,
        now: Moment,
    ) -> Vec<EdgeAction> {
        let interrupted = records.values().filter(|it| it.is_rebasing);
        let mut switches: Vec<_> = interrupted
            .map(|record| EdgeAction::Switch(record.clone(), None))
            .collect();
        if !switches.is_empty() {
            return switches;
        }
        self.turns
            .retain(|member| self.pollers.get(member).is_some_and(Poller::is_online));
        self.turns
            .iter()
            .for_each(|it| self.rebaser.granted_turn(it));
        let is_sent = |id: &DatabaseId| self.copies.get(id).is_some_and(|it| it.is_sent);
        for step in self.rebaser.observe(&seen.samples, is_sent, now) {
            match step {
                Step::Download(id, holder) => actions.push(EdgeAction::Download(id, Some(holder))),
                Step::Abandon(id) => actions.push(EdgeAction::Download(id, None)),
                Step::Switch(id) => {
                    let plan = |record: &mut CopyRecord| {
                        let scope = self.edge.rebase_scope(&self.me, &record.name)?;
                        let sample = seen.samples.get(&id)?;
                        let fleet = sample.base.map(|_| sample.fleet.clone())?;
                        record.is_rebasing = true;
                        Some(EdgeAction::Switch(
                            record.clone(),
                            Some(SwitchPlan { scope, fleet }),
                        ))
                    };
                    switches.extend(records.get_mut(&id).and_then(plan));
                }
            }
        }
        switches
    }

    /// Returns the eviction that the last survey has planned, or the next survey.
    fn evict(
        &mut self,
        seen: &EdgeObservation,
        records: &CopyRecords,
        now: Moment,
    ) -> Option<EdgeAction> {
        let planned = self.evictions.planned.take();
        if records.values().any(|it| it.is_rebasing) || self.edge.grant().is_none() {
            return None;
        }
        if let Some(it) = planned.filter(|it| seen.samples.contains_key(&it.database)) {
            self.pause = PAUSE;
            return Some(EdgeAction::Evict(it.database, Box::new(it.evictor)));
        }
        for (id, copy) in &self.copies {
            if copy.is_sent && records.get(id).is_some_and(|it| !it.lacks_values()) {
                self.evictions.recovered(id);
            }
        }
        let is_online = self.is_online();
        let (id, set_aside) = self.evictions.next(seen, is_online, &self.rebaser, now)?;
        let record = records.get(&id)?.clone();
        let sample = seen.samples.get(&id)?;
        Some(EdgeAction::Survey(Box::new(EvictionScan {
            scope: self.edge.rebase_scope(&self.me, &record.name)?,
            record,
            confirmed: sample.confirmed.clone(),
            space: sample.space,
            set_aside,
            exposed: sample.sessions.exposed.clone(),
            is_stuck: self.rebaser.is_stuck(&id, sample),
        })))
    }

    /// Requests a list of the unsent writes of each copy that the grant no longer covers. The copies are kept, because a restore of the
    /// fleet can undo the change of the grant, and also lose writes that the fleet had confirmed.
    fn revoke(
        &self,
        records: &CopyRecords,
        granted: &BTreeSet<DatabaseId>,
        actions: &mut Vec<EdgeAction>,
    ) {
        if self.edge.is_joining() || self.edge.follower().assignment().is_none() {
            return;
        }
        for (id, record) in records
            .iter()
            .filter(|(id, record)| !granted.contains(id) && !record.is_rebasing)
        {
            let quorum = match (record.phase, self.copies.get(id)) {
                (CopyPhase::Granted, Some(copy)) => copy.quorum.clone(),
                (CopyPhase::Unconfirmed, _) => Quorum::default(),
                _ => continue,
            };
            actions.extend([
                EdgeAction::Download(*id, None),
                EdgeAction::Revoke(record.clone(), quorum),
            ]);
        }
    }

    /// Follows up on earlier rebases, and stops retaining history for former holders once a current holder has acknowledged the copy.
    fn maintain(
        &mut self,
        seen: &EdgeObservation,
        records: &CopyRecords,
        actions: &mut Vec<EdgeAction>,
        now: Moment,
    ) {
        // Held deletes are released only while online, because the saved grant may be out of date.
        let is_online = self.is_online();
        let site = self.edge.site();
        for (id, sample) in &seen.samples {
            let Some((record, copy)) = records
                .get(id)
                .filter(|it| !it.is_rebasing)
                .zip(self.copies.get_mut(id))
            else {
                continue;
            };
            // Do not search while omitted values are due to be fetched: such a value would look like one that the fleet has deleted.
            let is_due = record.omissions.as_ref().is_some_and(|it| it.is_due);
            if record.lost > 0 && !is_due && copy.searched != sample.merged {
                copy.searched.clone_from(&sample.merged);
                actions.push(EdgeAction::DropRegained(record.clone()));
            }
            if (record.omissions.as_ref()).is_some_and(|it| it.followed != sample.revision)
                && let Some(scope) = self.edge.rebase_scope(&self.me, &record.name)
            {
                actions.push(EdgeAction::FollowOmitted(*id, scope.add_only));
            }
            let is_incomplete =
                sample.sessions.is_downloading || self.rebaser.will_refill(id, sample, now);
            if record.holds_deletes && is_online && !is_incomplete {
                actions.push(EdgeAction::ReleaseDeletes(*id));
            }
            // Renew a purge only after the writes are sent. A purge discards the reissued blocks, and a copy that omits values cannot send
            // a snapshot instead.
            let has_settled = copy.is_sent && sample.base.is_some() && !is_incomplete;
            if has_settled
                && !record.discarded.is_empty()
                && !std::mem::replace(&mut copy.has_renewed_purge, true)
            {
                actions.push(EdgeAction::RenewPurge(*id));
            }
            let known = sample
                .sessions
                .acknowledged
                .keys()
                .filter(|it| !site.contains_key(it));
            let (current, former): (Vec<&PeerId>, Vec<&PeerId>) =
                known.partition(|it: &&PeerId| self.edge.is_holder(&record.name, it));
            let former = former.into_iter().filter(|_| !current.is_empty());
            actions.extend(former.map(|peer| EdgeAction::Forget(*id, Some(*peer))));
        }
    }

    fn poll(&mut self, member: PeerId, seen: &EdgeObservation, now: Moment) -> Option<LongPoll> {
        let mut poll = Poll::default();
        let mut wakes = false;
        let mut is_synced = self.is_online();
        for (name, generation) in self.edge.follower().databases() {
            let id = DatabaseId::of(name, generation);
            let Some((record, sample)) = seen.records.get(&id).zip(seen.samples.get(&id)) else {
                is_synced = false;
                continue;
            };
            let is_idle = record.is_complete()
                && record.omissions.as_ref().is_none_or(|it| !it.is_due)
                && sample.has_caught_up()
                && !sample.sessions.is_downloading
                && self.copies.get(&id).is_some_and(|it| it.is_sent);
            is_synced &= is_idle && self.pollers.keys().any(|it| self.edge.is_holder(name, it));
            // An acknowledgement needs a session, and a holder keeps an idle database open only if the poll's hash differs from its own.
            let is_needed = seen.is_awaited || !is_idle;
            let has_session = sample.sessions.open.contains_key(&member);
            if self.edge.is_holder(name, &member) && (is_needed || !has_session) {
                poll.0.insert(
                    id,
                    if is_needed {
                        KEEP_OPEN
                    } else {
                        sample.merged.hash()
                    },
                );
                wakes |= is_needed && !has_session;
            }
        }
        let report = Report {
            is_synced,
            excluded: seen
                .records
                .values()
                .map(|record| record.own_writes() + record.lost)
                .sum(),
            wants_turn: self.rebaser.wants_turn(&member),
        };
        let kept = seen
            .records
            .values()
            .filter(|it| it.phase != CopyPhase::Gone);
        let copies = Copies::of(kept.map(|it| &it.name));
        let poller = self.pollers.entry(member).or_default();
        let contents = PollContents {
            poll,
            report,
            copies,
            vitals: &seen.vitals,
        };
        poller.next(contents, wakes, self.edge.interval(), now)
    }

    /// Completes a poll. `reply` is `None` if the poll has failed.
    pub fn responded(&mut self, member: PeerId, reply: Option<PollReply>, now: Moment) {
        let mut outcome = reply.as_ref().map_or(Outcome::Failed, |it| {
            it.tag.map_or(Outcome::Accepted, Outcome::Tagged)
        });
        if let Some(response) = reply.and_then(|it| it.response) {
            let has_turn = response.terms.as_ref().is_some_and(|it| it.has_turn);
            let before = self.edge.encode_file();
            match self.edge.receive(member, response, now) {
                Some(dropped) => {
                    for (name, generation) in dropped {
                        self.dropped.insert(NamedGeneration { name, generation });
                    }
                }
                None => outcome = Outcome::Stale,
            }
            self.turns.remove(&member);
            self.turns.extend(has_turn.then_some(member));
            if has_turn
                || before != self.edge.encode_file()
                || !self.is_online() && outcome != Outcome::Stale
            {
                self.pause = PAUSE;
            }
        }
        if let Some(poller) = self.pollers.get_mut(&member) {
            poller.ended(outcome);
        }
    }

    /// Resets the pause between plans. Call it when a caller begins to wait, or a member connects.
    pub fn hurry(&mut self) {
        self.pause = PAUSE;
    }

    /// Completes [`EdgeAction::Save`].
    pub fn saved(&mut self, file: Vec<u8>) {
        self.saved = file;
    }

    /// Completes [`EdgeAction::Drop`], once the copy's record is [`CopyPhase::Gone`].
    pub fn dropped(&mut self, name: DatabaseName, generation: u64) {
        self.dropped.remove(&NamedGeneration { name, generation });
    }

    /// Completes an [`EdgeAction::Switch`] that had a plan, or fails a download that cannot start. Returns the action that follows a failure.
    pub fn switched(
        &mut self,
        database: DatabaseId,
        result: Result<(), String>,
        now: Moment,
    ) -> Option<EdgeAction> {
        let Err(cause) = result else {
            self.pause = PAUSE;
            self.rebaser.switched(&database);
            return None;
        };
        self.rebaser.failed(database, cause, now);
        Some(EdgeAction::Download(database, None))
    }

    /// Completes [`EdgeAction::Survey`].
    pub fn surveyed(&mut self, database: DatabaseId, evictor: Option<Evictor>, now: Moment) {
        if evictor.is_some() {
            self.pause = PAUSE;
        }
        self.evictions.surveyed(database, evictor, now);
    }

    /// Completes [`EdgeAction::ReleaseDeletes`].
    pub fn released(&mut self, database: &DatabaseId, is_settled: bool) {
        if let Some(copy) = self.copies.get_mut(database) {
            copy.settled_at = copy.synced_at.filter(|_| is_settled);
        }
    }
}
