//! Heartbeats and probes between members, and the topology that follows from them.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::mutation::Defect;
use crdt::{Signer, Verifier};
use kvdb_proto::PeerId;
use kvdb_proto::identity::peer_of;

use super::context::{Absence, AbsentMember, Context, IndirectProbe, Topology};
use super::ring::Ring;
use crate::limits::SUSPECT_AFTER;
use crate::links::Cuts;
use crate::membership::{Action, Heard};
use crate::names::Zone;
use crate::registry::{FORMAT_2_LEVEL, QUORUM_CHECK_LEVEL};
use crate::wire::{Frame, Heartbeat};
use crate::{Moment, Output};

pub(super) struct Liveness {
    pub(super) next_heartbeat: Moment,
    beats: u64,
    /// The latest signed heartbeat.
    pub(super) heartbeat: Option<Bytes>,
    pub(super) ring: Ring,
    cuts: Cuts,
    signer: Box<dyn Signer + Send>,
    verifier: Box<dyn Verifier + Send>,
}

impl Liveness {
    pub(super) fn new(
        signer: Box<dyn Signer + Send>,
        verifier: Box<dyn Verifier + Send>,
        now: Moment,
    ) -> Self {
        Self {
            next_heartbeat: now,
            beats: 0,
            heartbeat: None,
            ring: Ring::default(),
            cuts: Cuts::default(),
            signer,
            verifier,
        }
    }

    /// Sends the heartbeat and the probes that are due.
    pub(super) fn tick(&mut self, cx: &mut Context, wall_ms: u64, now: Moment) {
        if now >= self.next_heartbeat && !cx.local.leaving {
            self.send_heartbeat(cx, wall_ms, now);
            probe_unresponsive(cx, now);
        }
        self.ring.tick(cx, now);
        for action in cx.membership.tick(cx.out.random(), now) {
            cx.probe(action, now);
        }
    }

    pub(super) fn send_heartbeat(&mut self, cx: &mut Context, wall_ms: u64, now: Moment) {
        self.beats += 1;
        self.next_heartbeat = now + cx.options.beat_interval;
        let beat = Heartbeat {
            member: [0; 32],
            boot: cx.local.boot,
            counter: self.beats,
            capacity: cx.options.capacity,
            draining: cx.local.draining,
            stuck: cx.is_stuck(),
            leaving: cx.local.leaving,
            view: cx.epoch,
            clock_ms: wall_ms,
            signature: [0; 64],
        };
        let recipients = self.ring.recipients(cx, &beat, now);
        let beat = beat.signed(self.signer.as_ref()).encode();
        self.heartbeat = Some(beat.clone());
        let Some(recipients) = recipients else {
            return cx.out.push(Output::Publish(beat));
        };
        for peer in recipients {
            cx.out.send(peer, Frame::Beat(beat.clone()));
        }
    }

    pub(super) fn receive_heartbeat(&mut self, cx: &mut Context, heartbeat: Bytes, now: Moment) {
        let beat = Heartbeat::decode(heartbeat.clone());
        let sender = beat
            .as_ref()
            .ok()
            .and_then(|it| cx.membership.peer_of(&it.member));
        if sender.is_some_and(|it| cx.is_locked_out(it)) {
            return;
        }
        if cx.membership.beat(heartbeat, self.verifier.as_mut(), now) == Heard::Counted
            && let Ok(Heartbeat {
                member,
                clock_ms: clock_ms @ 1..,
                ..
            }) = beat
            && let Some(peer) = peer_of(&member).filter(|peer| *peer != cx.me)
        {
            super::timekeeping::heartbeat(cx, peer, crdt::WallTime(clock_ms), now);
        }
    }

    pub(super) fn respond_to_probe(
        &mut self,
        cx: &mut Context,
        from: PeerId,
        id: u64,
        now: Moment,
    ) {
        self.ring.probed(cx, from, id, now);
        let member = cx.me;
        let boot = cx.local.boot;
        cx.out.send(from, Frame::Alive { id, member, boot });
    }

    /// Completes an indirect probe. The signed heartbeat follows, so that an indirectly reachable
    /// member still takes part in placement.
    pub(super) fn relay(
        &mut self,
        cx: &mut Context,
        probe: IndirectProbe,
        member: PeerId,
        boot: u64,
        now: Moment,
    ) {
        let IndirectProbe { asker, id } = probe;
        self.cuts.relayed(asker, member, now);
        cx.out.send(asker, Frame::Alive { id, member, boot });
        if let Some(heartbeat) = cx.membership.last_beat(&member, now) {
            cx.out.send(asker, Frame::Beat(heartbeat.encode()));
        }
    }

    /// Recomputes the topology, and returns whether it changed.
    pub(crate) fn update_topology(
        &mut self,
        cx: &mut Context,
        mut zones: BTreeMap<PeerId, Zone>,
        now: Moment,
    ) -> bool {
        cx.is_upgraded_to_format_2 = cx.local.store_checked && cx.supports(FORMAT_2_LEVEL);
        let live = cx.membership.live().clone();
        cx.dead_since.retain(|peer, _| !live.contains(peer));
        for peer in cx.membership.others().filter(|peer| !live.contains(peer)) {
            cx.dead_since.entry(peer).or_insert(now);
        }
        let mut candidates = cx
            .membership
            .candidates(cx.options.capacity, cx.is_draining(), now);
        candidates.retain(|peer, _| cx.stays(peer));
        let others = cx
            .membership
            .others()
            .filter(|peer| !candidates.contains_key(peer) && cx.stays(peer));
        let absent = others
            .filter_map(|peer| Some((peer, absence(cx, &peer, now)?)))
            .collect();
        let cuts = self.cuts.current(&cx.options.membership, now);

        if !zones.is_empty() && !cx.supports(QUORUM_CHECK_LEVEL) {
            // Older members ignore zones, and all members must choose the same holders.
            zones.clear();
        }
        let topology = Topology {
            stores: live
                .iter()
                .map(|member| Some(cx.registry.store(member)?.store))
                .collect(),
            retiring: cx.registry.retiring().clone(),
            has_agreed_voters: cx.fleet.is_agreed(),
            live,
            candidates,
            absent,
            cuts,
            zones,
            may_move: cx.may_move(now),
            problem: cx.member_problem(now),
        };
        let changed = topology != cx.topology;
        if changed {
            log_changes(cx, &topology, now);
            cx.topology = topology;
            cx.epoch = cx.membership.epoch();
        }
        changed
    }
}

fn absence(cx: &Context, peer: &PeerId, now: Moment) -> Option<AbsentMember> {
    let (heard, beat) = cx.membership.last_heard(peer);
    let expired = cx.is_dead_for(peer, cx.options.claims.dead_claim_grace, now);
    if expired
        || beat.is_some_and(|beat| beat.draining || beat.stuck)
        || Defect::ReplacesAtOnce.is_active()
    {
        return None;
    }
    // The time allowed for a restart. The member may have run for one more heartbeat interval after it was last heard.
    let restart = cx.options.membership.suspect_after.min(SUSPECT_AFTER) + cx.options.beat_interval;
    let absence = if now < heard + restart {
        Absence::Brief
    } else {
        Absence::Long
    };
    Some(AbsentMember {
        weight: beat.map_or(cx.options.capacity, |beat| beat.capacity),
        absence,
    })
}

fn log_changes(cx: &Context, new: &Topology, now: Moment) {
    let old = &cx.topology;
    let is_other = |peer: &&PeerId| **peer != cx.me;
    for peer in new.live.difference(&old.live).filter(is_other) {
        tracing::info!(%peer, live = new.live.len(), members = cx.membership.known(), "member is up");
    }
    for peer in old.live.difference(&new.live).filter(is_other) {
        tracing::warn!(%peer, reason = cx.membership.why_down(peer, now), live = new.live.len(), "member is down");
    }
    for peer in new.live.intersection(&old.live) {
        match (
            old.candidates.contains_key(peer),
            new.candidates.contains_key(peer),
        ) {
            (true, false) if !new.absent.contains_key(peer) => {
                tracing::info!(%peer, "member is draining, or its store refuses writes");
            }
            (false, true) => tracing::info!(%peer, "member accepts databases"),
            _ => {}
        }
    }
    for cut in new.cuts.difference(&old.cuts) {
        tracing::warn!(one = %cut.low, other = %cut.high, "two members cannot reach each other");
    }
    match new.problem {
        same if same == old.problem => {}
        // No member can serve right after it starts, so this is logged only at debug level.
        Some(reason) if old.live.is_empty() => tracing::debug!(reason, "this member cannot serve"),
        Some(reason) => tracing::info!(reason, "this member cannot serve"),
        None => tracing::info!("this member is in sync with the fleet"),
    }
}

/// Probes the unresponsive links of live members, so that an idle link recovers before the next call needs it.
fn probe_unresponsive(cx: &mut Context, now: Moment) {
    for peer in cx.membership.live().clone() {
        if !cx.links.is_responsive(&peer) {
            cx.probe_link(peer, now);
        }
    }
}

pub(super) fn disconnected(cx: &mut Context, peer: PeerId, now: Moment) {
    if cx.membership.is_member(&peer) {
        tracing::info!(%peer, "connection to member closed");
        cx.links.closed(peer);
        cx.membership
            .disconnected(&peer, cx.links.timeout(&peer), now);
    }
}

/// Updates the link's state after a frame. Only a response proves that the link works in both directions.
pub(super) fn observe_link(cx: &mut Context, from: PeerId, frame: &Frame, now: Moment) {
    if matches!(
        frame,
        Frame::Alive { .. } | Frame::StateIs { .. } | Frame::Covered(_) | Frame::Reply { .. }
    ) {
        if cx.links.responded(from) {
            tracing::info!(peer = %from, "member responds");
            // This response was delayed, so probe again to measure the round-trip time.
            cx.probe(Action::Probe(from), now);
        }
    } else if !cx.is_reachable(&from) {
        cx.probe_link(from, now);
    }
}

/// Notifies processes that share an identity. Runs on ticks, because responding to heartbeats
/// would loop between two duplicated members.
pub(crate) fn notify_duplicates(cx: &mut Context, now: Moment) {
    for peer in cx.membership.others() {
        for beat in cx.membership.rivals(&peer, now) {
            cx.out.send(peer, Frame::Beat(beat.encode()));
        }
    }
}

pub(super) fn send_view(cx: &mut Context, to: PeerId, id: u64) {
    let live = cx.membership.live().iter().copied().collect();
    let epoch = cx.epoch;
    cx.out.send(to, Frame::View { id, epoch, live });
}
