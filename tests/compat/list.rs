//! Lists the paths that a program can name in a crate.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{Crate, signature};

/// One line for each item, field, variant and inherent method, with its signature or its traits.
/// A re-export from another crate is one line.
pub(crate) fn public_items(api: &Crate) -> BTreeSet<String> {
    let mut list = List {
        api,
        lines: BTreeSet::new(),
    };
    if let Some(root) = api.rest.get("root").and_then(|id| api.item(id)) {
        list.visit("", name(root), root);
    }
    list.lines
}

struct List<'a> {
    api: &'a Crate,
    lines: BTreeSet<String>,
}

fn name(item: &Value) -> &str {
    item["name"].as_str().unwrap_or_default()
}

/// The item's kind, and the details of that kind.
fn kind(item: &Value) -> (&str, &Value) {
    let inner = item["inner"]
        .as_object()
        .and_then(|object| object.iter().next());
    inner.map_or(("", &Value::Null), |(kind, details)| (kind, details))
}

impl<'a> List<'a> {
    fn visit(&mut self, parent: &str, name: &str, item: &'a Value) {
        let path = format!("{parent}{name}");
        let is_open = item["attrs"].to_string().contains("non_exhaustive");
        let suffix = if is_open { ", non_exhaustive" } else { "" };
        let (kind, details) = kind(item);
        let signature = signature::of(kind, details) + &self.traits(details);
        let line = format!("{path} ({kind}{suffix}) {signature}");
        self.lines.insert(line.trim_end().to_owned());
        self.children(&format!("{path}::"), item);
    }

    /// The traits of a type. Blanket and unstable ones are left out, since they vary with dependencies and the toolchain.
    fn traits(&self, details: &'a Value) -> String {
        let impls = self.items(details, "/impls").map(|it| kind(it).1);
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
            let inherits =
                own_kind == "trait" || own_kind == "variant" || kind(child).0 == "variant";
            if inherits || child["visibility"] == "public" {
                self.child(path, child);
            }
        }
    }

    fn child(&mut self, path: &str, child: &'a Value) {
        let ("use", import) = kind(child) else {
            return self.visit(path, name(child), child);
        };
        match self.api.item(&import["id"]) {
            Some(module) if import["is_glob"] == true => self.children(path, module),
            Some(item) => self.visit(path, name(import), item),
            None => {
                self.lines.insert(format!("{path}{} (use)", name(import)));
            }
        }
    }

    /// The items whose ids are at a JSON pointer.
    fn items(&self, details: &'a Value, at: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        let api = self.api;
        let ids = details.pointer(at).and_then(Value::as_array);
        ids.into_iter().flatten().filter_map(|id| api.item(id))
    }
}
