//! The `compact` command.

use kvdb_client::CompactOptions;

use super::args::CompactArgs;
use super::failure::Failure;
use super::output::{fields, is_terminal, print};
use super::progress::Progress;
use super::table::{Count, Size};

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
