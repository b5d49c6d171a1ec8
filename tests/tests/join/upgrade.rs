//! Edge replicas are upgraded before and after their fleet, from the [`OldRelease`].

use std::collections::BTreeMap;
use std::path::Path;

use harness::{Fleet, Node, OldRelease, program, wait_for};

const KEYS: &str = "/v1/databases/default/keys";
/// The CLI's exit code for "nothing was written, try again".
const RETRY: i32 = 3;

/// Retries, because a member refuses the requests that arrive just after it was frozen.
#[track_caller]
fn run(node: &Node, args: &[&str]) -> String {
    let output = wait_for(&format!("{args:?}"), || {
        match node.cli(args).output().unwrap() {
            output if output.status.code() == Some(RETRY) => Err(output),
            output => Ok(output),
        }
    });
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn start(node: &mut Node) {
    node.spawn_command(&mut node.server(&["up"]));
    node.wait_ready();
}

fn upgrade(node: &mut Node) {
    node.stop();
    node.program = program();
    start(node);
}

/// Long enough for a block to link it, and for a store to keep it outside its row.
fn long_value(text: &str) -> String {
    format!("{text:.>1000}")
}

/// A fleet of three and its replicas, which may write only below `/sales`.
struct Shops {
    fleet: Fleet,
    replicas: Vec<Node>,
    /// What every node must have once it has synced; `None` for a deleted key.
    expected: BTreeMap<String, Option<String>>,
    exchanges: usize,
}

impl Shops {
    fn new(release: &Path) -> Self {
        let fleet = Fleet::invited(release, 3);
        fleet.wait_holders("default", |holders| holders.len() == 3);
        fleet.wait_converged("default");
        Self {
            fleet,
            replicas: Vec::new(),
            expected: BTreeMap::new(),
            exchanges: 0,
        }
    }

    fn add_replica(&mut self, release: &Path) {
        let invite = [
            "invite",
            "--replica",
            "default",
            "--writable",
            "default:/sales",
        ];
        let invitation = run(&self.fleet[0], &invite);
        let mut replica = Node::new(release);
        replica.spawn_command(&mut replica.server(&["up", "--join", &invitation]));
        replica.wait_ready();
        self.replicas.push(replica);
    }

    #[track_caller]
    fn wait_contents(&self, node: &Node) {
        for (key, expected) in &self.expected {
            wait_for(&format!("{key} at {}", node.url()), || {
                let response = node.get(&format!("{KEYS}{key}")).unwrap();
                let is_equal = match expected {
                    Some(value) => response.status == 200 && response.text() == *value,
                    None => response.status == 404,
                };
                is_equal.then_some(()).ok_or(response)
            });
        }
    }

    /// Checks that new writes of every node reach all others, that earlier ones stay, and that the grants apply.
    #[track_caller]
    fn exchange(&mut self) {
        self.exchanges += 1;
        for (number, member) in self.fleet.nodes.iter().enumerate() {
            let key = format!("/prices/{number}/{}", self.exchanges);
            let value = long_value(&key);
            run(
                member,
                &["put", &key, &value, "--if-absent", "--deadline", "1m"],
            );
            self.expected.insert(key, Some(value));
        }
        for (number, replica) in self.replicas.iter().enumerate() {
            let key = format!("/sales/{number}/{}", self.exchanges);
            let value = long_value(&key);
            run(replica, &["put", &key, &value]);
            run(replica, &["wait", "--wait", "1m"]);
            self.expected.insert(key, Some(value));
            let refused = replica.request("PUT", &format!("{KEYS}/prices/free"), "0");
            assert_eq!(refused.unwrap().status, 403);
        }
        for node in self.fleet.nodes.iter().chain(&self.replicas) {
            self.wait_contents(node);
        }
    }

    /// Upgrades a replica that has unsent writes: a new key, and an overwrite and a delete of synced ones.
    fn upgrade_offline(&mut self, number: usize) {
        let replica = &mut self.replicas[number];
        // A replica that stayed connected could leave its writes in the sockets of the frozen members.
        replica.stop();
        self.fleet.nodes.iter().for_each(Node::freeze);
        start(replica);
        let overwritten = format!("/sales/{number}/1");
        for key in [format!("/sales/{number}/offline"), overwritten] {
            let value = long_value("offline");
            run(replica, &["put", &key, &value]);
            self.expected.insert(key, Some(value));
        }
        let deleted = format!("/sales/{number}/2");
        run(replica, &["rm", &deleted]);
        self.expected.insert(deleted, None);

        upgrade(replica);
        self.wait_contents(&self.replicas[number]);
        let status = self.replicas[number].json("/v1/replica").unwrap();
        assert_eq!(status["unsent_writes"], 3, "{status}");
        self.fleet.nodes.iter().for_each(Node::resume);
    }
}

#[test]
#[ignore = "needs the binary of a release"]
fn replicas_sync_with_old_and_new_members_and_keep_offline_writes_through_their_upgrade() {
    let old = OldRelease::get().program();
    let mut shops = Shops::new(old);
    shops.add_replica(old);
    shops.add_replica(old);
    shops.exchange();
    shops.add_replica(&program());
    shops.exchange();

    shops.upgrade_offline(0);
    shops.exchange();
    for member in shops.fleet.members() {
        upgrade(&mut shops.fleet[member]);
        shops.fleet.wait_converged("default");
        shops.exchange();
    }
    shops.add_replica(old);
    shops.exchange();
    shops.upgrade_offline(1);
    shops.exchange();
}
