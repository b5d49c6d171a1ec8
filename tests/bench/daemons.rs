//! A fleet of `kvdb` processes with default settings, shared by the benchmark and the rolling upgrade.

use std::fmt::Display;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kvdb_client::{Client, ClientError, Database, Method};
use serde::{Deserialize, Serialize};

use crate::cluster::{Node, PATIENCE};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lines of each member's log that are shown after a failure.
const LOG_LINES: usize = 30;

/// The settings of a new database; the fleet chooses those that are absent.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct Settings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<&'static str>,
}

impl Settings {
    pub(crate) const DEFAULT: Self = Self {
        holders: None,
        durability: None,
    };

    pub(crate) const fn two_of(holders: u8) -> Self {
        Self {
            holders: Some(holders),
            durability: Some("require(2)"),
        }
    }
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Placement {
    pub holders: u8,
    pub durability: String,
    desired: Vec<String>,
    /// In serving order: the first holder takes forwarded calls and decides conditional writes.
    pub ready: Vec<String>,
}

#[derive(Deserialize)]
struct Catalog {
    databases: Vec<CatalogEntry>,
}

#[derive(Deserialize)]
struct CatalogEntry {
    name: String,
    digest: Option<String>,
}

/// Retries until the attempt succeeds; panics with the last error after a timeout.
pub(crate) fn retry<T, E: Display>(goal: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(
                Instant::now() < end,
                "could not {goal} within {PATIENCE:?}: {error}"
            ),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn command(binary: &Path, action: &str, node: &Node) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KVDB_")) {
        command.env_remove(name);
    }
    command
        .args([action, "--data-dir"])
        .arg(node.dir.path().join("data"))
        .stdin(Stdio::null());
    command
}

fn address(node: &Node) -> String {
    format!("/ip4/127.0.0.1/tcp/{}", node.peer)
}

fn launch(binary: &Path, action: &str, node: &mut Node, args: &[&str]) {
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(node.dir.path().join("log"))
        .expect("a log file");
    let child = command(binary, action, node)
        .args(["--http-listen", &format!("127.0.0.1:{}", node.http)])
        .args(["--p2p-listen", &address(node)])
        .args(args)
        .stdout(Stdio::null())
        .stderr(log)
        .spawn();
    node.child = Some(child.expect("kvdb starts"));
}

/// Members are addressed by index.
pub(crate) struct Daemons {
    nodes: Vec<Node>,
    ids: Vec<String>,
}

impl Daemons {
    /// Creates the members' data directories without starting them.
    pub(crate) fn init(binary: &Path, members: usize) -> Self {
        let nodes: Vec<Node> = (0..members).map(|_| Node::new()).collect();
        let init = |node| {
            let output = command(binary, "init", node)
                .output()
                .expect("kvdb init runs");
            let text = String::from_utf8_lossy(&output.stdout);
            let id = text.lines().find_map(|line| line.strip_prefix("peer "));
            id.unwrap_or_else(|| panic!("kvdb init printed no peer id: {output:?}"))
                .to_owned()
        };
        Self {
            ids: nodes.iter().map(init).collect(),
            nodes,
        }
    }

    pub(crate) fn members(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    pub(crate) fn node(&mut self, member: usize) -> &mut Node {
        self.nodes.get_mut(member).expect("a member")
    }

    /// Starts a fleet from empty directories: `kvdb up`, and then `kvdb invite` and `kvdb up --join` for each other member.
    pub(crate) fn invited(binary: &Path, members: usize) -> Self {
        let mut fleet = Self {
            nodes: (0..members).map(|_| Node::new()).collect(),
            ids: Vec::new(),
        };
        launch(binary, "up", fleet.node(0), &[]);
        fleet.node(0).wait_up();
        let server = format!("127.0.0.1:{}", fleet.node(0).http);
        for member in 1..members {
            let mut invite = Command::new(binary);
            invite.env_clear().args(["invite", "--server", &server]);
            let output = invite.output().expect("kvdb invite runs");
            assert!(output.status.success(), "{output:?}");
            let token = String::from_utf8_lossy(&output.stdout);
            launch(binary, "up", fleet.node(member), &["--join", &token]);
        }
        let id = |member| {
            retry("read a peer id", || fleet.client(member).status())
                .peer_id
                .clone()
        };
        fleet.ids = fleet.members().map(id).collect();
        fleet
    }

    pub(crate) fn spawn(&mut self, member: usize, binary: &Path) {
        let bootstrap = self.nodes.iter().map(address).collect::<Vec<_>>().join(",");
        let ids = self.ids.join(",");
        let args = [
            "--databases",
            "",
            "--fleet-members",
            &ids,
            "--p2p-bootstrap",
            &bootstrap,
        ];
        launch(binary, "run", self.node(member), &args);
    }

    pub(crate) fn spawn_all(&mut self, binary: &Path) {
        self.members().for_each(|member| self.spawn(member, binary));
    }

    /// Starts all members and waits until each reports that it is ready.
    pub(crate) fn start(&mut self, binary: &Path) {
        self.spawn_all(binary);
        self.nodes.iter_mut().for_each(Node::wait_ready);
    }

    fn client(&self, member: usize) -> Client {
        Client::new([format!(
            "http://127.0.0.1:{}",
            self.nodes.get(member).expect("a member").http
        )])
        .expect("a valid address")
    }

    /// A client with its own connection that talks to this member only, so client failover cannot hide an outage.
    pub(crate) fn database(&self, member: usize, name: &str) -> Database {
        self.client(member)
            .database(&name.parse().expect("a valid name"))
    }

    pub(crate) fn create(&self, member: usize, name: &str, settings: Settings) {
        let (path, body) = (
            format!("/v1/databases/{name}"),
            serde_json::to_vec(&settings).expect("settings serialize"),
        );
        retry(&format!("create {name}"), || {
            self.client(member)
                .send(Method::PUT, &path, "application/json", &body)
        });
    }

    pub(crate) fn placement(&self, member: usize, name: &str) -> Placement {
        retry(&format!("read the placement of {name}"), || {
            self.client(member)
                .get_json(&format!("/v1/fleet/placement/{name}"))
        })
    }

    /// Waits until all members agree that exactly the desired holders are ready, with equal copies. Returns the first holder.
    pub(crate) fn settle(&self, name: &str) -> usize {
        retry(&format!("settle {name}"), || {
            let placement = self.placement(0, name);
            let placed = placement.desired.len() == usize::from(placement.holders)
                && placement.ready.len() == placement.desired.len()
                && placement
                    .desired
                    .iter()
                    .all(|id| placement.ready.contains(id));
            if !placed
                || self
                    .members()
                    .any(|member| self.placement(member, name) != placement)
            {
                return Err(format!(
                    "the placement is incomplete or differs between members: {placement:?}"
                ));
            }
            let mut holders = placement
                .ready
                .iter()
                .filter_map(|id| self.ids.iter().position(|known| known == id));
            let digests: Result<Vec<_>, _> = holders
                .clone()
                .map(|holder| self.digest(holder, name))
                .collect();
            let mut digests = digests.map_err(|error| error.to_string())?;
            digests.dedup();
            match digests.as_slice() {
                [Some(_)] => Ok(holders.next().expect("a holder")),
                _ => Err(format!("the holders' digests differ: {digests:?}")),
            }
        })
    }

    fn digest(&self, member: usize, name: &str) -> Result<Option<String>, ClientError> {
        let catalog: Catalog = self.client(member).get_json("/v1/databases")?;
        Ok(catalog
            .databases
            .into_iter()
            .find(|entry| entry.name == name)
            .and_then(|entry| entry.digest))
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (member, (node, id)) in self.nodes.iter().zip(&self.ids).enumerate() {
                let log = node.log();
                eprintln!("-- end of the log of member {member} ({id})");
                log.lines()
                    .skip(log.lines().count().saturating_sub(LOG_LINES))
                    .for_each(|line| eprintln!("{line}"));
            }
        }
    }
}
