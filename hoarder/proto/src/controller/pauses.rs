//! Detects process pauses and suspends, and invalidates the state that predates them.

use std::time::Duration;

use crdt::mutation::{Defect, Mutation, active};

use super::calls::{CallPath, CallState};
use super::context::{Context, Leases, MembershipCheck};
use super::holdings::{Databases, Holdings, Requests};
use super::liveness::Liveness;
use super::timekeeping::Timekeeping;
use crate::Moment;
use crate::limits::{
    CLIENT_FAILOVER, LONG_PAUSE, MIN_LINK_TIMEOUT, REGISTRY_LEASE, SUSPEND_THRESHOLD,
};

/// A borrowed view of the parts of the controller whose state a pause makes stale.
pub(super) struct Pauses<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) leases: &'a mut Leases,
    pub(super) liveness: &'a mut Liveness,
    pub(super) timekeeping: &'a mut Timekeeping,
    pub(super) databases: &'a mut Databases,
    pub(super) requests: &'a mut Requests,
    pub(super) calls: &'a mut CallState,
}

impl Pauses<'_> {
    /// Treats the time since the last input as a pause.
    pub(super) fn notice(&mut self, now: Moment) {
        self.resume(now.saturating_sub(self.cx.last), now);
    }

    /// Handles a jump of the system clock. The system clock keeps running during a suspend, so a jump counts as a process pause. A large
    /// jump may also be a clock step that hides a longer suspend.
    pub(super) fn clock_jumped(&mut self, jump: Duration, now: Moment) {
        if jump > SUSPEND_THRESHOLD && !Defect::SuspendUnnoticed.is_active() {
            self.calls.read_leases.release_all();
            self.calls.restart_checks();
            self.leases.revoke(now);
            self.liveness.ring.doubt(self.cx, now);
            let membership = self.cx.options.membership;
            let hidden = if jump > REGISTRY_LEASE {
                jump.max(membership.dead_after)
            } else {
                jump
            };
            self.resume(hidden + now.saturating_sub(self.cx.last), now);
            self.timekeeping.reset();
            self.cx.review_clock(now);
        }
    }

    fn resume(&mut self, pause: Duration, now: Moment) {
        if pause >= self.cx.options.membership.dead_after && !active(Mutation::FleetPauseUnnoticed)
        {
            tracing::warn!(
                ?pause,
                "this node was paused; it must catch up before it serves"
            );
            self.calls.invalidate();
            self.holdings().invalidate();
            self.cx.membership.unsettle(now);
            self.holdings().want_all();
        }
        if pause >= LONG_PAUSE.min(self.cx.options.membership.dead_after) {
            self.cx.interruption = Some(MembershipCheck::new(now));
        }
        // After a pause, clients may have failed over to another member, unless this node is the only one.
        if pause >= CLIENT_FAILOVER && self.cx.membership.known() > 1 {
            self.call_path().reauthorize();
        }
        if pause >= MIN_LINK_TIMEOUT {
            self.cx.links.stalled(now);
            self.calls.restart_checks();
        }
        self.cx.last = self.cx.last.max(now);
    }

    fn holdings(&mut self) -> Holdings<'_> {
        Holdings {
            databases: self.databases,
            leases: self.leases,
            requests: self.requests,
            cx: self.cx,
        }
    }

    fn call_path(&mut self) -> CallPath<'_> {
        CallPath {
            state: self.calls,
            leases: self.leases,
            databases: self.databases,
            cx: self.cx,
        }
    }
}
