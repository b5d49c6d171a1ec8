//! Adapts the parser to the habits of other tools: flags before the command, and advice for a rejected command line.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Args as _, Command, CommandFactory as _};

use super::args::Cli;
use super::server_flags::ClientArgs;
use crate::service::groups::has_ticket;

const INVITATION_PREFIX: &str = "kvdb1_";
/// A rejected flag or value up to this length is no ticket or invitation, even one that has lost its prefix.
const MAX_SHOWN_BYTES: usize = 16;

/// Moves the flags that select a node and database behind the command. Like their variables, they are defaults: a command that
/// lacks one ignores it, and a later flag overrides it.
pub(super) fn move_leading_flags(
    root: Command,
    mut args: Vec<OsString>,
) -> (Command, Vec<OsString>) {
    let shared = ClientArgs::augment_args(Command::new("shared"));
    let mut leading = Vec::new();
    while let Some(word) = args.get(1).map(|arg| arg.to_string_lossy().into_owned()) {
        let (flag, length) = word
            .split_once('=')
            .map_or((word.as_str(), 2), |(flag, _)| (flag, 1));
        if !flags(&shared).any(|it| it == flag) || args.len() <= length {
            break;
        }
        leading.push((flag.to_owned(), args.drain(1..=length).collect::<Vec<_>>()));
    }
    if leading.is_empty() {
        return (root, args);
    }
    let (command, end) = named_command(&root, &args);
    leading.retain(|(flag, _)| flags(command).any(|it| it == *flag));
    args.splice(end..end, leading.into_iter().flat_map(|(_, words)| words));
    (root.args_override_self(true), args)
}

/// The innermost command that the arguments name, and the position of its first argument.
fn named_command<'a>(root: &'a Command, args: &[OsString]) -> (&'a Command, usize) {
    let mut command = root;
    let mut end = 1;
    while let Some(inner) = args.get(end).and_then(|it| command.find_subcommand(it)) {
        command = inner;
        end += 1;
    }
    (command, end)
}

fn flags(command: &Command) -> impl Iterator<Item = String> {
    let visible = command.get_arguments().filter(|it| !it.is_hide_set());
    visible
        .filter_map(Arg::get_long)
        .map(|it| format!("--{it}"))
}

/// The parser's error as one line. Clap quotes the argument that it rejects, which may be a secret or a piece of one.
pub(super) fn explain(error: &clap::Error, args: &[OsString]) -> String {
    let has_invitation = args.iter().any(|arg| is_invitation(&arg.to_string_lossy()));
    let is_secret = has_invitation
        || args.get(1).is_some_and(|it| it == "subscribe")
        || args.iter().any(|arg| has_ticket(&arg.to_string_lossy()));
    let problem = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        _ if !is_secret => return one_line(error, args),
        (ErrorKind::MissingRequiredArgument | ErrorKind::ArgumentConflict, _) => {
            return one_line(error, args);
        }
        (ErrorKind::InvalidSubcommand, _)
            if args
                .get(1)
                .and_then(|arg| foreign_command(arg.to_str()?))
                .is_some() =>
        {
            return one_line(error, args);
        }
        (ErrorKind::UnknownArgument, Some(word))
            if has_invitation && is_flag(&word.to_string()) =>
        {
            return one_line(error, args);
        }
        _ if is_harmless(error) => return one_line(error, args),
        (ErrorKind::ValueValidation | ErrorKind::InvalidValue, Some(argument)) => {
            format!("invalid value for '{argument}'")
        }
        _ => "unexpected argument".to_owned(),
    };
    if has_invitation {
        return format!(
            "{problem}, not shown because it may be an invitation; to join a fleet, run `KVDB_FLEET_JOIN=INVITATION kvdb up`"
        );
    }
    format!(
        "{problem}, not shown because it may be a ticket; a ticket is one word, see `kvdb subscribe --help`"
    )
}

/// Whether the error quotes only a mistyped flag or a short value.
fn is_harmless(error: &clap::Error) -> bool {
    let quoted = |kind| {
        let word = error.get(kind)?.to_string();
        (word.len() <= MAX_SHOWN_BYTES && !is_invitation(&word) && !has_ticket(&word))
            .then_some(word)
    };
    match error.kind() {
        ErrorKind::UnknownArgument => {
            quoted(ContextKind::InvalidArg).is_some_and(|word| is_flag(&word))
        }
        ErrorKind::ValueValidation | ErrorKind::InvalidValue => {
            quoted(ContextKind::InvalidValue).is_some()
        }
        _ => false,
    }
}

fn is_invitation(word: &str) -> bool {
    word.to_ascii_lowercase().contains(INVITATION_PREFIX)
}

fn is_flag(word: &str) -> bool {
    word.starts_with("--") && !is_invitation(word) && !has_ticket(word)
}

fn one_line(error: &clap::Error, args: &[OsString]) -> String {
    let text = error.to_string();
    let lines = || text.lines().map(str::trim);
    let problem: Vec<_> = lines().take_while(|line| !line.is_empty()).collect();
    let problem = problem.join(" ");
    let advice = advice(error, args);
    let mut parts = vec![problem.trim_start_matches("error: ")];
    match &advice {
        Some(advice) => parts.push(advice),
        None => parts.extend(lines().filter_map(|line| line.strip_prefix("tip: "))),
    }
    parts.join("; ")
}

/// Advice for an unknown command or long flag. Clap would suggest any name with a few letters in common.
fn advice(error: &clap::Error, args: &[OsString]) -> Option<String> {
    let root = Cli::command();
    let (command, end) = named_command(&root, args);
    let (word, ours, mut names): (_, _, Vec<_>) = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let word = error.get(ContextKind::InvalidSubcommand)?.to_string();
            let ours = foreign_command(&word).filter(|_| end == 1);
            let names = command
                .get_subcommands()
                .map(|subcommand| subcommand.get_name().to_owned());
            (word, ours, names.collect())
        }
        ErrorKind::UnknownArgument => {
            let word = error.get(ContextKind::InvalidArg)?.to_string();
            let ours = foreign_flag(command.get_name(), word.strip_prefix("--")?);
            (word, ours, flags(command).collect())
        }
        _ => return None,
    };
    names.retain(|name| is_typo(&word, name) || name.starts_with(&word));
    Some(match ours {
        Some(ours) => format!("use `{ours}`"),
        None if names.is_empty() && command.get_name() == "put" => {
            format!("to pass it as a value, use '-- {word}'")
        }
        None if names.is_empty() => {
            let path: Vec<_> = args
                .iter()
                .take(end)
                .skip(1)
                .map(|it| it.to_string_lossy() + " ")
                .collect();
            format!("see `kvdb {}--help`", path.concat())
        }
        None => format!("did you mean '{}'?", names.join("' or '")),
    })
}

/// Whether two words differ by one added, missing or wrong letter, or by two swapped ones.
fn is_typo(word: &str, name: &str) -> bool {
    let mut rest = (word.as_bytes(), name.as_bytes());
    loop {
        rest = match rest {
            ([a, word @ ..], [b, name @ ..]) if a == b => (word, name),
            ([word @ .., y], [name @ .., z]) if y == z => (word, name),
            ([a, b], name) => return name == [*b, *a],
            (word, name) => return word.len() <= 1 && name.len() <= 1,
        };
    }
}

/// Our equivalent of a command of etcd, Consul or Redis.
fn foreign_command(word: &str) -> Option<&'static str> {
    Some(match word {
        "set" | "write" | "add" => "kvdb put",
        "read" | "cat" => "kvdb get",
        "delete" | "remove" => "kvdb rm",
        "list" | "keys" | "scan" => "kvdb ls",
        "start" | "serve" | "server" | "agent" => "kvdb up` for a fleet, or `kvdb peer",
        "join" => "KVDB_FLEET_JOIN=INVITATION kvdb up` for a fleet, or `kvdb subscribe TICKET",
        "leave" => "kvdb unsubscribe",
        "resume" | "unpause" => "kvdb subscribe NAME",
        "incr" | "decr" => "kvdb counter add",
        "txn" => "kvdb batch",
        "expire" | "persist" => "kvdb touch",
        "lease" => "kvdb put --ttl` and `kvdb touch`, or `kvdb lock",
        "elect" => "kvdb lock --value",
        "health" | "info" | "ping" | "endpoint" => "kvdb status",
        "auth" | "user" | "role" => "kvdb token",
        "defrag" | "compaction" => "kvdb compact",
        "snapshot" => "kvdb backup",
        "version" => "kvdb --version",
        _ => return None,
    })
}

fn foreign_flag(command: &str, flag: &str) -> Option<&'static str> {
    Some(match (command, flag) {
        ("rm" | "purge", "prefix" | "recurse") => "--recursive",
        ("get" | "ls", "prefix" | "recurse") => "kvdb ls PREFIX --values",
        ("watch", "prefix") => "kvdb watch PREFIX",
        ("put", "lease") => "--ttl",
        (_, "endpoints") => "--server",
        _ => return None,
    })
}
