//! A peer belongs to its user: two users of one machine, and a user who powers off.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use harness::{Node, Process, output, program, stdout, wait_for};

use super::machine::{Machine, assert_says};
use super::topology::Internet;

const ANOTHER_USER: &str = "another user runs this node";
const STOPPED: &str = "no node is serving your data directory";

/// An account on a machine, with its own home directory.
struct User(Node);

impl User {
    fn new(machine: &Machine, id: u32) -> Self {
        let mut node = Node::new(program());
        // The account may not be able to enter the build directory.
        let copy = node.path("kvdb");
        stdout(Command::new("cp").arg(&node.program).arg(&copy));
        node.program = copy;
        node.launcher.clone_from(&machine.host.node.launcher);
        let account = format!("setpriv --reuid {id} --regid {id} --clear-groups");
        node.launcher.extend(account.split(' ').map(String::from));
        std::os::unix::fs::chown(&node.dir, Some(id), Some(id)).unwrap();
        std::fs::set_permissions(&node.dir, std::fs::Permissions::from_mode(0o755)).unwrap();
        Self(node)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.0.cli(&line.split(' ').collect::<Vec<_>>());
        command.env_remove("KVDB_SERVER");
        command
    }

    /// Starts a peer, and returns the output of its start.
    #[track_caller]
    fn start(&mut self, line: &str) -> String {
        let earlier = self.0.log().len();
        self.0.spawn_command(&mut self.command(line));
        self.0.wait_until("the line `ready`", |node| {
            node.log()[earlier..].contains("ready http")
        });
        self.0.log().split_off(earlier)
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        stdout(&mut self.command(line)).trim().to_owned()
    }

    #[track_caller]
    fn fails(&self, code: i32, line: &str, phrase: &str) {
        let done = output(&mut self.command(line), "");
        assert_eq!(done.status.code(), Some(code), "{line}: {done:?}");
        assert_says(&String::from_utf8_lossy(&done.stderr), phrase);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn two_users_of_one_machine_each_get_their_own_peer() {
    let net = Internet::new();
    let home = net.home();
    let machine = home.laptop();
    let [mut ann, mut bob] = [60_001, 60_002].map(|id| User::new(&machine, id));
    ann.start("peer");
    ann.run("put /diary ann");
    for line in ["get /diary", "put /diary bob", "share default"] {
        bob.fails(2, line, ANOTHER_USER);
    }
    ann.fails(3, "peer", "already running");
    bob.fails(3, "peer --http-listen 127.0.0.1:7070", "http.listen");
    bob.fails(3, "peer --p2p-listen /ip4/0.0.0.0/tcp/7071", "in use");

    let log = bob.start("peer");
    for phrase in [
        "uses port 7170",
        "uses port 7171",
        "ready http://127.0.0.1:7170",
    ] {
        assert_says(&log, phrase);
    }
    bob.run("put /diary bob");
    assert_eq!(
        [ann.run("get /diary"), bob.run("get /diary")],
        ["ann", "bob"]
    );
    assert_eq!(bob.run("get /diary --server 127.0.0.1:7170"), "bob");
    bob.fails(2, "get /diary --server 127.0.0.1:7070", ANOTHER_USER);
    ann.fails(2, "get /diary --server 127.0.0.1:7170", ANOTHER_USER);
    let phone = home.laptop().running("peer");
    phone.subscribe(&bob.run("share notes"));

    // The ports stay, also once the defaults are free.
    ann.0.stop();
    bob.0.kill();
    bob.fails(3, "get /diary", STOPPED);
    ann.fails(3, "get /diary", STOPPED);
    let log = bob.start("peer");
    assert!(!log.contains("in use"), "{log}");
    assert_says(&log, "ready http://127.0.0.1:7170");
    assert_says(&bob.run("status"), "/tcp/7171");
    bob.run("put /k x --db notes --require 2 --deadline 1m");
    assert_says(&ann.start("peer"), "ready http://127.0.0.1:7070");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn cli_calls_the_default_port_only_for_a_user_without_a_data_directory() {
    let mut machine = Machine::offline();
    let mut user = User::new(&machine, 60_001);
    machine.start("peer");
    user.start("peer --data-dir other");
    user.fails(2, "get /owner", ANOTHER_USER);
    stdout(
        user.command("put /owner other")
            .env("KVDB_DATA_DIR", "other"),
    );
    user.0.stop();
    let stopped = output(user.command("get /owner").env("KVDB_DATA_DIR", "other"), "");
    assert_eq!(stopped.status.code(), Some(3));

    user.start("peer --http-listen 127.0.0.1:7080");
    user.run("put /owner default");
    assert_eq!(user.run("get /owner --server 127.0.0.1:7080"), "default");
    user.0.stop();
    user.fails(3, "get /owner", STOPPED);
    user.fails(3, "up --data-dir fleet", "http.listen");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn nothing_goes_to_the_user_who_has_taken_the_port_of_a_stopped_peer() {
    let machine = Machine::offline();
    let [mut ann, mut bob] = [60_001, 60_002].map(|id| User::new(&machine, id));
    bob.start("peer");
    bob.run("put /first 1");
    let [events, job] = ["events", "job"].map(|name| bob.0.path(name));
    let has = |path, text| std::fs::read_to_string(path).is_ok_and(|all| all.contains(text));
    let _watch = Process::logged(&mut bob.command("watch / --list"), &events);
    let mut lock = bob.command("lock /lock --ttl 3s -- sh -c");
    let mut lock = Process::logged(lock.arg("echo locked; sleep 600"), &job);
    wait_for("the watch and the lock", || {
        has(&events, "/first") && has(&job, "locked")
    });

    bob.0.kill();
    assert_says(&ann.start("peer"), "ready http://127.0.0.1:7070");
    for line in ["put /password x", "get /first", "status", "console"] {
        bob.fails(3, line, STOPPED);
    }
    // The lock is lost after its renewals have failed, while the watch keeps reconnecting.
    assert_eq!(lock.wait().code(), Some(4));
    assert!(!ann.0.log().contains("authentication failed"));
    assert_eq!(ann.run("count"), "0");

    assert_says(&bob.start("peer"), "ready http://127.0.0.1:7170");
    bob.run("put /second 2");
    wait_for("the watch to follow", || has(&events, "/second"));
    assert!(!ann.0.log().contains("authentication failed"));
    // Ann's node would have logged a request.
    bob.fails(2, "get /first --server 127.0.0.1:7070", ANOTHER_USER);
    ann.0.wait_log("authentication failed");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn wait_then_power_off_loses_nothing_on_a_slow_uplink() {
    let net = Internet::new();
    let home = net.home();
    for right in ["", "--read-only"] {
        let [mut laptop, desktop] = [(); 2].map(|()| home.laptop().running("peer"));
        desktop.subscribe(&laptop.run(&format!("share notes {right}")));
        laptop.host.limit("eth0", "2mbit");
        let value = laptop.host.node.path("value");
        for number in 0..40 {
            std::fs::write(&value, crate::support::noise(number, 100_000)).unwrap();
            laptop.run(&format!("put /{number} --file value --db notes"));
        }
        laptop.run("wait --db notes --wait 2m");
        laptop.host.node.kill();
        assert_eq!(desktop.run("count --db notes"), "40");
    }
}
