//! Daemons in this process, raw HTTP requests, and the CLI.

use std::fmt::Debug;
use std::process::{Command, Output};

use daemon::config::{Config, Raw};
use daemon::run::Daemon;
use harness::http::Response;
use harness::{http, wait_for};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// Runs the function `$test(Mode)` as two tests, `$test::standalone` and `$test::fleet`.
macro_rules! in_both_modes {
    ($test:ident) => {
        mod $test {
            #[test]
            fn standalone() {
                super::$test(crate::support::Mode::Standalone);
            }

            #[test]
            fn fleet() {
                super::$test(crate::support::Mode::Fleet);
            }
        }
    };
}
pub(crate) use in_both_modes;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Standalone,
    /// Requests go to a fleet member that holds no database.
    Fleet,
}

impl Mode {
    /// Starts a node that serves the empty database `d`.
    pub(crate) fn start(self) -> TestNode {
        if self == Self::Standalone {
            return TestNode::start();
        }
        let [holder, mut node] = holder_and_other();
        node.holder = Some(Box::new(holder));
        node
    }
}

/// A fleet of two, in which the first member holds `d` and the second is drained.
pub(crate) fn holder_and_other() -> [TestNode; 2] {
    let [holder, other] = TestNode::fleet(2).try_into().ok().unwrap();
    assert_eq!(other.send("POST", "/v1/fleet/drain", &[], b"").status, 200);
    let only_holder = Value::from([holder.node().peer_id().to_string()]);
    for node in [&holder, &other] {
        until(
            || node.send("GET", "/v1/fleet/placement/d", &[], b""),
            |response| {
                let view = response.json();
                view["ready"] == only_holder && view["claims"][1].is_null()
            },
        );
    }
    [holder, other]
}

/// Repeats a request until its result is accepted.
#[track_caller]
pub(crate) fn until<T: Debug>(request: impl Fn() -> T, accept: impl Fn(&T) -> bool) -> T {
    wait_for("the expected response", || match request() {
        result if accept(&result) => Ok(result),
        other => Err(other),
    })
}

/// A daemon with a database `d` on a free port.
pub(crate) struct TestNode {
    runtime: Runtime,
    daemon: Option<Daemon>,
    dir: TempDir,
    more: String,
    p2p: String,
    /// In [`Mode::Fleet`], the member that holds the databases.
    holder: Option<Box<TestNode>>,
}

impl TestNode {
    pub(crate) fn start() -> Self {
        Self::with("")
    }

    /// With additional settings.
    pub(crate) fn with(more: &str) -> Self {
        Self::make(more, "enabled = false")
    }

    /// A node that listens for the peers that have [`harness::NETWORK_KEY`].
    pub(crate) fn with_network() -> Self {
        Self::with_network_and("")
    }

    /// As [`Self::with_network`], with additional `[p2p]` settings.
    pub(crate) fn with_network_and(p2p: &str) -> Self {
        let key = harness::NETWORK_KEY;
        let listen = "listen = ['/ip4/127.0.0.1/tcp/0']";
        Self::make("", &format!("{listen}\nnetwork_key = '{key}'\n{p2p}"))
    }

    /// A fleet with one holder per database, in which no member is declared dead.
    pub(crate) fn fleet(count: usize) -> Vec<Self> {
        let mut nodes: Vec<Self> = (0..count).map(|_| Self::closed("", "")).collect();
        let init = |node: &Self| {
            node.runtime
                .block_on(daemon::run::init(&node.path("data"), None))
                .unwrap()
                .0
                .to_string()
        };
        let members: Vec<String> = nodes.iter().map(init).collect();
        let times = "beat_ms = 200\nsuspect_ms = 1000\ndead_ms = 300000\nsettle_ms = 1000\nquiet_ms = 500\ndeadline_ms = 30000";
        let mut started: Vec<String> = Vec::new();
        for node in &mut nodes {
            node.more = format!("[fleet]\nmembers = {members:?}\nholders = 1\n{times}");
            node.p2p = format!("listen = [\"/ip4/127.0.0.1/tcp/0\"]\nbootstrap = {started:?}");
            node.open();
            started.push(node.node().listen_addresses()[0].to_string());
        }
        nodes
    }

    /// The node that stores the data.
    pub(crate) fn holder(&self) -> &Self {
        self.holder.as_deref().unwrap_or(self)
    }

    pub(crate) fn make(more: &str, p2p: &str) -> Self {
        let mut node = Self::closed(more, p2p);
        node.open();
        node
    }

    fn closed(more: &str, p2p: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        Self {
            runtime,
            daemon: None,
            dir,
            more: more.to_owned(),
            p2p: p2p.to_owned(),
            holder: None,
        }
    }

    fn open(&mut self) {
        let data_dir = self.dir.path().join("data").to_str().unwrap().to_owned();
        let text = format!(
            "data_dir = {data_dir:?}\ndatabases = [\"d\"]\ndurability = \"buffered\"\n{}\n[p2p]\n{}\n[http]\nlisten = \"127.0.0.1:0\"\n",
            self.more, self.p2p
        );
        // `more` may start with top-level keys, so it precedes the tables.
        let raw: Raw = toml::from_str(&text).unwrap();
        let config = Config::resolve(raw).unwrap();
        self.daemon = Some(self.runtime.block_on(Daemon::start(config)).unwrap());
    }

    pub(crate) fn restart(&mut self) {
        self.stop();
        self.open();
    }

    /// Restarts with additional tables of settings.
    pub(crate) fn restart_with(&mut self, tables: &str) {
        self.more = format!("{}\n{tables}", self.more);
        self.restart();
    }

    pub(crate) fn stop(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            self.runtime.block_on(daemon.stop()).unwrap();
        }
    }

    pub(crate) fn url(&self) -> String {
        self.daemon.as_ref().unwrap().url()
    }

    /// The node's library handle.
    pub(crate) fn node(&self) -> &kvdb::Node {
        self.daemon.as_ref().unwrap().node()
    }

    /// The library handle of the database `d`.
    pub(crate) fn database(&self) -> kvdb::Database {
        self.runtime
            .block_on(self.holder().node().database(&"d".parse().unwrap()))
            .unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join(name)
    }

    /// Sends a request below the database `d`.
    pub(crate) fn db(&self, method: &str, below: &str, body: &[u8]) -> Response {
        self.send(method, &format!("/v1/databases/d/{below}"), &[], body)
    }

    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Response {
        send(&self.url(), method, path, headers, body)
    }

    /// The records of a listing, and its end.
    pub(crate) fn list(&self, query: &str) -> (Vec<Value>, Value) {
        let response = self.db("GET", &format!("list?{query}"), b"");
        assert_eq!(response.status, 200, "{query}: {}", response.text());
        let mut records: Vec<Value> = response
            .text()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let end = records.pop().unwrap()["end"].take();
        assert_eq!(end["count"], records.len(), "{query}");
        (records, end)
    }

    /// Runs the binary against this node.
    pub(crate) fn kvdb(&self, args: &[&str], input: &[u8]) -> Output {
        kvdb(&self.url(), args, input)
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The result of a write, without the fields that only a fleet adds.
pub(crate) fn written(response: &Response) -> Value {
    let mut written = response.json();
    for field in [
        "holders",
        "confirmed",
        "durability",
        "served_by",
        "request",
        "took_ms",
    ] {
        written.as_object_mut().unwrap().remove(field);
    }
    written
}

/// Sends one request with the path exactly as given.
pub(crate) fn send(
    url: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Response {
    let response = http::request(url, method, path, headers, body).expect("a complete response");
    assert!(!response.truncated, "{response:?}");
    response
}

/// A command of the binary with a clean environment and the database `d`.
pub(crate) fn command(args: &[&str]) -> Command {
    let mut command = harness::command(env!("CARGO_BIN_EXE_kvdb"));
    command.args(args).env("KVDB_DB", "d");
    command
}

pub(crate) fn kvdb(url: &str, args: &[&str], input: &[u8]) -> Output {
    harness::output(command(args).env("KVDB_SERVER", url), input)
}

/// The exit code and the one line of an error.
pub(crate) fn failed(output: &Output) -> (i32, String) {
    let text = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(text.lines().count(), 1, "an error is one line: {text}");
    (output.status.code().unwrap(), text)
}
