//! Shorthands for nodes that serve the database `demo`.

use std::process::Output;

use crate::http::Response;
use crate::{Node, output, program, wait_for, wait_ok};

/// The URL path of a key.
pub fn key_path(key: &str) -> String {
    format!("/v1/databases/demo/keys{key}")
}

impl Node {
    /// A stopped node of the built binary that creates `demo` at its start.
    pub fn demo() -> Self {
        let mut node = Self::new(program());
        node.args.push("--databases=demo".into());
        node
    }

    pub fn read(&self, key: &str) -> Option<Response> {
        self.get(&key_path(key))
    }

    /// One attempt. `query` is empty or starts with `?`.
    pub fn put(&self, key: &str, value: impl AsRef<[u8]>, query: &str) -> Option<Response> {
        self.request("PUT", &(key_path(key) + query), value)
    }

    /// Repeats a put until it succeeds.
    #[track_caller]
    pub fn confirm(&self, key: &str, value: impl AsRef<[u8]>, query: &str) -> Response {
        wait_ok(&format!("a put of {key}"), || self.put(key, &value, query))
    }

    /// The number of keys and the digest.
    pub fn state(&self) -> Option<(u64, String)> {
        let stats = self.json("/v1/databases/demo")?;
        Some((stats["keys"].as_u64()?, stats["digest"].as_str()?.into()))
    }

    /// Runs the CLI on `demo`.
    pub fn client(&self, args: &[&str]) -> Output {
        output(self.cli(args).env("KVDB_DB", "demo"), "")
    }

    /// Imports `count` keys through the CLI: `PREFIX/000007` gets `value 7`.
    #[track_caller]
    pub fn import(&self, prefix: &str, first: usize, count: usize) {
        let entries =
            (first..first + count).map(|n| (format!("{prefix}/{n:06}"), format!("value {n}")));
        self.import_entries(entries);
    }

    #[track_caller]
    pub fn import_entries(&self, entries: impl Iterator<Item = (String, String)>) {
        let line = |(key, value)| {
            format!(r#"{{"key":"{key}","encoding":"utf8","value":"{value}"}}"#) + "\n"
        };
        let mut import = self.cli(&["import", "--db", "demo", "--durability", "buffered"]);
        let result = output(&mut import, entries.map(line).collect::<String>());
        assert!(result.status.success(), "{result:?}");
    }
}

/// Waits until the nodes have equal copies with an accepted number of keys, and returns their state.
#[track_caller]
pub fn wait_equal(nodes: &[&Node], accept: impl Fn(u64) -> bool) -> (u64, String) {
    wait_for("equal copies", || {
        let mut states: Vec<_> = nodes.iter().map(|node| node.state()).collect();
        states.dedup();
        match &states[..] {
            [Some(state)] if accept(state.0) => Ok(state.clone()),
            _ => Err(states),
        }
    })
}
