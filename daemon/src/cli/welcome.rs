//! What `peer`, `up` and `run` tell the person who starts a node.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::Duration;

use super::failure::Failure;
use super::output::escape;
use super::server_flags::{default_server, private_node};
use crate::config::Mode;
use crate::rendezvous::TOKEN;
use crate::run::{Daemon, LocalAccess, local_url};

/// A start passes through unhealthy states, which are worth a warning only if they last this long.
const SETTLING: Duration = Duration::from_secs(15);

const OPEN_ACCESS: &str = "every user of this machine can read, change and share this peer's data; to keep the others out, restart it with --private";

/// Logs who has access, unless the greeting says it.
pub(super) fn log_access(daemon: &Daemon) {
    if daemon.local_access == LocalAccess::NewlyOpen && !std::io::stdout().is_terminal() {
        tracing::info!("{OPEN_ACCESS}");
    }
}

/// The next steps, if standard output is a terminal.
pub(super) fn greeting(daemon: &Daemon, mode: Mode) -> String {
    let node = daemon.node();
    if !std::io::stdout().is_terminal() {
        return String::new();
    }
    let url = local_url(&daemon.url());
    let server = if url == default_server() {
        String::new()
    } else {
        format!(" --server {url}")
    };
    let data = escape(&node.data_dir().display().to_string());
    let (console, access) = match daemon.local_access {
        LocalAccess::Private if private_node(&url).is_some() => (
            format!("kvdb console{server}"),
            Some(format!(
                "only you, at {url}; programs need the token in {data}/{TOKEN}"
            )),
        ),
        LocalAccess::Private => (
            format!("kvdb console{server}"),
            Some(format!(
                "only you; the CLI finds the token if you set KVDB_DATA_DIR={data}"
            )),
        ),
        LocalAccess::NewlyOpen => (format!("{url}/ui"), Some(OPEN_ACCESS.to_owned())),
        LocalAccess::Other => (format!("{url}/ui"), None),
    };
    let mut text = format!("\n  Data      {data}\n  Console   {console}\n");
    text.extend(access.map(|access| format!("  Access    {access}\n")));
    text.extend(
        daemon
            .redis_address()
            .map(|address| format!("  Redis     {address}\n")),
    );
    text.extend(["  Next      kvdb put /hello world", &server, "\n"]);
    if hoarder::join::Enrollment::exists(node.data_dir()) {
        text.extend(["  Add nodes kvdb invite", &server, "\n"]);
    } else if mode == Mode::Peer && node.streams().is_some() {
        text.extend(["  Share     kvdb share NAME", &server, "\n"]);
        text.extend(["  Or join   kvdb subscribe TICKET", &server, "\n"]);
    }
    text + "\n"
}

/// Warns later if the node has not become healthy.
pub(super) fn warn_if_unhealthy(node: kvdb::Node) {
    tokio::spawn(async move {
        tokio::time::sleep(SETTLING).await;
        if let Some(first) = node.health().conditions.first() {
            tracing::warn!(
                reason = first.reason.as_str(),
                "{}; see `kvdb status`",
                first.message
            );
        }
    });
}

/// Replaces a startup failure if its real cause is that the node already runs.
pub(super) fn or_already_running(failure: Failure, data_dir: &Path) -> Failure {
    if hoarder::internal::is_running(data_dir) {
        return Failure::retry(format!(
            "a node is already running in {}; see `kvdb status`, or give a second node its own --data-dir, --http-listen and --p2p-listen",
            data_dir.display()
        ));
    }
    failure
}
