//! The `wait` command.

use std::time::{Duration, Instant};

use clap::Args;
use kvdb::{DatabaseName, Dot};
use kvdb_client::ClientError;
use kvdb_client::api::internal::ReplicaProgress;

use super::durations::duration;
use super::failure::Failure;
use super::output::{is_terminal, print, print_lines};
use super::server_flags::{DEFAULT_DATABASE, ServerArgs};
use crate::limits::MAX_WAIT_MS;
use crate::problem::Code;

const MAX_WAIT: Duration = Duration::from_millis(MAX_WAIT_MS);
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(super) struct WaitArgs {
    /// The dot to wait for, as printed by `put --json` or `get --json` [default: on an edge replica, all its writes; on a standalone peer, its own and those of the other peers]
    pub(super) dot: Option<Dot>,
    /// Instead of a dot, wait until this peer has all of the node's current writes on disk
    #[arg(long, value_name = "PEER", conflicts_with_all = ["dot", "holders"])]
    pub(super) peer: Option<String>,
    /// Number of nodes that must have the write on disk
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) holders: Option<u32>,
    /// How long to wait
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "5s")]
    pub(super) wait: Duration,
    /// The database [default: `default`, or on a standalone peer without a dot all shared ones]
    #[arg(long, env = "KVDB_DB", value_name = "NAME")]
    pub(super) db: Option<DatabaseName>,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

/// `kvdb wait`
pub(super) fn wait(args: &WaitArgs) -> Result<(), Failure> {
    let name = args.db.clone().map_or_else(default_database, Ok)?;
    let database = args.server.client()?.database(&name);
    let waited = match (&args.peer, args.dot) {
        (Some(peer), _) => {
            args.server.one()?;
            in_steps(args.wait, |time| database.wait_for_peer(peer, time))?
        }
        (None, Some(dot)) => {
            in_steps(args.wait, |time| database.wait_for(dot, args.holders, time))?
        }
        (None, None) if args.holders.is_none() => return wait_for_all(args),
        (None, None) => {
            return Err(Failure::bad_input(
                "--holders counts the copies of one write; give its dot, which `kvdb put --json` prints",
            ));
        }
    };
    print_lines(waited.holders.unwrap_or_default())
}

pub(super) fn default_database() -> Result<DatabaseName, Failure> {
    DEFAULT_DATABASE.parse().map_err(Failure::bad_input)
}

fn wait_for_all(args: &WaitArgs) -> Result<(), Failure> {
    // Another replica's response would say nothing about this one.
    let client = args.server.one()?.client()?;
    let began = Instant::now();
    let path = |time: Duration| format!("/v1/replica/wait?timeout_ms={}", time.as_millis());
    match in_steps(args.wait, |time| {
        client.get_json::<ReplicaProgress>(&path(time))
    }) {
        Ok(_) if is_terminal() => print("OK (the fleet has confirmed all writes)"),
        Ok(_) => Ok(()),
        Err(error) if error.code() == Some(Code::NoFleet) => {
            super::groups::wait(args, args.wait.saturating_sub(began.elapsed()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Splits a wait into requests that keep to the server's limit, and outlasts every retryable error.
pub(super) fn in_steps<T>(
    timeout: Duration,
    request: impl Fn(Duration) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let began = Instant::now();
    let mut left = timeout;
    loop {
        match request(left.min(MAX_WAIT)) {
            Err(error) if error.retry && began.elapsed() + RETRY_DELAY < timeout => {
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
        left = timeout.saturating_sub(began.elapsed());
    }
}
