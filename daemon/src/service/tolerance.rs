//! Warns of settings with which a database survives no failure.

use std::collections::BTreeMap;

use hoarder::{Durability, Fleet, FleetError};
use kvdb::DatabaseName;

use super::write::durability_name;

/// The fewest holders of which a majority survives a failure.
const TOLERANT_HOLDERS: u8 = 3;
const MAX_WARNINGS: usize = 8;
/// The databases that are checked at once, while the member's calls wait.
const PAGE_DATABASES: usize = 1_024;

/// The problem and its remedy, if default calls need every holder. Writes need W of N holders, and reads N − W + 1.
pub(crate) fn warning(name: &DatabaseName, holders: u8, durability: Durability) -> Option<String> {
    let problem = match durability {
        _ if holders == 1 => "it has one holder".to_owned(),
        Durability::Require(1) | Durability::Prefer(1) => format!(
            "with {}, reads need all {holders} holders",
            durability_name(durability)
        ),
        Durability::Require(needed) if needed >= holders => {
            format!("writes need all {holders} holders")
        }
        _ => return None,
    };
    let holders = holders.max(TOLERANT_HOLDERS);
    Some(format!(
        "database {name} tolerates no failure: {problem}; with {holders} or more members, run `kvdb db holders {name} {holders} --durability 'require({})'`",
        holders / 2 + 1
    ))
}

/// The warnings for the first databases with such explicit settings, if the fleet is large enough for better ones.
pub(super) async fn warnings(fleet: &Fleet) -> Result<Vec<String>, FleetError> {
    if fleet
        .look(|controller, _| controller.membership().known())
        .await?
        < usize::from(TOLERANT_HOLDERS)
    {
        return Ok(Vec::new());
    }
    let mut found = BTreeMap::new();
    let mut after = None::<DatabaseName>;
    loop {
        let page = fleet.look(move |controller, _| {
            let registry = controller.registry();
            let mut last = None;
            for (id, live) in registry.all_after(after.as_ref()).take(PAGE_DATABASES) {
                last = Some(live.name);
                if found.len() <= MAX_WARNINGS && registry.stage(&id).is_none() {
                    let name = live.name.base_name();
                    let text = warning(&name, live.settings.holders, live.settings.durability);
                    found.extend(text.map(|text| (name, text)));
                }
            }
            (found, last.cloned())
        });
        (found, after) = page.await?;
        let more = (found.len() > MAX_WARNINGS)
            .then(|| "more databases tolerate no failure; see `kvdb placement`".to_owned());
        if after.is_none() || more.is_some() {
            return Ok(found.into_values().take(MAX_WARNINGS).chain(more).collect());
        }
    }
}
