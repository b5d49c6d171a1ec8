//! The `batch` command.

use std::fs::File;
use std::io::Read;

use super::args::BatchArgs;
use super::failure::Failure;
use super::output::print_json;
use crate::limits::MAX_BATCH_BODY_BYTES;

/// `kvdb batch`
pub(super) fn batch(args: &BatchArgs) -> Result<(), Failure> {
    let input: Box<dyn Read> = if args.file.as_os_str() == "-" {
        Box::new(std::io::stdin().lock())
    } else {
        let opened = File::open(&args.file);
        Box::new(opened.map_err(|error| {
            Failure::bad_input(format!("cannot read {}: {error}", args.file.display()))
        })?)
    };
    let mut ops = Vec::new();
    let read = input
        .take(MAX_BATCH_BODY_BYTES as u64 + 1)
        .read_to_end(&mut ops);
    read.map_err(|error| Failure::bad_input(format!("cannot read the ops: {error}")))?;
    if ops.len() > MAX_BATCH_BODY_BYTES {
        return Err(Failure::bad_input(format!(
            "the ops exceed the limit of {MAX_BATCH_BODY_BYTES} bytes; split the batch"
        )));
    }
    let id = args.request.id();
    let options = args.write.options(Some(id.clone()));
    let written = args.client.database()?.apply_lines(&ops, &options);
    print_json(&written.map_err(|error| Failure::from(error).of_request(&id))?)
}
