//! The process that attaches an application to the peer that [another of its processes](super::owners) has started.

use std::sync::Arc;

use kvdb_client::Client;
use kvdb_client::api::DatabaseSettings;
use kvdb_client::local::LocalNode;
use sha2::{Digest as _, Sha256};

use super::failure::Failure;
use super::output::print_bytes;
use super::owner::StopRequests;
use super::owners::{Share, Terms};
use crate::config::DaemonConfig;

/// Prints `attached URL TOKEN`, and runs until the owner releases the peer, or the node exits.
pub(super) fn run(
    share: Share,
    node: &LocalNode,
    config: &DaemonConfig,
    wanted: &Terms,
) -> Result<(), Failure> {
    let failed = |error| Failure::retry(format!("cannot attach to the running peer: {error}"));
    check_agreement(&share.terms().map_err(failed)?, wanted)?;
    let token = node.token.as_deref().unwrap_or_default();
    let client = Client::new([node.url.clone()])?.with_token(token);
    for name in &config.base.databases {
        client.database(name).create(&DatabaseSettings::default())?;
    }
    let share = Arc::new(share);
    let (exit, exited) = tokio::sync::oneshot::channel();
    let watched = Arc::clone(&share);
    let thread = std::thread::Builder::new().spawn(move || exit.send(watched.wait_for_exit()));
    thread.map_err(failed)?;
    super::serve::runtime()?.block_on(async {
        let mut stops = StopRequests::listen(true, None).map_err(failed)?;
        print_bytes(format!("attached {} {token}\n", node.url).as_bytes())?;
        tokio::select! {
            () = stops.next() => share.detach().map_err(failed),
            _ = exited => Err(Failure::retry("the peer's node, which another process had started, has exited")),
        }
    })
}

/// A process that gives no settings takes those of the node. The durability is always compared, since it could weaken a write in silence.
fn check_agreement(running: &Terms, wanted: &Terms) -> Result<(), Failure> {
    if running.durability != wanted.durability {
        return Err(Failure::bad_input(format!(
            "another process runs this peer with the durability {}, not {}; give all processes the same durability",
            running.durability, wanted.durability
        )));
    }
    if !wanted.settings.is_empty() && running.settings != wanted.settings {
        return Err(Failure::bad_input(
            "another process runs this peer with other settings; give all processes the same settings, or stop that process",
        ));
    }
    Ok(())
}

/// The terms of a process with this configuration, which includes the text `settings` from its owner.
pub(super) fn terms(config: &DaemonConfig, settings: Option<&str>) -> Terms {
    let durability = match config.durability {
        Some(barrier) => format!("{barrier:?}"),
        None => format!("{:?}", config.base.node.durability),
    };
    let settings = settings.filter(|text| !text.is_empty());
    Terms {
        durability: durability.to_lowercase(),
        settings: settings.map_or_default(|text| hex::encode(Sha256::digest(text))),
    }
}
