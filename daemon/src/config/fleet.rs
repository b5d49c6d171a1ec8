//! Validation of the `[fleet]` section.

use std::collections::BTreeSet;
use std::time::Duration;

use hoarder::controller::Options;
use hoarder::limits;
use kvdb::PeerId;
use kvdb::limits::MAX_OPEN_DATABASES;

use super::raw::RawFleet;
use super::resolve::Faults;
use crate::limits::{
    BEAT_MS, DEADLINE_MS, MAX_DEAD_CLAIM_SECONDS, MAX_FLEET_WAIT_MS, MAX_MOVING, MAX_QUIET_MS,
    MAX_RESERVE_MIB, MIN_LEAVE_ATTEMPT_MS,
};

/// Validated fleet settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetConfig {
    /// Options for the fleet library. An empty member list means a single-node fleet.
    pub options: Options,
    /// Default number of holders for a new database.
    pub holders: u8,
    /// Default request deadline.
    pub deadline: Duration,
}

/// Where a database that is created without any settings gets them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DatabaseDefaults {
    /// [`FleetConfig::holders`], all of which must acknowledge a write.
    Configured,
    /// The size of the fleet at that time.
    Automatic,
}

impl FleetConfig {
    /// What is asked for; `None` without members and without `single`.
    pub(super) fn resolve(raw: &RawFleet, faults: &mut Faults) -> Option<Self> {
        let texts = raw.members.clone().unwrap_or_default();
        let single = raw.single == Some(true);
        if texts.is_empty() && !single {
            if *raw
                != (RawFleet {
                    members: raw.members.clone(),
                    single: raw.single,
                    ..RawFleet::default()
                })
            {
                faults.add(
                    "fleet.members",
                    "[]",
                    "required by the other [fleet] keys; list the members' peer ids, or set single = true",
                );
            }
            return None;
        }
        if single && !texts.is_empty() {
            faults.add(
                "fleet.single",
                true,
                "conflicts with fleet.members; set only one",
            );
        }
        let members: BTreeSet<PeerId> = faults
            .parse_all("fleet.members", &texts, "must be a peer id")
            .into_iter()
            .collect();
        if members.len() > limits::MAX_MEMBERS {
            faults.add(
                "fleet.members",
                members.len(),
                format!("at most {} members", limits::MAX_MEMBERS),
            );
        }
        let count = if single { 1 } else { texts.len().max(1) };
        let most = u64::try_from(count)
            .unwrap_or(u64::MAX)
            .min(u64::from(limits::MAX_HOLDERS));
        let usual = u64::from(limits::DEFAULT_HOLDERS).min(most);
        let holders = faults.within("fleet.holders", raw.holders, usual, (1, most));
        let capacity = faults.within(
            "fleet.capacity",
            raw.capacity,
            Options::default().capacity,
            (1, limits::MAX_CAPACITY),
        );
        let deadline = faults.within(
            "fleet.deadline_ms",
            raw.deadline_ms,
            millis(limits::DEFAULT_DEADLINE),
            DEADLINE_MS,
        );
        let mut options = Options {
            members,
            capacity,
            ..Options::default()
        };
        times(raw, &mut options, faults);
        let (name, usual, most) = (
            "fleet.max_open_databases",
            options.max_open_databases,
            MAX_OPEN_DATABASES - 1,
        );
        let open = faults.within(name, raw.max_open_databases, usual as u64, (1, most as u64));
        options.max_open_databases = usize::try_from(open).unwrap_or(usual);
        let moving = faults.within(
            "fleet.max_moving",
            raw.max_moving,
            limits::MAX_JOINING as u64,
            (1, MAX_MOVING),
        );
        options.max_joining = usize::try_from(moving).unwrap_or(limits::MAX_JOINING);
        options.max_leaving = options.max_joining;
        options.reserve = faults.within(
            "fleet.reserve_mib",
            raw.reserve_mib,
            limits::RESERVE_BYTES >> 20,
            (0, MAX_RESERVE_MIB),
        ) << 20;
        Some(Self {
            options,
            holders: u8::try_from(holders).unwrap_or(1),
            deadline: Duration::from_millis(deadline),
        })
    }
}

fn times(raw: &RawFleet, options: &mut Options, faults: &mut Faults) {
    let beat = faults.within(
        "fleet.beat_ms",
        raw.beat_ms,
        millis(limits::BEAT_INTERVAL),
        BEAT_MS,
    );
    // Longer than the one before: at least one beat may be late before anybody is suspected.
    let suspect = faults.within(
        "fleet.suspect_ms",
        raw.suspect_ms,
        millis(limits::SUSPECT_AFTER),
        (beat + 1, MAX_FLEET_WAIT_MS),
    );
    let dead = faults.within(
        "fleet.dead_ms",
        raw.dead_ms,
        millis(limits::DEAD_AFTER),
        (suspect + 1, MAX_FLEET_WAIT_MS),
    );
    // What follows from others is right as they are.
    let mut or = |name, asked: Option<u64>, usual, bounds| {
        asked.map_or(usual, |asked| faults.within(name, Some(asked), 0, bounds))
    };
    let indirect = or(
        "fleet.indirect_ms",
        raw.indirect_ms,
        suspect.midpoint(dead),
        (suspect, dead),
    );
    // A question is asked again within the time in which its answer would be missed.
    let again = millis(limits::ASK_AGAIN).min(dead / 2);
    let again = or(
        "fleet.ask_again_ms",
        raw.ask_again_ms,
        again,
        (BEAT_MS.0, MAX_FLEET_WAIT_MS),
    );
    let settle = faults.within(
        "fleet.settle_ms",
        raw.settle_ms,
        millis(limits::SETTLE_WINDOW),
        (0, MAX_FLEET_WAIT_MS),
    );
    let quiet = faults.within(
        "fleet.quiet_ms",
        raw.quiet_ms,
        millis(limits::QUIET_TIME),
        (0, MAX_QUIET_MS),
    );
    let (usual, name) = (millis(limits::LEAVE_ATTEMPT), "fleet.leave_attempt_ms");
    let leave = faults.within(
        name,
        raw.leave_attempt_ms,
        usual,
        (MIN_LEAVE_ATTEMPT_MS, MAX_FLEET_WAIT_MS),
    );
    let grace = faults.within(
        "fleet.dead_claim_seconds",
        raw.dead_claim_seconds,
        limits::DEAD_CLAIM_GRACE.as_secs(),
        (1, MAX_DEAD_CLAIM_SECONDS),
    );
    options.beat_interval = Duration::from_millis(beat);
    options.membership.suspect_after = Duration::from_millis(suspect);
    options.membership.indirect_after = Duration::from_millis(indirect);
    options.membership.dead_after = Duration::from_millis(dead);
    options.membership.settle_window = Duration::from_millis(settle);
    options.claims.quiet_time = Duration::from_millis(quiet);
    options.claims.dead_claim_grace = Duration::from_secs(grace);
    options.claims.ask_again = Duration::from_millis(again);
    options.claims.leave_attempt = Duration::from_millis(leave);
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
