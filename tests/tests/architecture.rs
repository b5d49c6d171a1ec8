//! Checks the dependency rules of ARCHITECTURE.md against the manifests and sources.

use std::fs;
use std::path::Path;

use walkdir::WalkDir;

/// A crate's directory and the dependencies it must not have. Cargo itself rules out cycles.
const FORBIDDEN: &[(&str, &[&str])] = &[
    ("crdt", RUNTIME),
    ("kvdb/proto", RUNTIME),
    ("hoarder/proto", RUNTIME),
    ("simulations", RUNTIME),
    ("daemon/client", RUNTIME),
    ("daemon/import", RUNTIME),
    ("kvdb", &["hoarder-proto", "kvdb-client", "serde_json"]),
    ("hoarder", &["kvdb-client", "axum", "hyper"]),
];
const RUNTIME: &[&str] = &["kvdb", "hoarder", "daemon", "rocksdb", "libp2p", "tokio"];

/// The modules of `kvdb/src`, lowest first.
const KVDB_LAYERS: [&str; 6] = [
    "store",
    "engine",
    "transport",
    "shards",
    "maintenance",
    "api",
];

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Fails if production code below `dir` contains `text`, except in paths that start as `allowed`.
fn forbid(dir: &str, text: &str, allowed: &[&str]) {
    let dir = Path::new(ROOT).join(dir);
    for entry in WalkDir::new(&dir) {
        let path = entry.unwrap().into_path();
        let name = path.strip_prefix(&dir).unwrap().to_str().unwrap();
        if path.extension().is_none_or(|extension| extension != "rs")
            || name.contains("tests")
            || allowed.iter().any(|allowed| name.starts_with(allowed))
        {
            continue;
        }
        let source = fs::read_to_string(&path).unwrap();
        for line in source.lines().take_while(|line| *line != "mod tests {") {
            let code = line.split("//").next().unwrap();
            assert!(!code.contains(text), "{}: {line}", path.display());
        }
    }
}

#[test]
fn crates_have_no_forbidden_dependencies() {
    for (dir, forbidden) in FORBIDDEN {
        let text = fs::read_to_string(Path::new(ROOT).join(dir).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = text.parse().unwrap();
        for name in *forbidden {
            let dependency = manifest["dependencies"].get(name);
            let opt_in = (*dir, *name) == ("daemon/client", "tokio");
            assert!(
                dependency.is_none_or(|entry| opt_in && entry.get("optional").is_some()),
                "{dir} depends on {name}"
            );
        }
    }
}

#[test]
fn kvdb_layers_import_only_lower_layers() {
    for (at, layer) in KVDB_LAYERS.iter().enumerate() {
        for higher in &KVDB_LAYERS[at + 1..] {
            forbid(
                &format!("kvdb/src/{layer}"),
                &format!("crate::{higher}"),
                &[],
            );
        }
    }
}

#[test]
fn the_service_has_no_http_and_handlers_have_no_fleet_logic() {
    for http in ["axum", "hyper", "crate::http"] {
        forbid("daemon/src/service", http, &[]);
    }
    forbid("daemon/src/http", "hoarder", &[]);
    forbid("daemon/src", "json!", &[]);
}

#[test]
fn only_drivers_use_rocksdb_the_swarm_and_clocks() {
    forbid("kvdb/src", "rocksdb::", &["store/"]);
    forbid("kvdb/src", "Swarm", &["transport/"]);
    for clock in ["Instant::now", "SystemTime::now"] {
        forbid("crdt", clock, &[]);
        forbid(
            "kvdb",
            clock,
            &["src/clock", "src/engine/driver", "src/transport/"],
        );
        forbid("hoarder", clock, &["src/driver"]);
        forbid("simulations/src", clock, &["cli/"]);
    }
}
