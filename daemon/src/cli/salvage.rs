//! The `salvage` command.

use clap::Args;

use super::failure::Failure;
use super::output::{is_terminal, note, print_json, print_lines};
use super::server_flags::ShowArgs;
use super::table::{Size, Table};

#[derive(Args)]
pub(super) struct SalvageArgs {
    /// End the health condition of the file with this name or path; the file is kept
    #[arg(long, value_name = "FILE")]
    dismiss: Option<String>,
    #[command(flatten)]
    show: ShowArgs,
}

/// `kvdb salvage`
pub(super) fn salvage(args: &SalvageArgs) -> Result<(), Failure> {
    let client = args.show.server.one()?.client()?;
    let pending = match &args.dismiss {
        Some(file) => client.dismiss_salvage(file)?,
        None => client.salvage_files()?,
    };
    if args.show.json {
        return print_json(&pending);
    }
    if let Some(file) = &args.dismiss {
        note(format!(
            "dismissed {file}; it stays in `salvage/` until you delete it"
        ));
        return Ok(());
    }
    if !is_terminal() {
        let files = pending.files.iter();
        return print_lines(
            files.map(|file| format!("{}\t{}\t{}", file.database, file.bytes, file.path)),
        );
    }
    if pending.files.is_empty() {
        note("this node has no salvage files, or all are dismissed");
        return Ok(());
    }
    let mut table = Table::new(["DATABASE", ">SIZE", "FILE"]);
    for file in &pending.files {
        table.row([&file.database, &Size(file.bytes), &file.path])?;
    }
    table.flush()?;
    note(
        "`kvdb import FILE --db DATABASE` writes a file's values again; `kvdb salvage --dismiss FILE` ends its warning",
    );
    Ok(())
}
