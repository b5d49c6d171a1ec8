//! Lists the paths that a program can name in a crate.

use std::collections::{BTreeSet, HashMap};

use serde_json::Value;

use crate::{Crate, Summary, signature};

/// Lists the crates of a workspace, dependencies first.
pub(crate) struct List<'a> {
    workspace: &'a HashMap<String, Crate>,
    /// The crate that defines the current item.
    api: Option<&'a Crate>,
    lines: BTreeSet<String>,
    /// The definitions that the current crate's lines describe.
    described: BTreeSet<&'a [String]>,
    /// Those that the lines of earlier crates describe.
    earlier: BTreeSet<&'a [String]>,
}

fn name(item: &Value) -> &str {
    item["name"].as_str().unwrap_or_default()
}

fn is_open(item: &Value) -> bool {
    item["attrs"].to_string().contains("non_exhaustive")
}

/// The item's kind, and the details of that kind.
fn kind(item: &Value) -> (&str, &Value) {
    let inner = item["inner"]
        .as_object()
        .and_then(|object| object.iter().next());
    inner.map_or(("", &Value::Null), |(kind, details)| (kind, details))
}

impl<'a> List<'a> {
    pub(crate) fn new(workspace: &'a HashMap<String, Crate>) -> Self {
        Self {
            workspace,
            api: None,
            lines: BTreeSet::new(),
            described: BTreeSet::new(),
            earlier: BTreeSet::new(),
        }
    }

    /// One line for each item, field, variant and inherent method, with its signature or its traits. A re-export from another crate is
    /// one line. If that crate of the workspace keeps the item internal, the first crate that exports it also describes it.
    pub(crate) fn public_items(&mut self, api: &'a Crate) -> BTreeSet<String> {
        self.api = Some(api);
        if let Some(root) = api.rest.get("root").and_then(|id| api.item(id)) {
            self.visit("", name(root), root, &[]);
        }
        self.earlier.append(&mut self.described);
        std::mem::take(&mut self.lines)
    }

    fn item(&self, id: &Value) -> Option<&'a Value> {
        self.api?.item(id)
    }

    fn definition(&self, id: &Value) -> Option<&'a Summary> {
        self.api?.paths.get(&id.as_u64()?)
    }

    /// The item that a re-export names in another crate of the workspace, unless an earlier crate describes it.
    fn undescribed(&self, import: &Value) -> Option<(&'a Crate, &'a Value)> {
        let wanted = self.definition(&import["id"])?;
        if self.earlier.contains(wanted.path.as_slice()) {
            return None;
        }
        let owner = self.workspace.get(wanted.path.first()?)?;
        let mut definitions = owner.paths.iter();
        let (id, _) = definitions
            .find(|(_, found)| found.path == wanted.path && found.kind == wanted.kind)?;
        Some((owner, owner.index.get(id)?))
    }

    /// The current crate's implementations such as `From<T>`, which rustdoc lists with `T` only if this crate defines it.
    fn impls_with_argument(&self, id: &Value) -> Vec<&'a Value> {
        const ARGUMENT: &str =
            "/inner/impl/trait/args/angle_bracketed/args/0/type/resolved_path/id";
        let items = self.api.into_iter().flat_map(|api| api.index.values());
        items
            .filter(|item| item.pointer(ARGUMENT) == Some(id))
            .collect()
    }

    fn visit(&mut self, parent: &str, name: &str, item: &'a Value, importer_impls: &[&'a Value]) {
        let definition = self.definition(&item["id"]);
        self.described
            .extend(definition.map(|it| it.path.as_slice()));
        let path = format!("{parent}{name}");
        let suffix = if is_open(item) {
            ", non_exhaustive"
        } else {
            ""
        };
        let (kind, details) = kind(item);
        let signature = signature::of(kind, details) + &self.traits(details, importer_impls);
        let line = format!("{path} ({kind}{suffix}) {signature}");
        self.lines.insert(line.trim_end().to_owned());
        self.children(&format!("{path}::"), item);
    }

    /// The traits of a type. Blanket and unstable ones are left out, since they vary with dependencies and the toolchain.
    fn traits(&self, details: &'a Value, importer_impls: &[&'a Value]) -> String {
        let impls = self
            .items(details, "/impls")
            .chain(importer_impls.iter().copied());
        let impls = impls.map(|it| kind(it).1);
        let own = impls.filter(|implementation| {
            implementation["blanket_impl"].is_null() && implementation["is_negative"] == false
        });
        let names = own.filter_map(|implementation| {
            let name = signature::types(&implementation["trait"]);
            let is_listed = match name.as_str() {
                "" | "StructuralPartialEq" | "TrivialClone" => false,
                "Send" | "Sync" => true,
                _ => implementation["is_synthetic"] == false,
            };
            is_listed.then_some(name)
        });
        Vec::from_iter(names.collect::<BTreeSet<_>>()).join(" + ")
    }

    fn children(&mut self, path: &str, item: &'a Value) {
        let (own_kind, details) = kind(item);
        let impls = self.items(details, "/impls").map(|it| kind(it).1);
        let inherent = impls.filter(|it| it["trait"].is_null());
        let methods: Vec<_> = inherent.flat_map(|it| self.items(it, "/items")).collect();
        let places = [
            "/items",
            "/variants",
            "/kind/plain/fields",
            "/kind/struct/fields",
            "/kind/tuple",
        ];
        let members = places.map(|place| self.items(details, place));
        for child in members.into_iter().flatten().chain(methods) {
            // A variant or a trait's item has its parent's visibility, unless it is marked as internal.
            let is_part = own_kind == "trait" || kind(child).0 == "variant";
            let inherits = own_kind == "variant" || (is_part && child["visibility"] != "crate");
            // A program that matches an exhaustive enum has to name its internal variants too.
            let is_needed = kind(child).0 == "variant" && !is_open(item);
            if inherits || is_needed || child["visibility"] == "public" {
                self.child(path, child);
            }
        }
    }

    fn child(&mut self, path: &str, child: &'a Value) {
        let ("use", import) = kind(child) else {
            return self.visit(path, name(child), child, &[]);
        };
        match self.item(&import["id"]) {
            Some(module) if import["is_glob"] == true => self.children(path, module),
            Some(item) => self.visit(path, name(import), item, &[]),
            None => {
                self.lines.insert(format!("{path}{} (use)", name(import)));
                if let Some((owner, item)) = self.undescribed(import) {
                    let impls = self.impls_with_argument(&import["id"]);
                    let importer = self.api.replace(owner);
                    self.visit(path, name(import), item, &impls);
                    self.api = importer;
                }
            }
        }
    }

    /// The items whose ids are at a JSON pointer.
    fn items(&self, details: &'a Value, at: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        let api = self.api;
        let ids = details.pointer(at).and_then(Value::as_array);
        ids.into_iter()
            .flatten()
            .filter_map(move |id| api?.item(id))
    }
}
