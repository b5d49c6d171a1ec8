//! A household's shopping list. Each person has one device, and may edit any item while offline.
//!
//! Each item is a key, so edits of different items never conflict. Edits of the same item become siblings. An item holds only
//! totals that grow, so the maximum of each total merges them, in any order and any number of times.

use std::collections::BTreeMap;

use kvdb_db::{Db, DbError, Entry, Update};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Item(BTreeMap<String, Totals>);

/// How many of an item one person has ever asked for, and bought.
#[derive(Default, Serialize, Deserialize)]
struct Totals {
    wanted: u64,
    bought: u64,
}

impl Item {
    fn merge<'a>(siblings: impl IntoIterator<Item = &'a Entry>) -> Result<Self, DbError> {
        let mut merged = Self::default();
        for sibling in siblings {
            for (person, other) in sibling.json::<Self>()?.0 {
                let totals = merged.0.entry(person).or_default();
                totals.wanted = totals.wanted.max(other.wanted);
                totals.bought = totals.bought.max(other.bought);
            }
        }
        Ok(merged)
    }

    /// If two people have bought the same thing, the surplus covers the next request.
    fn missing(&self) -> u64 {
        let wanted: u64 = self.0.values().map(|it| it.wanted).sum();
        wanted.saturating_sub(self.0.values().map(|it| it.bought).sum())
    }
}

/// The list on one person's device.
pub(crate) struct List<D> {
    db: D,
    person: String,
}

impl<D: Db> List<D> {
    pub(crate) fn new(db: D, person: &str) -> Self {
        let person = person.to_owned();
        Self { db, person }
    }

    pub(crate) async fn want(&mut self, name: &str, count: u64) -> Result<(), DbError> {
        self.edit(name, |totals| totals.wanted += count).await
    }

    pub(crate) async fn buy(&mut self, name: &str, count: u64) -> Result<(), DbError> {
        self.edit(name, |totals| totals.bought += count).await
    }

    async fn edit(&mut self, name: &str, change: impl Fn(&mut Totals)) -> Result<(), DbError> {
        let key = format!("/list/{name}");
        // This person's latest totals may be in a losing sibling.
        let siblings = self.db.siblings(&key).await?;
        let edit = self.db.try_update(&key, |winner| {
            let mut item = Item::merge(siblings.iter().chain(winner))?;
            change(item.0.entry(self.person.clone()).or_default());
            Update::json(&item)
        });
        edit.await.map(drop)
    }

    /// How many of each item are still to buy. Reading also resolves the conflicts.
    pub(crate) async fn missing(&self) -> Result<BTreeMap<String, u64>, DbError> {
        let mut missing = BTreeMap::new();
        for entry in self.db.list("/list").await? {
            let key = entry.key.as_str();
            let item = if entry.siblings > 1 {
                let merge = |all: &[Entry]| Update::json(&Item::merge(all)?);
                self.db.try_resolve(key, merge).await?;
                Item::merge(&self.db.siblings(key).await?)?
            } else {
                entry.json()?
            };
            if item.missing() > 0 {
                missing.insert(key.replacen("/list/", "", 1), item.missing());
            }
        }
        Ok(missing)
    }
}
