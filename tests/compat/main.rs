//! Prepares a crate's rustdoc JSON for cargo-semver-checks: `inline-api CRATE.json [DEPENDENCY.json…]`.
//!
//! That tool regards hidden items and re-exports from other crates as removed, although programs
//! can use both. This program unhides the former and inlines the latter, so that they are checked. It removes
//! the `internal` modules, which are no part of the API. `inline-api --list CRATE.json` prints the public items instead.

mod list;
mod signature;

use std::collections::HashMap;
use std::error::Error;
use std::io::Write as _;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The fields that hold an item id or a list of them.
const ID_FIELDS: [&str; 7] = [
    "id",
    "items",
    "impls",
    "fields",
    "variants",
    "implementations",
    "tuple",
];

#[derive(Deserialize, Serialize)]
struct Crate {
    index: HashMap<u64, Value>,
    paths: HashMap<u64, Summary>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
struct Summary {
    crate_id: u64,
    path: Vec<String>,
    kind: String,
}

impl Crate {
    fn read(path: &str) -> Result<Self, Box<dyn Error>> {
        let bytes = std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?;
        Ok(serde_json::from_slice(&bytes)?)
    }

    /// Adds the dependency's items. Those that this crate refers to take the ids it uses for them.
    fn inline(&mut self, dependency: Self) {
        let offset = self
            .index
            .keys()
            .chain(self.paths.keys())
            .max()
            .map_or(0, |last| last + 1);
        let known: HashMap<_, _> = self
            .paths
            .iter()
            .map(|(id, item)| ((&item.path, &item.kind), *id))
            .collect();
        let shared: HashMap<u64, u64> = dependency
            .paths
            .iter()
            .filter_map(|(id, item)| Some((*id, *known.get(&(&item.path, &item.kind))?)))
            .collect();
        let new_id = |id| shared.get(&id).copied().unwrap_or(id + offset);
        for (id, mut item) in dependency.index {
            renumber(&mut item, false, &new_id);
            self.index.insert(new_id(id), item);
        }
        for (id, item) in dependency.paths {
            if item.crate_id == 0 || !shared.contains_key(&id) {
                self.paths.insert(new_id(id), item);
            }
        }
    }

    fn item(&self, id: &Value) -> Option<&Value> {
        self.index.get(&id.as_u64()?)
    }

    fn remove_internals(&mut self) {
        for item in self.index.values_mut() {
            let name = item["name"].as_str().unwrap_or_default();
            // An exported macro is always at the crate's root.
            if name.starts_with("__internal_")
                || name == "internal" && item["inner"].get("module").is_some()
            {
                item["visibility"] = "crate".into();
            }
        }
    }

    fn unhide(&mut self) {
        for item in self.index.values_mut() {
            if let Some(Value::Array(attributes)) = item.get_mut("attrs") {
                attributes.retain(|attribute| !attribute.to_string().contains("doc(hidden)"));
            }
        }
    }
}

fn renumber(value: &mut Value, is_id: bool, new_id: &impl Fn(u64) -> u64) {
    match value {
        Value::Number(id) if is_id => *value = id.as_u64().map(new_id).into(),
        Value::Array(items) => {
            for item in items {
                renumber(item, is_id, new_id);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                renumber(field, ID_FIELDS.contains(&name.as_str()), new_id);
            }
        }
        _ => {}
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut files = std::env::args().skip(1).peekable();
    let lists = files.next_if_eq("--list").is_some();
    let first = files
        .next()
        .ok_or("usage: inline-api [--list] CRATE.json [DEPENDENCY.json...]")?;
    let mut api = Crate::read(&first)?;
    for file in files {
        api.inline(Crate::read(&file)?);
    }
    api.remove_internals();
    if lists {
        let mut out = std::io::stdout().lock();
        for line in list::public_items(&api) {
            writeln!(out, "{line}")?;
        }
        return Ok(());
    }
    api.unhide();
    Ok(std::io::stdout().write_all(&serde_json::to_vec(&api)?)?)
}
