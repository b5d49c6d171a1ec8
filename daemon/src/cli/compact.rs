//! The `compact` command.

use clap::Args;
use kvdb_client::CompactOptions;

use super::failure::Failure;
use super::output::{fields, is_terminal, print};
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
