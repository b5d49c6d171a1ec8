//! SIGHUP and the audit log, which need a daemon in its own process.

use std::path::{Path, PathBuf};

use harness::Signal;

use super::{User, assert_ends_unauthorized, open_stream, read_until};
use crate::process::Running;
use crate::support::{command, until};

/// A daemon that reads `kvdb.toml` in a directory.
pub(super) struct Reloadable {
    pub(super) url: String,
    pub(super) running: Running,
    config: PathBuf,
}

impl Reloadable {
    pub(super) fn start(directory: &Path, settings: &str) -> Self {
        Self::start_as("run --p2p-enabled false", directory, settings)
    }

    /// Starts it with this command and its flags.
    pub(super) fn start_as(verb: &str, directory: &Path, settings: &str) -> Self {
        let config = directory.join("kvdb.toml");
        std::fs::write(&config, settings).unwrap();
        let line = format!(
            "{verb} --config kvdb.toml --data-dir data --databases d --http-listen 127.0.0.1:0"
        );
        let running =
            Running::spawn(command(&line.split(' ').collect::<Vec<_>>()).current_dir(directory));
        let url = running.url.clone();
        Self {
            url,
            running,
            config,
        }
    }

    /// Replaces the configuration file, sends SIGHUP and waits for a log message.
    pub(super) fn reload(&self, settings: &str, expected: &str) {
        let seen = self.running.log().len();
        std::fs::write(&self.config, settings).unwrap();
        self.running.process.signal(Signal::HUP);
        until(|| self.running.log(), |log| log[seen..].contains(expected));
    }
}

#[test]
fn reload_replaces_tokens_and_log_level_and_never_opens_the_api() {
    let directory = tempfile::tempdir().unwrap();
    let token = |name: &str, scope: &str| {
        format!("[[http.tokens]]\ntoken = '{name:-<16}'\nscopes = ['{scope}']\n")
    };
    let names = ["removed", "changed", "kept"];
    let node = Reloadable::start(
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
    assert!(!node.running.log().contains("DEBUG"));

    node.reload(&next, "reloaded");
    users[1].check("PUT", "keys/after", 200);
    assert_ends_unauthorized(removed);
    assert_ends_unauthorized(changed);
    assert!(read_until(kept, "/after").contains("/after"));
    node.running.log_with("DEBUG");

    node.reload("", "reloaded");
    users[2].check("GET", "list", 401);
    User::new(&node.url, "").check("GET", "list", 401);
}

#[test]
fn require_tokens_closes_a_node_that_has_none() {
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start(directory.path(), "http.require_tokens = true");
    User::new(&node.url, "").check("GET", "/v1/status", 401);
}

#[test]
fn admin_requests_are_logged_with_the_token_name_and_without_secrets_or_keys() {
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start(directory.path(), "");
    let root = User::root(&node.url);
    let tenant = root.create_tenant();
    tenant.check("PUT", "keys/a/private", 200);
    tenant.check("POST", "purge?key=/a/private", 403);
    let log = node.running.log_with(r#"action="purge""#);
    let audit: Vec<_> = log
        .lines()
        .filter_map(|line| line.split("admin request ").nth(1))
        .map(|line| line.split_once(" client=127.0.0.1:").unwrap().0)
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

#[test]
fn secrets_in_paths_are_hidden_and_failed_authentication_is_logged() {
    let directory = tempfile::tempdir().unwrap();
    let node = Reloadable::start(directory.path(), "");
    let root = User::root(&node.url);
    let tenant = root.create_tenant();
    let path = format!("/v1/tokens/{}", tenant.secret);
    root.check("DELETE", &path, 200);
    let again = root.check("DELETE", &path, 404).text();
    tenant.check("DELETE", &path, 401);
    let log = node
        .running
        .log_with("authentication failed client=127.0.0.1:");
    assert!(!(log + &again).contains(&tenant.secret));
}
