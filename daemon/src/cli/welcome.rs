//! What `peer`, `up` and `run` tell the person who starts a node.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::Duration;

use super::failure::Failure;
use super::output::escape;
use super::own_node::default_server;
use crate::config::Mode;
use crate::http::local_url;
use crate::run::Daemon;

/// A start passes through unhealthy states, which are worth a warning only if they last this long.
const SETTLING: Duration = Duration::from_secs(15);

/// The next steps, if standard output is a terminal.
pub(super) fn greeting(daemon: &Daemon, mode: Mode) -> String {
    let node = daemon.node();
    if !std::io::stdout().is_terminal() {
        return String::new();
    }
    let url = local_url(&daemon.url());
    let server = if default_server().as_ref() == Some(&url) {
        String::new()
    } else {
        format!(" --server {url}")
    };
    let data = escape(&node.data_dir().display().to_string());
    let mut text = format!("\n  Data      {data}\n  Console   kvdb console{server}\n");
    text.extend(["  HTTP      ", &url, "\n"]);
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
