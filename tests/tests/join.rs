//! `kvdb up`, `kvdb invite` and formation from a shared secret, on real processes with default settings.

mod access;
mod accidents;
mod counters;
mod devices;
mod founder;
mod imports;
mod offline;
mod peers;
mod reports;
mod revocation;
mod shops;
mod upgrade;

use std::fs;
use std::path::PathBuf;
use std::process::Output;

use harness::{Node, program, stdout, wait_for};
use kvdb_client::Client;

const SECRET: &str = "a-secret-for-these-tests";

/// A machine with its own home directory.
struct Host(Node);

impl Host {
    fn new() -> Self {
        Self(Node::new(program()))
    }

    fn started(args: &[&str]) -> Self {
        let mut host = Self::new();
        host.start(args);
        host
    }

    fn data(&self) -> PathBuf {
        self.0.path(".local/share/kvdb")
    }

    /// Starts with an empty log and the default data directory.
    fn spawn(&mut self, args: &[&str]) {
        fs::write(self.0.path("log"), "").unwrap();
        self.0
            .spawn_command(self.0.server(args).env_remove("KVDB_DATA_DIR"));
    }

    fn start(&mut self, args: &[&str]) {
        self.spawn(args);
        self.0.wait_ready();
    }

    fn form(&mut self, secret: &str, seeds: &str) {
        let flags = format!("up --fleet-secret {secret} --fleet-seeds {seeds} --fleet-expect 3");
        self.spawn(&flags.split(' ').collect::<Vec<_>>());
    }

    fn output(&self, args: &[&str]) -> Output {
        self.0.cli(args).output().unwrap()
    }

    #[track_caller]
    fn run(&self, args: &[&str]) -> String {
        stdout(&mut self.0.cli(args)).trim().to_owned()
    }

    #[track_caller]
    fn assert_refused(&mut self, args: &[&str], reason: &str) {
        self.spawn(args);
        let status = self.0.wait_exit();
        assert!(self.0.log().contains(reason), "the log lacks {reason:?}");
        assert_eq!(status.code(), Some(2));
    }

    /// The numbers of live and of all members.
    fn members(&self) -> (usize, usize) {
        let members = Client::new([self.0.url()]).unwrap().members().unwrap();
        (members.fleet.live, members.fleet.members)
    }

    fn wait_three_holders(&self) {
        let client = Client::new([self.0.url()]).unwrap();
        let name = "default".parse().unwrap();
        wait_for("three holders", || {
            client
                .placement(&name)
                .is_ok_and(|placement| placement.holders == 3 && placement.ready.len() == 3)
        });
    }
}

fn join(token: &str) -> [&str; 3] {
    ["up", "--join", token]
}

#[test]
fn invited_nodes_get_the_data_restart_and_outlive_the_founder() {
    let mut first = Host::started(&["up"]);
    first.run(&["put", "/a", "b"]);
    let token = first.run(&["invite"]);
    let mut second = Host::started(&join(&token));
    let mut third = Host::new();
    let file = third.0.path("token");
    fs::write(&file, second.run(&["invite"]) + "\r\n").unwrap();
    third.start(&["up", "--fleet-join-file", "token"]);
    third.wait_three_holders();
    assert!(!(first.0.log() + &second.0.log()).contains(&token));

    for host in [&mut first, &mut second, &mut third] {
        host.0.kill();
    }
    fs::remove_file(file).unwrap();
    second.spawn(&join(&token));
    third.start(&["up", "--fleet-join-file", "token"]);
    wait_for("a put to succeed", || {
        third.output(&["put", "/c", "d"]).status.success()
    });
    assert_eq!(second.run(&["get", "/a"]), "b");

    let data = first.data();
    first.start(&["run", "--data-dir", data.to_str().unwrap()]);
    assert_eq!(first.run(&["get", "/c"]), "d");
    assert_eq!(first.members().1, 3);
}

#[test]
fn bad_tokens_are_refused_with_their_reason_and_change_nothing() {
    let first = Host::started(&["up"]);
    let expired = first.run(&["invite", "--ttl", "1ms"]);
    let [used, revoked, piped, good] = [(); 4].map(|()| first.run(&["invite"]));
    let second = Host::started(&join(&used));
    second.run(&["invite", "revoke", &revoked]);
    let done = harness::output(&mut second.0.cli(&["invite", "revoke", "-"]), &piped);
    assert!(done.status.success(), "{done:?}");
    let done = harness::output(&mut second.0.cli(&["subscribe", "-"]), &good);
    assert!(String::from_utf8_lossy(&done.stderr).contains("an invitation to a fleet"));
    let mut wrong: hoarder::join::Token = good.parse().unwrap();
    wrong.secret.0[0] ^= 1;

    let before = first.run(&["invite", "list"]);
    let states: Vec<_> = before
        .lines()
        .filter_map(|line| line.split(' ').nth(2))
        .collect();
    assert_eq!(states, ["expired", "used", "revoked", "revoked", "active"]);
    let mut joiner = Host::new();
    for (token, reason) in [
        ("hello", "not an invitation"),
        (&good[..60], "truncated or mistyped"),
        (&wrong.reveal(), "not a known invitation"),
        (&expired, "has expired"),
        (&used, "already used"),
        (&revoked, "was revoked"),
        (&piped, "was revoked"),
    ] {
        joiner.assert_refused(&join(token), reason);
        assert!(!joiner.0.log().contains(token));
    }
    let mut founder = Host::started(&["up"]);
    founder.0.kill();
    founder.assert_refused(&join(&good), "already belongs to a fleet");
    assert_eq!(first.run(&["invite", "list"]), before);
    assert_eq!(first.members().1, 2);
    joiner.start(&join(&good));
}

#[test]
fn replica_keeps_its_name_when_it_joins_again() {
    let first = Host::started(&["up"]);
    let invite = || first.run(&["invite", "--replica", "default"]);
    let mut till = Host::started(&["up", "--join", &invite(), "--fleet-name", "till-2"]);
    till.0.stop();
    till.start(&join(&invite()));
    let replicas = first.run(&["replicas", "--json"]);
    assert!(replicas.contains("\"till-2\""), "{replicas}");
}

#[test]
fn invalid_name_of_a_site_gets_a_suggestion() {
    let first = Host::started(&["up"]);
    let refused = first.output(&["invite", "--replica", "default", "--site", "Büro"]);
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(error.contains("Buero"), "{error}");
    assert_eq!(refused.status.code(), Some(2));
}

#[test]
fn joiner_that_cannot_reach_the_issuer_says_from_where_the_invitation_works() {
    let mut first = Host::started(&["up"]);
    let token = first.run(&["invite"]);
    first.0.stop();
    let mut joiner = Host::new();
    joiner.spawn(&join(&token));
    joiner.0.wait_log("works only on the member's machine");
}

#[test]
fn invitation_in_a_path_is_in_no_log_and_no_error() {
    let mut first = Host::started(&["up"]);
    let token = first.run(&["invite"]);
    let start = &token[..30];
    for route in ["fleet/invitations", "invitations", "tokens"] {
        let path = format!("/v1/{route}/{token}");
        let response = first.0.request("DELETE", &path, String::new()).unwrap();
        assert!(response.status >= 400, "{response:?}");
        assert!(!response.text().contains(start), "{response:?}");
    }
    first.0.stop();
    assert!(!first.0.log().contains(start));
}

#[test]
fn racing_joiners_cannot_exceed_the_uses_of_a_token() {
    let first = Host::started(&["up"]);
    let token = first.run(&["invite", "--uses", "2"]);
    let mut joiners = [(); 4].map(|()| Host::new());
    for joiner in &mut joiners {
        joiner.spawn(&join(&token));
    }
    for joiner in &mut joiners {
        wait_for("the join to end", || {
            joiner.0.exit_status().is_some() || joiner.0.get("/healthz").is_some()
        });
    }
    let refused = joiners
        .iter()
        .filter(|host| host.0.log().contains("already used"));
    assert_eq!((refused.count(), first.members().1), (2, 3));
}

#[test]
fn join_killed_at_any_point_can_be_repeated_while_the_fleet_serves() {
    let mut first = Host::started(&["up"]);
    let mut second = Host::started(&join(&first.run(&["invite"])));
    let token = first.run(&["invite"]);
    let mut third = Host::new();
    for (file, lose_response) in [
        ("identity.key", false),
        ("fleet.roster", true),
        ("fleet.state", false),
    ] {
        third.spawn(&join(&token));
        wait_for("the file to be written", || {
            third.data().join(file).exists()
        });
        third.0.kill();
        if lose_response {
            let identity = fs::read(third.data().join("identity.key")).unwrap();
            fs::remove_dir_all(third.data()).unwrap();
            fs::create_dir(third.data()).unwrap();
            fs::write(third.data().join("identity.key"), identity).unwrap();
        }
        first.run(&["put", "/last", file]);
        second.run(&["db", "create", &file.replace('.', "-")]);
    }
    third.start(&join(&token));
    assert_eq!(third.run(&["get", "/last"]), "fleet.state");
    for host in [&mut first, &mut second] {
        wait_for("the expected members", || host.members() == (3, 3));
    }
}

#[test]
fn identical_nodes_form_one_fleet_with_extra_and_wiped_nodes() {
    let mut hosts = [(); 4].map(|()| Host::new());
    let seeds = hosts[..3]
        .iter()
        .map(|host| format!("localhost:{}", host.0.peer));
    let seeds = seeds.collect::<Vec<_>>().join(",");
    hosts[0].form(SECRET, &seeds);
    hosts[1].form("another-secret-altogether", &seeds);
    wait_for("a log message", || {
        hosts[1].0.log().contains("different fleet.secret")
    });
    hosts[1].0.stop();

    for host in hosts[1..].iter_mut().rev() {
        host.form(SECRET, &seeds);
    }
    for host in &mut hosts {
        host.0.wait_ready();
        wait_for("the expected members", || host.members() == (4, 4));
        assert!(!host.0.log().contains(SECRET));
    }
    hosts[3].wait_three_holders();
    hosts[3].run(&["put", "/a", "b"]);

    let [wiped, others @ ..] = &mut hosts;
    // The new node recognizes its predecessor by the addresses that the other members have saved.
    let address = format!("/tcp/{}/", wiped.0.peer);
    for other in others {
        wait_for("the address to be saved", || {
            fs::read_to_string(other.data().join("peers")).is_ok_and(|it| it.contains(&address))
        });
    }
    wiped.0.kill();
    fs::remove_dir_all(wiped.data()).unwrap();
    wiped.form(SECRET, &seeds);
    wiped.0.wait_ready();
    assert_eq!(wiped.run(&["get", "/a"]), "b");
    wait_for("the expected members", || wiped.members() == (4, 4));
}

#[test]
fn incomplete_or_conflicting_settings_are_rejected() {
    let mut host = Host::new();
    for (flags, reason) in [
        ("--fleet-expect 3", "fleet.secret = (not set)"),
        ("--fleet-secret short", "at least 16 bytes"),
        ("--join x --single", "set only one"),
        ("--fleet-join-file absent", "cannot be read"),
    ] {
        let args: Vec<_> = ["up"].into_iter().chain(flags.split(' ')).collect();
        host.assert_refused(&args, reason);
    }
    assert!(!host.data().exists());
}
