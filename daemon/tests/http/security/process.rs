//! SIGHUP and the audit log, which need a daemon in its own process.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::{User, assert_ends_unauthorized, open_stream, read_until};
use crate::support::command;

pub(super) struct Process {
    pub(super) url: String,
    child: Child,
    directory: PathBuf,
}

impl Process {
    pub(super) fn start(directory: &Path, settings: &str) -> Self {
        std::fs::write(directory.join("kvdb.toml"), settings).unwrap();
        let line = "run --config kvdb.toml --data-dir data --databases d --p2p-enabled false --http-listen 127.0.0.1:0";
        let mut child = command(&line.split(' ').collect::<Vec<_>>())
            .current_dir(directory)
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(directory.join("log")).unwrap())
            .spawn()
            .unwrap();
        let ready = BufReader::new(child.stdout.take().unwrap()).lines().next();
        let url = ready.unwrap().unwrap().split(' ').nth(1).unwrap().into();
        Self {
            url,
            child,
            directory: directory.into(),
        }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("log")).unwrap()
    }

    /// Replaces the configuration file, sends SIGHUP and waits for a log message.
    pub(super) fn reload(&self, settings: &str, expected: &str) {
        let (seen, deadline) = (self.log().len(), Instant::now() + Duration::from_secs(30));
        std::fs::write(self.directory.join("kvdb.toml"), settings).unwrap();
        kill_process(Pid::from_child(&self.child), Signal::HUP).unwrap();
        while !self.log()[seen..].contains(expected) {
            assert!(Instant::now() < deadline, "{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop((self.child.kill(), self.child.wait()));
    }
}

#[test]
fn reload_replaces_tokens_and_log_level_and_never_opens_the_api() {
    let directory = tempfile::tempdir().unwrap();
    let token = |name: &str, scope: &str| {
        format!("[[http.tokens]]\ntoken = '{name:-<16}'\nscopes = ['{scope}']\n")
    };
    let names = ["removed", "changed", "kept"];
    let node = Process::start(
        directory.path(),
        &names.map(|name| token(name, "read")).concat(),
    );
    let users = names.map(|name| User::new(&node.url, &format!("{name:-<16}")));
    let [removed, changed, kept] = users
        .each_ref()
        .map(|user| open_stream(&user.client(), "watch"));
    let next = format!(
        "log = 'info,daemon=debug'\n{}{}",
        token("kept", "read"),
        token("changed", "write")
    );

    node.reload(&format!("typo = 1\n{next}"), "keeping the previous");
    users[0].check("GET", "list", 200);
    assert!(!node.log().contains("DEBUG"));

    node.reload(&next, "reloaded");
    users[1].check("PUT", "keys/after", 200);
    assert_ends_unauthorized(removed);
    assert_ends_unauthorized(changed);
    assert!(read_until(kept, "/after").contains("/after"));
    assert!(node.log().contains("DEBUG"));

    node.reload("", "reloaded");
    users[2].check("GET", "list", 401);
    User::new(&node.url, "").check("GET", "list", 401);
}

#[test]
fn require_tokens_closes_a_node_that_has_none() {
    let directory = tempfile::tempdir().unwrap();
    let node = Process::start(directory.path(), "http.require_tokens = true");
    User::new(&node.url, "").check("GET", "/v1/status", 401);
}

#[test]
fn admin_requests_are_logged_with_the_token_name_and_without_secrets_or_keys() {
    let directory = tempfile::tempdir().unwrap();
    let node = Process::start(directory.path(), "");
    let root = User::root(&node.url);
    let tenant = root.create_tenant();
    tenant.check("PUT", "keys/a/private", 200);
    tenant.check("POST", "purge?key=/a/private", 403);
    let log = node.log();
    let audit: Vec<_> = log
        .lines()
        .filter_map(|line| line.split("admin request ").nth(1))
        .collect();
    assert_eq!(
        audit,
        [
            r#"token="(anonymous)" action="create_token" method="POST" path="/v1/tokens/root" status="200""#,
            r#"token="root" action="create_token" method="POST" path="/v1/tokens/tenant" status="200""#,
            r#"token="tenant" action="purge" method="POST" path="/v1/databases/d/purge" status="403""#,
        ]
    );
    for hidden in [&root.secret, &tenant.secret, "/a/private"] {
        assert!(!log.contains(hidden), "{log}");
    }
}
