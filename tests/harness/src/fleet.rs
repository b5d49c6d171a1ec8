//! A fleet of `kvdb` processes.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut, Range};
use std::path::Path;

use serde_json::Value;

use crate::{Node, stdout, wait_for, wait_ok};

/// Members are addressed by index: `fleet[0].kill()`.
pub struct Fleet {
    pub nodes: Vec<Node>,
    /// The members' peer ids.
    pub ids: Vec<String>,
}

impl Fleet {
    /// Stopped members with default settings and a static member list.
    pub fn new(program: impl AsRef<Path>, size: usize) -> Self {
        Self::of((0..size).map(|_| Node::new(program.as_ref())).collect())
    }

    /// Makes a fleet of these stopped nodes.
    pub fn of(mut nodes: Vec<Node>) -> Self {
        let ids: Vec<_> = nodes.iter().map(Node::init).collect();
        let ports: Vec<_> = nodes.iter().map(|node| node.peer).collect();
        for node in &mut nodes {
            node.bootstrap(&ports)
                .set("KVDB_FLEET_MEMBERS", ids.join(","));
        }
        Self { nodes, ids }
    }

    /// Starts a fleet with `kvdb up`, and then `kvdb invite` and `kvdb up --join` for each other member.
    pub fn invited(program: impl AsRef<Path>, size: usize) -> Self {
        Self::invite_all((0..size).map(|_| Node::new(program.as_ref())).collect())
    }

    /// As [`Self::invited`], with these stopped nodes.
    pub fn invite_all(mut nodes: Vec<Node>) -> Self {
        let (founder, others) = nodes.split_first_mut().unwrap();
        founder.spawn_command(&mut founder.server(&["up"]));
        founder.wait_up();
        for node in others {
            let token = stdout(&mut founder.cli(&["invite"]));
            node.spawn_command(&mut node.server(&["up", "--join", &token]));
        }
        nodes.iter_mut().for_each(Node::wait_up);
        let ids = nodes.iter().map(Node::peer_id).collect();
        Self { nodes, ids }
    }

    /// Starts one more member with an invitation from `issuer`, and waits until it responds.
    #[track_caller]
    pub fn join(&mut self, issuer: usize, mut node: Node) {
        let token = stdout(&mut self[issuer].cli(&["invite"]));
        node.spawn_command(&mut node.server(&["up", "--join", &token]));
        node.wait_up();
        self.ids.push(node.peer_id());
        self.nodes.push(node);
    }

    /// Waits until no quorum needs a running member.
    #[track_caller]
    pub fn wait_can_stop(&self, member: usize) {
        let path = format!("/v1/fleet/members/{}/can-stop", self.ids[member]);
        wait_for(&path, || match self[member].json(&path) {
            Some(verdict) if verdict["can_stop"] == true => Ok(()),
            other => Err(other),
        });
    }

    /// Sets a variable on every member.
    pub fn with(mut self, name: &'static str, value: impl AsRef<str>) -> Self {
        for node in &mut self.nodes {
            node.set(name, value.as_ref());
        }
        self
    }

    /// Starts all members and waits until they are ready.
    #[track_caller]
    pub fn start(&mut self) {
        self.nodes.iter_mut().for_each(Node::spawn);
        self.nodes.iter_mut().for_each(Node::wait_ready);
    }

    pub fn members(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    pub fn running(&self) -> impl Iterator<Item = usize> {
        self.members().filter(|member| self[*member].is_running())
    }

    pub fn index_of(&self, id: &str) -> usize {
        self.ids.iter().position(|known| known == id).unwrap()
    }

    /// Creates a database through member 0. `settings` is the JSON body of the request.
    #[track_caller]
    pub fn create(&self, database: &str, settings: &str) {
        let path = format!("/v1/databases/{database}");
        wait_ok(&format!("{database} to be created"), || {
            self[0].request("PUT", &path, settings)
        });
    }

    /// One member's view of a database's placement.
    pub fn placement(&self, member: usize, database: &str) -> Option<Value> {
        self[member].json(&format!("/v1/fleet/placement/{database}"))
    }

    /// Waits until all running members agree on the ready holders and `accept` them. Returns them in serving order: the
    /// first takes forwarded calls and decides conditional writes.
    #[track_caller]
    pub fn wait_holders(&self, database: &str, accept: impl Fn(&[usize]) -> bool) -> Vec<usize> {
        wait_for(&format!("the holders of {database}"), || {
            let views: Vec<_> = self
                .running()
                .map(|at| self.placement(at, database))
                .collect();
            let ready = |view: &Option<Value>| Some(strings(&view.as_ref()?["ready"]));
            let agreed = ready(&views[0])
                .filter(|first| views.iter().all(|view| ready(view).as_ref() == Some(first)));
            let holders = agreed.map(|ids| ids.iter().map(|id| self.index_of(id)).collect());
            holders
                .filter(|holders: &Vec<_>| accept(holders))
                .ok_or(views)
        })
    }

    /// As [`Self::wait_holders`], until exactly the desired holders are ready and vote, and their copies are equal.
    #[track_caller]
    pub fn wait_converged(&self, database: &str) -> Vec<usize> {
        let placed = |member, holders: &[usize]| {
            let view = self.placement(member, database).unwrap_or_default();
            let desired = strings(&view["desired"]);
            view["holders"] == holders.len()
                && has_full_tolerance(&view)
                && desired.len() == holders.len()
                && holders
                    .iter()
                    .all(|holder| desired.contains(&self.ids[*holder]))
        };
        self.wait_holders(database, |holders| {
            let mut digests: Vec<_> = holders
                .iter()
                .map(|at| self.digest(*at, database))
                .collect();
            digests.dedup();
            matches!(digests[..], [Some(_)]) && self.running().all(|at| placed(at, holders))
        })
    }

    /// The digest of a member's own copy.
    pub fn digest(&self, member: usize, database: &str) -> Option<String> {
        let catalog = self[member].json("/v1/databases")?;
        let mut entries = catalog["databases"].as_array()?.iter();
        let entry = entries.find(|entry| entry["name"] == database)?;
        entry["digest"].as_str().map(str::to_owned)
    }
}

impl Index<usize> for Fleet {
    type Output = Node;

    fn index(&self, member: usize) -> &Node {
        &self.nodes[member]
    }
}

impl IndexMut<usize> for Fleet {
    fn index_mut(&mut self, member: usize) -> &mut Node {
        &mut self.nodes[member]
    }
}

/// Whether a placement's voters are its desired holders, and it survives as many failures as their quorums allow. True for
/// releases that report no voters.
pub fn has_full_tolerance(placement: &Value) -> bool {
    let desired = BTreeSet::from_iter(strings(&placement["desired"]));
    let mut sets = placement["voters"].as_array().into_iter().flatten();
    sets.all(|set| {
        let write = set["write_quorum"].as_u64().unwrap();
        let is_required = placement["durability"]
            .as_str()
            .unwrap()
            .starts_with("require");
        let spare = (desired.len() as u64)
            .saturating_sub(if is_required { write } else { 1 })
            .min(write.saturating_sub(1));
        BTreeSet::from_iter(strings(&set["peer_ids"])) == desired && placement["survives"] == spare
    })
}

/// The strings of a JSON array; none for any other value.
pub fn strings(list: &Value) -> Vec<String> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}
