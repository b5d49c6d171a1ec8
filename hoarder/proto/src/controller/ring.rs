//! Failure detection in a large fleet, with a constant number of messages per member.
//!
//! The live members form a ring in the order of their ids. Each sends its heartbeats to its successors, watches its
//! predecessors, and presumes that the others are alive. A watcher that misses a heartbeat sends an alarm to all members, which
//! then probe every member as if it had been silent for as long. Each side of a partition has such a watcher.
//!
//! The alarm follows 2 s of silence. A heartbeat that shows a change of a member's state or clock goes to all members. Every member is also
//! probed once every 4 s × the number of members, which finds idle links that are cut. While a member of an older release remains, all
//! heartbeats are broadcast.

use std::collections::BTreeSet;

use kvdb_proto::PeerId;

use super::context::Context;
use crate::Moment;
use crate::limits::{LARGE_FLEET, RECHECK_BEATS_PER_MEMBER, WATCHERS};
use crate::wire::{Frame, Heartbeat};

/// The probe id that marks an alarm. No ordinary request uses it.
const ALARM: u64 = 0;
/// A change of a member's clock offset that all members must learn of.
const CLOCK_STEP_MS: u128 = 1_000;

/// The parts of a heartbeat whose changes all members must learn of.
#[derive(Debug, Clone, Copy)]
struct BroadcastState {
    draining: bool,
    stuck: bool,
    /// The system clock minus the monotonic clock, in milliseconds.
    offset: i128,
}

#[derive(Debug, Default)]
pub(super) struct Ring {
    /// A member is presumed alive only if it was heard after this time.
    doubted: Moment,
    next_alarm: Moment,
    /// Members that have sent a probe since the last heartbeat, and may have missed a change.
    probers: BTreeSet<PeerId>,
    /// The state as of its last change.
    state: Option<BroadcastState>,
    broadcast_until: Moment,
}

/// The other live members in ring order, from this member's successor to its predecessor.
fn others(cx: &Context) -> impl DoubleEndedIterator<Item = PeerId> {
    let live = cx.membership.live();
    let all = live.range(cx.me..).chain(live.range(..cx.me));
    all.copied().filter(|peer| *peer != cx.me)
}

/// Whether heartbeats go only to a member's successors. Members of older releases rule this out: they expect every heartbeat and raise no
/// alarms.
fn is_sparse(cx: &Context) -> bool {
    cx.is_upgraded_to_format_2 && cx.membership.live().len() >= LARGE_FLEET
}

/// How long a predecessor must be silent to raise an alarm. Ticks can delay a heartbeat by half an interval.
fn alarm_after(cx: &Context) -> Moment {
    (cx.options.beat_interval * 2).min(cx.options.membership.suspect_after)
}

impl Ring {
    /// The recipients of this member's next heartbeat; `None` for all members.
    pub(super) fn recipients(
        &mut self,
        cx: &Context,
        beat: &Heartbeat,
        now: Moment,
    ) -> Option<BTreeSet<PeerId>> {
        let draining = beat.draining;
        let stuck = beat.stuck;
        let offset = i128::from(beat.clock_ms) - now.as_millis().cast_signed();
        let is_unchanged = self.state.is_some_and(|old| {
            old.draining == draining
                && old.stuck == stuck
                && old.offset.abs_diff(offset) < CLOCK_STEP_MS
        });
        if !is_unchanged || cx.membership.is_twice(now) {
            self.state = Some(BroadcastState {
                draining,
                stuck,
                offset,
            });
            self.broadcast_until = now + cx.options.membership.suspect_after;
        }
        let mut recipients = std::mem::take(&mut self.probers);
        recipients.extend(others(cx).take(WATCHERS));
        (is_sparse(cx) && now >= self.broadcast_until && !beat.leaving).then_some(recipients)
    }

    pub(super) fn probed(&mut self, cx: &mut Context, from: PeerId, id: u64, now: Moment) {
        if id == ALARM {
            self.doubt(cx, now);
        } else {
            self.probers.insert(from);
        }
    }

    /// Stops presuming that any member is alive until it is heard again.
    pub(super) fn doubt(&mut self, cx: &mut Context, now: Moment) {
        self.doubted = now;
        let silence = alarm_after(cx) + cx.options.beat_interval / 2;
        let silence = silence.min(cx.options.membership.suspect_after);
        cx.membership.doubt(now.saturating_sub(silence));
    }

    pub(super) fn tick(&mut self, cx: &mut Context, now: Moment) {
        // Count known members, not live ones: other members may see a larger ring than this one, and rely on its alarms.
        if !cx.is_upgraded_to_format_2 || cx.membership.known() < LARGE_FLEET {
            return;
        }
        let ring: Vec<PeerId> = others(cx).collect();
        let (unwatched, watched) = ring.split_at(ring.len().saturating_sub(WATCHERS));
        let is_silent = |peer| now >= cx.membership.last_heard(peer).0 + alarm_after(cx);
        if now >= self.next_alarm && watched.iter().any(is_silent) {
            self.next_alarm = now + cx.options.beat_interval;
            self.doubt(cx, now);
            for peer in &ring {
                cx.out.send(*peer, Frame::Probe { id: ALARM });
            }
        }
        if !is_sparse(cx) {
            return;
        }
        // Occasional probes find cut links, and failures whose alarms were lost.
        let beats = u32::try_from(ring.len()).unwrap_or(0) * RECHECK_BEATS_PER_MEMBER;
        let since = now.saturating_sub(cx.options.beat_interval * beats);
        for peer in unwatched {
            if cx.links.is_responsive(peer) {
                cx.membership.presume(peer, since.max(self.doubted), now);
            }
        }
    }
}
