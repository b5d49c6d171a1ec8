//! The `compact` command.

use clap::Args;
use kvdb_client::CompactOptions;
use kvdb_client::api::Compacted;

use super::failure::Failure;
use super::output::{fields, is_terminal, note, print};
use super::progress::Progress;
use super::server_flags::ClientArgs;
use super::table::{Count, Size};

#[derive(Args)]
pub(super) struct CompactArgs {
    /// Keep history younger than this [default: the node's setting]
    #[arg(long, value_name = "SECONDS")]
    min_age_seconds: Option<u32>,
    /// Keep at most this many bytes of history [default: the node's setting]
    #[arg(long, value_name = "BYTES")]
    max_bytes: Option<u64>,
    /// Also discard history that no other node has; nodes that join later need a snapshot. Ignored in a site, and among a fleet's members
    #[arg(long)]
    alone: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb compact`
pub(super) fn compact(args: &CompactArgs) -> Result<(), Failure> {
    args.client.server.one()?;
    let mut options = CompactOptions::default();
    options.alone = args.alone;
    options.min_age_seconds = args.min_age_seconds;
    options.max_bytes = args.max_bytes;
    let progress = Progress::items("compacting", "blocks");
    let done = args
        .client
        .database()?
        .compact(&options, progress.callback())?;
    if let Some(cause) = why_all_is_kept(args, &done) {
        note(format!("nothing was discarded: {cause}"));
    }
    if is_terminal() {
        return print(format!(
            "discarded {} blocks ({}); {} of history remains, {} of it under-replicated",
            Count(done.blocks),
            Size(done.bytes),
            Size(done.history_bytes),
            Size(done.unsafe_bytes)
        ));
    }
    print(fields!(done => blocks, bytes, history_bytes, unsafe_bytes, log_floor))
}

/// Why a compaction has left all the history, if the counts and flags show that.
fn why_all_is_kept(args: &CompactArgs, done: &Compacted) -> Option<&'static str> {
    if done.blocks > 0 || done.history_bytes == 0 {
        return None;
    }
    if done.unsafe_bytes < done.history_bytes {
        let keeps_recent = args.min_age_seconds != Some(0) && args.max_bytes != Some(0);
        return keeps_recent
            .then_some("recent history is kept; to discard it too, pass --min-age-seconds 0");
    }
    let is_standalone = || {
        let status = args
            .client
            .server
            .client()
            .ok()
            .and_then(|client| client.status().ok());
        status.is_some_and(|status| status.fleet.is_none() && status.replica.is_none())
    };
    Some(if args.alone {
        "too few other nodes have this history, and a member or a site's replica ignores --alone; let the other nodes sync"
    } else if is_standalone() {
        "too few other nodes have this history; let the peers sync, or pass --alone"
    } else {
        "too few other nodes have this history; let the other nodes sync"
    })
}
