//! One `kvdb` process with its own directory and ports, which survive restarts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};

use serde_json::Value;
use tempfile::TempDir;

use crate::http::{Response, request};
use crate::{Process, Signal, command, free_port, loopback, stdout, wait_for};

/// Lines of a node's log that are printed after a failure.
const LOG_LINES: usize = 40;

/// The network key with which the standalone nodes of a test admit each other.
pub const NETWORK_KEY: &str = "6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b";

/// The `kvdb` binary that Cargo built beside the running test or benchmark.
pub fn program() -> PathBuf {
    let this = std::env::current_exe().unwrap();
    let mut candidates = this.ancestors().skip(1).take(5).map(|dir| dir.join("kvdb"));
    let found = candidates.find(|program| program.is_file());
    found.expect("kvdb is built; build the whole workspace")
}

/// Changes to the fields apply from the next start.
pub struct Node {
    /// Declared first, so that the process ends before its files are deleted.
    process: Option<Process>,
    /// The working and home directory. It contains `data` and `log`.
    pub dir: TempDir,
    pub http: u16,
    pub peer: u16,
    pub program: PathBuf,
    /// A command prefix such as `taskset -c 0`. It must `exec` its arguments.
    pub launcher: Vec<String>,
    /// The server's variables, which override the directory and ports above.
    pub env: BTreeMap<&'static str, OsString>,
    /// The server's additional flags.
    pub args: Vec<String>,
}

impl Node {
    /// A stopped node with default settings.
    pub fn new(program: impl Into<PathBuf>) -> Self {
        let mut program = program.into();
        // Commands run in the node's directory. A bare name is looked up in `PATH`.
        if program.components().count() > 1 {
            program = std::path::absolute(program).unwrap();
        }
        Self {
            process: None,
            dir: tempfile::tempdir().unwrap(),
            http: free_port(),
            peer: free_port(),
            program,
            launcher: Vec::new(),
            env: BTreeMap::new(),
            args: Vec::new(),
        }
    }

    /// Sets a variable of the server, such as `KVDB_FLEET_HOLDERS`.
    pub fn set(&mut self, name: &'static str, value: impl Into<OsString>) -> &mut Self {
        self.env.insert(name, value.into());
        self
    }

    /// Gives the node [`NETWORK_KEY`].
    pub fn keyed(mut self) -> Self {
        self.set("KVDB_P2P_NETWORK_KEY", NETWORK_KEY);
        self
    }

    /// Sets the bootstrap peers to these local ports.
    pub fn bootstrap(&mut self, ports: &[u16]) -> &mut Self {
        if ports.is_empty() {
            self.env.remove("KVDB_P2P_BOOTSTRAP");
            return self;
        }
        let addresses: Vec<_> = ports.iter().copied().map(loopback).collect();
        self.set("KVDB_P2P_BOOTSTRAP", addresses.join(","))
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.http)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The output of all runs so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// A CLI command that talks to this node.
    pub fn cli(&self, args: &[&str]) -> Command {
        let mut words = self
            .launcher
            .iter()
            .map(PathBuf::from)
            .chain([self.program.clone()]);
        let mut command = command(words.next().unwrap());
        command.args(words).args(args).current_dir(self.dir.path());
        command
            .env("HOME", self.dir.path())
            .env("KVDB_SERVER", self.url());
        command
    }

    /// A server command, such as `run` or `up --join TOKEN`, with this node's settings.
    pub fn server(&self, args: &[&str]) -> Command {
        let mut command = self.cli(args);
        command
            .env("KVDB_DATA_DIR", self.path("data"))
            .env("KVDB_HTTP_LISTEN", format!("127.0.0.1:{}", self.http))
            .env("KVDB_P2P_LISTEN", loopback(self.peer))
            .envs(&self.env)
            .args(&self.args);
        command
    }

    /// Runs `kvdb init` and returns the peer id.
    pub fn init(&self) -> String {
        let text = stdout(self.cli(&["init", "--data-dir"]).arg(self.path("data")));
        let id = text.lines().find_map(|line| line.strip_prefix("peer "));
        id.expect("kvdb init prints the peer id").to_owned()
    }

    /// Starts `kvdb run` without waiting.
    pub fn spawn(&mut self) {
        self.spawn_command(&mut self.server(&["run"]));
    }

    /// As [`Self::spawn`], with other bootstrap peers for this run only.
    pub fn spawn_with(&mut self, ports: &[u16]) {
        let env = self.env.clone();
        self.bootstrap(ports).spawn();
        self.env = env;
    }

    /// As [`Self::start`], with other bootstrap peers for this run only.
    #[track_caller]
    pub fn start_with(&mut self, ports: &[u16]) {
        self.spawn_with(ports);
        self.wait_ready();
    }

    /// Starts any command as this node's process.
    pub fn spawn_command(&mut self, command: &mut Command) {
        assert!(
            self.exit_status().is_some() || !self.is_running(),
            "the node is running"
        );
        self.process = Some(Process::logged(command, &self.path("log")));
    }

    /// Starts `kvdb run` and waits until it is ready.
    #[track_caller]
    pub fn start(&mut self) {
        self.spawn();
        self.wait_ready();
    }

    #[track_caller]
    pub fn wait_ready(&mut self) {
        let ready = |node: &Self| node.get("/readyz").and_then(Response::ok).is_some();
        self.wait_until("the node to be ready", ready);
    }

    /// Waits until the node serves HTTP, ready or not.
    #[track_caller]
    pub fn wait_up(&mut self) {
        self.wait_until("the node to respond", |node| node.get("/healthz").is_some());
    }

    /// As [`wait_for`], but fails at once if the process exits.
    #[track_caller]
    pub fn wait_until(&mut self, goal: &str, condition: impl Fn(&Self) -> bool) {
        wait_for(goal, || {
            assert_eq!(self.exit_status(), None, "exited while waiting for {goal}");
            condition(self)
        });
    }

    /// Whether the node was started, and has not been killed, stopped or waited for since.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the node runs").id()
    }

    /// The status of a process that has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    #[track_caller]
    pub fn wait_exit(&mut self) -> ExitStatus {
        self.process.take().expect("the node runs").wait()
    }

    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("the node runs").signal(signal);
    }

    pub fn freeze(&self) {
        self.process.as_ref().expect("the node runs").freeze();
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGKILL and waits for the exit. Does nothing to a stopped node.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM and checks that the node shuts down cleanly.
    #[track_caller]
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert_eq!(self.wait_exit().code(), Some(0), "unclean shutdown");
    }

    pub fn request(&self, method: &str, path: &str, body: impl AsRef<[u8]>) -> Option<Response> {
        request(&self.url(), method, path, &[], body.as_ref())
    }

    pub fn get(&self, path: &str) -> Option<Response> {
        self.request("GET", path, "")
    }

    /// The body of a successful GET.
    pub fn json(&self, path: &str) -> Option<Value> {
        Some(self.get(path)?.ok()?.json())
    }

    #[track_caller]
    pub fn status(&self) -> Value {
        self.json("/v1/status").expect("the node responds")
    }

    pub fn peer_id(&self) -> String {
        self.status()["peer_id"].as_str().unwrap().to_owned()
    }

    /// The value of a series in `/metrics`, which must exist.
    #[track_caller]
    pub fn metric(&self, series: &str) -> u64 {
        let text = self.get("/metrics").expect("the node responds").text();
        let value = |line: &str| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok();
        text.lines().find_map(value).expect(series)
    }

    /// A network counter. The node reports only those above 0, so a test that expects 0 must also see it rise.
    #[track_caller]
    pub fn counter(&self, name: &str) -> u64 {
        let status = self.status();
        let counters = status["network"].as_object().expect("network counters");
        counters
            .get(name)
            .map_or(0, |count| count.as_u64().unwrap())
    }

    /// Waits until the health report has a condition with this reason, and checks that it was logged.
    #[track_caller]
    pub fn wait_condition(&self, reason: &str) {
        let raised = |health: Value| health["counts"][reason].is_u64();
        wait_for(reason, || self.json("/v1/health").is_some_and(raised));
        self.wait_log(&format!("raised reason={reason:?}"));
    }

    /// The node writes its log in the background, so a line may follow the response that it belongs to.
    #[track_caller]
    pub fn wait_log(&self, text: &str) {
        wait_for(text, || self.log().contains(text));
    }

    /// Waits until the node has met the other and saved its address.
    #[track_caller]
    pub fn wait_saved(&self, other: &Self) {
        let address = format!("/tcp/{}/", other.peer);
        let saved = || std::fs::read_to_string(self.path("data/peers"));
        wait_for("a saved address", || {
            saved().is_ok_and(|text| text.contains(&address))
        });
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
            eprintln!("-- end of the log of {}\n{tail}", self.url());
            if let Some(directory) = std::env::var_os("KVDB_TEST_LOGS") {
                let thread = std::thread::current();
                let name = format!("{}-{}.log", thread.name().unwrap_or("node"), self.http);
                drop(std::fs::write(PathBuf::from(directory).join(name), &log));
            }
        }
    }
}
