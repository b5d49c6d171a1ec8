//! The command line.
//!
//! Exit codes: 0 success; 1 not found or condition failed; 2 invalid input; 3 unavailable, retry; 4 the write may exist. Errors
//! are printed as one line on standard error.

mod args;
mod attach;
mod backup;
mod batch;
mod car;
mod compact;
mod console;
mod counter;
mod dag;
mod database;
mod durations;
mod export;
mod exposed;
mod failure;
mod file;
mod fleet;
mod groups;
mod health;
mod help;
mod hints;
mod import;
mod input;
mod invite;
mod key;
mod lint;
mod list;
mod lock;
mod manual;
mod names;
mod node;
mod offline;
mod output;
mod own_node;
mod owner;
mod owners;
mod partitions;
mod pattern_watch;
mod progress;
mod purge;
mod quarantine;
mod read_flags;
mod recover;
mod relay;
mod reload;
mod repeat;
mod replicas;
mod resolve;
mod salvage;
mod serve;
mod server_flags;
mod shell;
mod siblings;
mod status;
mod stored;
mod stored_backup;
mod table;
mod test_cluster;
mod tls;
mod token;
mod transfers;
mod trash;
mod tree;
mod undo;
mod undo_advice;
mod usage;
mod verify;
mod wait;
mod watch;
mod welcome;
mod write_flags;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
use clap::{CommandFactory as _, FromArgMatches as _};

use args::{Cli, Command};
use failure::{Exit, Failure};

/// Runs a command line.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = args.into_iter().collect();
    kvdb_platform::process::with_main_stack(|| run(args))
        .unwrap_or_else(|error| report(&Failure::retry(format!("cannot start threads: {error}"))))
}

fn run(args: Vec<OsString>) -> ExitCode {
    let root = help::pages(Cli::command());
    let (root, args) = usage::move_leading_flags(root, args);
    let matches = root.try_get_matches_from(&args);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) if !error.use_stderr() => {
            drop(error.print());
            return ExitCode::SUCCESS;
        }
        Err(error)
            if error.kind() == DisplayHelpOnMissingArgumentOrSubcommand
                && output::is_terminal() =>
        {
            drop(error.print());
            return Exit::BadInput.into();
        }
        Err(error) => return report(&Failure::bad_input(usage::explain(&error, &args))),
    };
    execute(cli.command).unwrap_or_else(|failure| report(&failure))
}

fn execute(command: Command) -> Result<ExitCode, Failure> {
    match command {
        Command::Init(args) => serve::init(&args),
        Command::Run(args) => serve::run(*args),
        Command::Relay(args) => relay::run(&args),
        Command::Peer(args) => serve::peer(*args),
        Command::Share(args) => groups::share(&args),
        Command::Tickets(args) => groups::tickets(&args),
        Command::Subscribe(args) => groups::subscribe(&args),
        Command::Pause(args) => groups::pause(&args),
        Command::Unsubscribe(args) => groups::unsubscribe(&args),
        Command::Subscribers(args) => groups::subscribers(&args),
        Command::Up(args) => serve::up(*args),
        Command::Invite(args) => invite::invite(args),
        Command::Put(args) => key::put(&args),
        Command::Get(args) => key::get(&args),
        Command::Touch(args) => key::touch(&args),
        Command::Rm(args) if args.recursive => purge::rm_recursive(&args),
        Command::Rm(args) => key::rm(&args),
        Command::File(command) => file::file(&command),
        Command::Trash(args) => trash::trash(&args),
        Command::Undo(args) => undo::undo(&args),
        Command::Purge(args) => purge::purge(&args),
        Command::Ls(args) => list::ls(&args),
        Command::Tree(args) => tree::tree(&args),
        Command::Count(args) => list::count(&args),
        Command::Lint(args) => lint::lint(&args),
        Command::Watch(args) => watch::watch(&args),
        Command::Batch(args) => batch::batch(&args),
        Command::Counter(command) => counter::counter(command),
        Command::Lock(args) => return lock::lock(&args),
        Command::Siblings(args) => siblings::siblings(&args),
        Command::Resolve(args) => resolve::resolve(&args),
        Command::History(args) => dag::history(&args),
        Command::Heads(args) => dag::heads(&args),
        Command::Dag(command) => car::dag(command),
        Command::Conflicts(args) => list::conflicts(&args),
        Command::Status(args) => match &args.partitions {
            Some(name) => partitions::show(name, &args.show),
            None => status::status(&args.show),
        },
        Command::Console(args) => console::console(&args),
        Command::Peers(args) => match &args.known {
            Some(name) => quarantine::known_peers(name, args.forget.as_deref(), &args.show),
            None => node::peers(&args),
        },
        Command::Token(command) => token::token(command),
        Command::Backup(args) => backup::backup(&args),
        Command::Restore(args) => return backup::restore(&args),
        Command::Compact(args) => compact::compact(&args),
        Command::Salvage(args) => salvage::salvage(&args),
        Command::Quarantine(args) => quarantine::quarantine(&args),
        Command::KnownPeers(args) => {
            quarantine::known_peers(&args.name, args.forget.as_deref(), &args.show)
        }
        Command::Verify(args) => verify::verify(&args),
        Command::Drop(args) => database::drop_database(&args),
        Command::Db(args) => database::db(args),
        Command::Databases(args) => database::databases(&args),
        Command::Members(args) => fleet::members(&args),
        Command::Placement(args) => fleet::placement(&args),
        Command::Replicas(args) => replicas::replicas(&args),
        Command::Claims(args) => fleet::claims(&args),
        Command::Drain(args) => fleet::drain(&args),
        Command::Fleet(recover::FleetCommand::Recover(args)) => recover::recover(&args),
        Command::Wait(args) => wait::wait(&args),
        Command::Import(args) => import::import(&args),
        Command::Export(args) => export::export(&args),
        Command::TestCluster(args) => test_cluster::run(&args),
        Command::Completions { shell } => manual::completions(shell),
        Command::Man { directory } => manual::man(&directory),
    }?;
    Ok(ExitCode::SUCCESS)
}

fn unix_ms() -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

fn report(failure: &Failure) -> ExitCode {
    if failure.exit != Exit::Done && !failure.message.is_empty() {
        output::note_as(tracing::Level::ERROR, &failure.message);
    }
    failure.exit.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_two_commands_have_one_name() {
        fn check(command: &clap::Command) {
            let names = command
                .get_subcommands()
                .flat_map(|sub| std::iter::once(sub.get_name()).chain(sub.get_all_aliases()));
            let names: Vec<&str> = names.collect();
            assert_eq!(
                names.len(),
                names.iter().collect::<BTreeSet<_>>().len(),
                "{names:?}"
            );
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }
}
