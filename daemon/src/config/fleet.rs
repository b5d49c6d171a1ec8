//! Validates the `[fleet]` section.

use std::collections::BTreeSet;
use std::time::Duration;

use hoarder::controller::Options;
use hoarder::limits::{DEFAULT_HOLDERS, MAX_HOLDERS, MAX_MEMBERS};

use super::faults::Faults;
use super::schema::{Fleet, Settings};
use super::validated::FleetConfig;

/// Returns `None` for a standalone node. A node that `enrolls` learns its members at startup.
pub(super) fn resolve(
    settings: &Settings,
    enrolls: bool,
    faults: &mut Faults,
) -> Option<FleetConfig> {
    let fleet = &settings.fleet;
    let listed = fleet.members.get().len();
    if listed == 0 && !fleet.single.get() && !enrolls {
        let given = settings
            .all()
            .into_iter()
            .filter(|setting| setting.is_given());
        let names = given.filter_map(|setting| setting.spec().key.strip_prefix("fleet."));
        let mut names: Vec<_> = names.collect();
        names.retain(|name| !["members", "single"].contains(name));
        if let Some(first) = names.first() {
            let command = if names == ["name"] { "peer" } else { "up" };
            let problem =
                format!("required by fleet.{first}; remove that setting, or use `kvdb {command}`");
            faults.add(&fleet.members, "[]", problem);
        }
        return None;
    }
    if listed > 0 && fleet.single.get() {
        let problem = "conflicts with fleet.members; set only one";
        faults.add(&fleet.single, true, problem);
    }
    let members: BTreeSet<_> = faults.parse_all(&fleet.members, "must be a peer id");
    if members.len() > MAX_MEMBERS {
        let problem = format!("at most {MAX_MEMBERS} members");
        faults.add(&fleet.members, members.len(), problem);
    }
    let size = if enrolls { MAX_MEMBERS } else { listed };
    let most = (size as u64).clamp(1, MAX_HOLDERS.into());
    let holders = faults
        .optional(&fleet.holders, 1, most)
        .unwrap_or(most.min(DEFAULT_HOLDERS.into()));
    let mut options = Options {
        members,
        capacity: faults.number(&fleet.capacity),
        ..Options::default()
    };
    timeouts(fleet, &mut options, faults);
    options.max_open_databases = faults.count(&fleet.max_open_databases);
    options.max_joining = faults.count(&fleet.max_moving);
    options.max_leaving = options.max_joining;
    options.reserve = faults.number(&fleet.reserve_mib) << 20;
    Some(FleetConfig {
        options,
        holders: u8::try_from(holders).unwrap_or(1),
        deadline: Duration::from_millis(faults.number(&fleet.deadline_ms)),
    })
}

fn timeouts(fleet: &Fleet, options: &mut Options, faults: &mut Faults) {
    let ms = Duration::from_millis;
    let heartbeat = faults.number(&fleet.heartbeat_ms);
    let suspect = faults.within(&fleet.suspect_ms, heartbeat.saturating_add(1), u64::MAX);
    let dead = faults.within(&fleet.dead_ms, suspect.saturating_add(1), u64::MAX);
    let indirect = faults.optional(&fleet.indirect_ms, suspect, dead);
    let retry = match fleet.retry_ms.given {
        Some(_) => faults.number(&fleet.retry_ms),
        // Retry at least once before the other member is declared dead.
        None => fleet.retry_ms.get().min(dead / 2),
    };
    options.beat_interval = ms(heartbeat);
    options.membership.suspect_after = ms(suspect);
    options.membership.indirect_after = ms(indirect.unwrap_or(suspect.midpoint(dead)));
    options.membership.dead_after = ms(dead);
    options.membership.settle_window = ms(faults.number(&fleet.settle_ms));
    options.claims.ask_again = ms(retry);
    options.claims.quiet_time = ms(faults.number(&fleet.quiet_ms));
    options.claims.leave_attempt = ms(faults.number(&fleet.leave_attempt_ms));
    options.claims.dead_claim_grace = Duration::from_secs(faults.number(&fleet.dead_claim_seconds));
}
