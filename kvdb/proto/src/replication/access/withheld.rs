//! Databases that a node replicates with no peer for the time being.

use crdt::DatabaseId;

use super::AccessRules;

/// Starts or stops withholding a database.
pub fn withhold(rules: &mut AccessRules, database: DatabaseId, is_withheld: bool) {
    if is_withheld {
        rules.withheld.insert(database);
    } else {
        rules.withheld.remove(&database);
    }
}

/// Whether a database is withheld or paused.
pub fn is_withheld(rules: &AccessRules, database: &DatabaseId) -> bool {
    rules.withheld.contains(database) || rules.groups.paused.contains(database)
}

/// Replaces the rules, but withholds and shares the same databases as before.
pub fn replace_rules(rules: &mut AccessRules, new: AccessRules) {
    let withheld = std::mem::take(&mut rules.withheld);
    let groups = std::mem::take(&mut rules.groups);
    *rules = AccessRules {
        groups,
        relays: std::mem::take(&mut rules.relays),
        withheld,
        ..new
    };
}
