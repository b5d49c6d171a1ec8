//! Databases that a node replicates with no peer for the time being.

use crdt::DatabaseId;

use super::AccessRules;

impl AccessRules {
    /// Starts or stops withholding a database.
    #[doc(hidden, alias = "internal")]
    pub fn withhold(&mut self, database: DatabaseId, is_withheld: bool) {
        if is_withheld {
            self.withheld.insert(database);
        } else {
            self.withheld.remove(&database);
        }
    }

    /// Whether a database is withheld or paused.
    #[doc(hidden, alias = "internal")]
    pub fn is_withheld(&self, database: &DatabaseId) -> bool {
        self.withheld.contains(database) || self.groups.paused.contains(database)
    }

    /// Replaces the rules, but withholds and shares the same databases as before.
    #[doc(hidden, alias = "internal")]
    pub fn replace(&mut self, new: AccessRules) {
        let withheld = std::mem::take(&mut self.withheld);
        let groups = std::mem::take(&mut self.groups);
        *self = AccessRules {
            groups,
            relays: std::mem::take(&mut self.relays),
            withheld,
            ..new
        };
    }
}
