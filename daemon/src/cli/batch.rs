//! The `batch` command.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use kvdb_client::api::internal::BatchRequest;

use super::failure::Failure;
use super::input::read_bounded;
use super::output::{is_terminal, print_json, print_lines};
use super::server_flags::ClientArgs;
use super::write_flags::{RequestArgs, WriteArgs};
use crate::limits::MAX_BATCH_BODY_BYTES;

#[derive(Args)]
pub(super) struct BatchArgs {
    /// The file with the ops; `-` is standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb batch`
pub(super) fn batch(args: &BatchArgs) -> Result<(), Failure> {
    let ops = read_bounded(&args.file, MAX_BATCH_BODY_BYTES, "the ops")?;
    if ops.len() > MAX_BATCH_BODY_BYTES {
        return Err(Failure::bad_input(format!(
            "the ops exceed the limit of {MAX_BATCH_BODY_BYTES} bytes; split the batch"
        )));
    }
    let ops = ops.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&ops);
    let lines = if ops.trim_ascii_start().starts_with(b"[") {
        BatchRequest::read_array(ops)?.to_lines()?
    } else {
        ops.to_vec()
    };
    let id = args.request.begin();
    let options = args.write.options(Some(id.clone()));
    let writer = args.request.writer(&args.client.database()?);
    let written = writer.apply_lines(&lines, &options);
    let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
    if !is_terminal() {
        return print_json(&written);
    }
    let mut counts = BTreeMap::<_, usize>::new();
    for outcome in written.ops.iter().flatten() {
        *counts.entry(outcome).or_default() += 1;
    }
    print_lines(
        counts
            .iter()
            .map(|(outcome, count)| format!("{count} {outcome}")),
    )?;
    super::key::show(&written, false)
}
