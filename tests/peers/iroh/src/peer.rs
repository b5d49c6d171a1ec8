//! A peer process of either system, and its HTTP client.
//!
//! Peers replicate over IPv4 and serve HTTP over IPv6, so the IPv4 counters contain nothing but replication.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use harness::Node;
use serde_json::Value;
use tempfile::TempDir;
use ureq::Agent;

use crate::Args;

pub const DATABASE: &str = "/v1/databases/demo";
/// Limits every wait.
const TIMEOUT: Duration = Duration::from_mins(15);
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum System {
    Kvdb,
    IrohDocs,
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            Self::Kvdb => "kvdb",
            Self::IrohDocs => "iroh-docs",
        }
    }
}

/// Repeats an attempt until it returns a value.
pub fn poll<T>(
    goal: &str,
    interval: Duration,
    mut attempt: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = attempt()? {
            return Ok(value);
        }
        ensure!(start.elapsed() < TIMEOUT, "timed out waiting for {goal}");
        std::thread::sleep(interval);
    }
}

/// Dropping it kills the process and deletes its data.
pub struct Peer {
    pub system: System,
    pub node: Node,
    seeds: Vec<u16>,
    client: Agent,
}

impl Peer {
    /// A running peer that knows the addresses of the others.
    pub fn join(system: System, others: &[Self], args: &Args) -> Result<Self> {
        let mut node = Node::new(match system {
            System::Kvdb => args.kvdb.clone(),
            System::IrohDocs => std::env::current_exe()?,
        });
        node.dir = TempDir::with_prefix_in("bench-iroh-", &args.dir)?;
        let config = Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .timeout_recv_response(Some(TIMEOUT));
        let mut peer = Self {
            system,
            node,
            seeds: others.iter().map(|other| other.node.peer).collect(),
            client: config.build().into(),
        };
        peer.start()?;
        Ok(peer)
    }

    pub fn start(&mut self) -> Result<()> {
        let http = self.node.http;
        let port = self.node.peer;
        let mut command;
        match self.system {
            System::Kvdb => {
                self.node
                    .bootstrap(&self.seeds)
                    .set("KVDB_P2P_NETWORK_KEY", harness::NETWORK_KEY)
                    .set("KVDB_STORE_TRASH", "false")
                    .set("KVDB_HTTP_LISTEN", format!("[::1]:{http}"));
                command = self.node.server(&["run", "--databases", "demo"]);
            }
            System::IrohDocs => {
                command = self.node.cli(&["serve", "data"]);
                command.args([http, port].iter().chain(&self.seeds).map(u16::to_string));
            }
        }
        self.node.spawn_command(&mut command);
        poll("a peer to start", POLL_INTERVAL, || {
            if let Some(status) = self.node.exit_status() {
                bail!("a peer ended with {status}: {}", self.node.log());
            }
            Ok(self.keys().ok().map(drop))
        })
    }

    fn url(&self, path: &str) -> String {
        format!("http://[::1]:{}{DATABASE}{path}", self.node.http)
    }

    /// The body of a response; `None` for 404.
    fn fetch(&self, path: &str) -> Result<Option<String>> {
        body(self.client.get(self.url(path)).call()?)
    }

    pub fn put(&self, key: &str, value: &str) -> Result<()> {
        let request = self.client.put(self.url(&format!("/keys{key}")));
        body(request.send(value)?)?.context("no database")?;
        Ok(())
    }

    pub fn has(&self, key: &str, value: &str) -> Result<bool> {
        Ok(self.fetch(&format!("/keys{key}"))?.as_deref() == Some(value))
    }

    /// The number of keys whose values have arrived.
    pub fn keys(&self) -> Result<u64> {
        let stats: Value = serde_json::from_str(&self.fetch("")?.context("no database")?)?;
        stats["keys"].as_u64().context("no number of keys")
    }

    /// The keys and values below a prefix, as lines of JSON.
    pub fn list(&self, prefix: &str) -> Result<String> {
        let lines = self.fetch(&format!("/list?prefix={prefix}"))?;
        lines.context("no database")
    }

    /// Fails unless the peer has exactly these keys and values.
    pub fn verify(&self, expected: &BTreeMap<String, String>) -> Result<()> {
        let mut found = BTreeMap::new();
        for line in self.list("/")?.lines() {
            let entry: Value = serde_json::from_str(line)?;
            if let (Some(key), Some(value)) = (entry["key"].as_str(), entry["value"].as_str()) {
                found.insert(key.to_owned(), value.to_owned());
            }
        }
        ensure!(found == *expected, "a peer has wrong or missing values");
        Ok(())
    }

    /// iroh-docs keeps no history.
    pub fn discard_history(&self) -> Result<()> {
        if self.system == System::Kvdb {
            let line = "compact --db demo --min-age-seconds 0 --max-bytes 0 --alone";
            let mut compact = self.node.cli(&line.split(' ').collect::<Vec<_>>());
            compact.env("KVDB_SERVER", format!("http://[::1]:{}", self.node.http));
            let output = compact.output()?;
            ensure!(output.status.success(), "cannot compact: {output:?}");
        }
        Ok(())
    }

    /// Asks an iroh-docs peer to fetch what it lacks. kvdb does that by itself.
    pub fn repair(&self, peers: &[Self]) -> Result<()> {
        let ports = peers.iter().map(|peer| peer.node.peer);
        let others: Vec<_> = ports.filter(|port| *port != self.node.peer).collect();
        let request = self.client.post(self.url("/repair"));
        body(request.send(serde_json::to_string(&others)?)?)?.context("no repair")?;
        Ok(())
    }
}

fn body(mut response: ureq::http::Response<ureq::Body>) -> Result<Option<String>> {
    let text = std::io::read_to_string(response.body_mut().as_reader())?;
    match response.status().as_u16() {
        200..300 => Ok(Some(text)),
        404 => Ok(None),
        status => bail!("{status}: {text}"),
    }
}
