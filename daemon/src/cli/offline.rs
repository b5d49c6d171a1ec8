//! The `db move` command, which works on the directories of a stopped node.

use std::io::{IsTerminal as _, Write as _};
use std::ops::ControlFlow;
use std::path::PathBuf;

use clap::Args;
use kvdb::store::StoreOpenError;
use kvdb::{DatabaseName, MoveError, MoveStep, OpenError, move_database as move_it};

use super::failure::{Exit, Failure};
use super::output::print_bytes;
use super::serve::{RunArgs, configuration};

#[derive(Args)]
pub(super) struct MoveArgs {
    /// The database
    name: DatabaseName,
    /// One of the node's data directories
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    #[command(flatten)]
    run: RunArgs,
}

/// `kvdb db move`
pub(super) fn move_database(args: &MoveArgs) -> Result<(), Failure> {
    if args.run.check {
        return configuration(args.run.clone()).map(drop);
    }
    let config = configuration(args.run.clone())?.base;
    let shown = std::io::stderr().is_terminal();
    let mut step = |at: MoveStep| {
        if shown {
            // For eyes only.
            drop(writeln!(std::io::stderr(), "kvdb: {at:?}"));
        }
        ControlFlow::Continue(())
    };
    let moved = move_it(&config.node, &args.name, &args.to, &mut step).map_err(failure)?;
    let from = moved.from.display();
    let to = args.to.display();
    let name = &args.name;
    let bytes = moved.bytes;
    let line = format!("database {name} moved from {from} to {to} bytes={bytes}\n");
    print_bytes(line.as_bytes())
}

fn failure(error: MoveError) -> Failure {
    let exit = match &error {
        MoveError::NotFound(_) => Exit::Absent,
        MoveError::Open(OpenError::Store(StoreOpenError::Locked { .. }))
        | MoveError::Unavailable { .. }
        | MoveError::Store(_) => Exit::Retry,
        _ => Exit::BadInput,
    };
    Failure::new(exit, error)
}
