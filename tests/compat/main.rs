//! Prepares a crate's rustdoc JSON for cargo-semver-checks: `inline-api CRATE.json [DEPENDENCY.json…]`.
//!
//! That tool regards hidden items and re-exports from other crates as removed, although programs
//! can use both. This program unhides the former and inlines the latter, so that they are checked. It removes
//! the `internal` modules, and the items marked `#[doc(hidden, alias = "internal")]`, which are no part of the API.
//!
//! `inline-api --list DIRECTORY CRATE…` prints the public items instead. The directory has the JSON of every crate of the workspace.

mod list;
mod signature;

use std::collections::HashMap;
use std::error::Error;
use std::io::Write as _;
use std::path::Path;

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
    fn read(path: &Path) -> Result<Self, Box<dyn Error>> {
        let bytes = std::fs::read(path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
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
            let attributes = item["attrs"].to_string();
            let is_marked = attributes.contains(r#"alias = \"internal\""#);
            // An exported macro is always at the crate's root.
            if is_marked
                || name.starts_with("__internal_")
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

fn print_list(directory: &Path, names: &[String]) -> Result<(), Box<dyn Error>> {
    let mut workspace = HashMap::new();
    for file in std::fs::read_dir(directory)? {
        let path = file?.path();
        let name = path.file_name().and_then(|it| it.to_str());
        if let Some(name) = name.and_then(|it| it.strip_suffix(".json")) {
            let mut api = Crate::read(&path)?;
            api.remove_internals();
            workspace.insert(name.to_owned(), api);
        }
    }
    let mut list = list::List::new(&workspace);
    let mut out = std::io::stdout().lock();
    for name in names {
        let api = workspace
            .get(name)
            .ok_or(format!("{name}.json is missing"))?;
        for line in list.public_items(api) {
            writeln!(out, "{line}")?;
        }
    }
    Ok(())
}

fn print_inlined(first: &Path, dependencies: &[String]) -> Result<(), Box<dyn Error>> {
    let mut api = Crate::read(first)?;
    for file in dependencies {
        api.inline(Crate::read(file.as_ref())?);
    }
    api.remove_internals();
    api.unhide();
    Ok(std::io::stdout().write_all(&serde_json::to_vec(&api)?)?)
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [flag, directory, names @ ..] if flag == "--list" => print_list(directory.as_ref(), names),
        [first, dependencies @ ..] => print_inlined(first.as_ref(), dependencies),
        [] => Err(
            "usage: inline-api CRATE.json [DEPENDENCY.json...] | --list DIRECTORY CRATE...".into(),
        ),
    }
}
