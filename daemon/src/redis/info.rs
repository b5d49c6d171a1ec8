//! What the server says about itself: `HELLO`, `INFO`, `CONFIG` and `COMMAND`.

use bytes::Bytes;

use super::data::Keyspace;
use super::limits::MAX_NAME_BYTES;
use super::reply::{Error, Protocol, Reply};
use super::table::{COMMANDS, Data, Kind, Spec};
use super::{errors, glob, scan};
use crate::config::RedisConfig;
use crate::service::Caller;

/// The release whose commands are followed. Clients choose options by it.
pub(super) const REDIS_VERSION: &str = "7.0.0";

pub(super) fn hello(protocol: Protocol, client: u64) -> Reply {
    let fields = [
        ("server", Reply::text("kvdb")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Integer(protocol as i64)),
        ("id", Reply::number(client)),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ];
    Reply::Map(
        fields
            .into_iter()
            .flat_map(|(name, value)| [Reply::text(name), value])
            .collect(),
    )
}

/// Only the fields that clients check when they connect. `keyspace` lists all keys, so it must be asked for by name.
pub(super) async fn info(
    caller: &Caller,
    config: &RedisConfig,
    wanted: &[Bytes],
) -> Result<Reply, Error> {
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\nserver_name:kvdb\r\nkvdb_version:{}",
        env!("CARGO_PKG_VERSION")
    );
    let sections = [
        ("Server", server.as_str()),
        ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction"),
        ("Persistence", "loading:0"),
        ("Replication", "role:master"),
        ("Cluster", "cluster_enabled:0"),
    ];
    let asks = |name: &str| {
        wanted
            .iter()
            .any(|word| word.eq_ignore_ascii_case(name.as_bytes()))
    };
    let all = wanted.is_empty() || ["default", "all", "everything"].into_iter().any(asks);
    let sections = sections.iter().filter(|(name, _)| all || asks(name));
    let mut sections: Vec<_> = sections
        .map(|(name, fields)| format!("# {name}\r\n{fields}\r\n"))
        .collect();
    if asks("keyspace") {
        let mut lines = vec!["# Keyspace\r\n".to_owned()];
        for (number, database) in config.databases.iter().enumerate() {
            let keys = scan::count(Keyspace { caller, database }).await?;
            lines.extend((keys > 0).then(|| format!("db{number}:keys={keys}\r\n")));
        }
        sections.push(lines.concat());
    }
    Ok(Reply::text(sections.join("\r\n")))
}

pub(super) fn config(config: &RedisConfig, arguments: &[Bytes]) -> Result<Reply, Error> {
    let (word, patterns) = arguments.split_first().ok_or_else(errors::syntax)?;
    if !word.eq_ignore_ascii_case(b"get") {
        return Err(errors::unsupported(&[&b"CONFIG"[..], &word[..]]));
    }
    if patterns.is_empty() {
        return Err(errors::arity("config|get"));
    }
    let settings = [
        ["databases", &config.databases.len().to_string()],
        ["maxmemory", "0"],
        ["maxmemory-policy", "noeviction"],
        ["appendonly", "yes"],
        ["save", ""],
    ];
    let is_wanted = |[name, _]: &[&str; 2]| {
        patterns.iter().any(|pattern| {
            pattern.len() <= MAX_NAME_BYTES
                && glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes())
        })
    };
    Ok(Reply::Map(
        settings
            .into_iter()
            .filter(is_wanted)
            .flatten()
            .map(|word| Reply::text(word.to_owned()))
            .collect(),
    ))
}

pub(super) fn command(arguments: &[Bytes]) -> Result<Reply, Error> {
    match arguments {
        [] => Ok(Reply::Array(COMMANDS.iter().map(describe).collect())),
        [word] if word.eq_ignore_ascii_case(b"count") => Ok(Reply::number(COMMANDS.len())),
        [word] if word.eq_ignore_ascii_case(b"info") => command(&[]),
        [word, names @ ..] if word.eq_ignore_ascii_case(b"info") => {
            let find = |name: &Bytes| {
                COMMANDS
                    .iter()
                    .find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()))
            };
            Ok(Reply::Array(
                names
                    .iter()
                    .map(|name| find(name).map_or(Reply::Nil, describe))
                    .collect(),
            ))
        }
        [word, ..] => Err(errors::unsupported(&[&b"COMMAND"[..], &word[..]])),
    }
}

/// The name, the arity, the flags, and the first key, last key and step.
fn describe(spec: &Spec) -> Reply {
    let keys = match spec.kind {
        Kind::Control(_) | Kind::Read(Data::Time) | Kind::Write(Data::Eval | Data::EvalSha) => {
            [0, 0, 0]
        }
        Kind::Write(Data::Rename | Data::RenameNx) => [1, 2, 1],
        Kind::Write(Data::MSet | Data::MSetNx) => [1, -1, 2],
        Kind::Read(Data::MGet | Data::Exists) | Kind::Write(Data::Del) => [1, -1, 1],
        _ => [1, 1, 1],
    };
    let flags = match spec.kind {
        Kind::Read(_) => vec![Reply::simple("readonly")],
        Kind::Write(_) => vec![Reply::simple("write")],
        Kind::Control(_) => Vec::new(),
    };
    let head = [
        Reply::text(spec.name),
        Reply::number(spec.arity),
        Reply::Array(flags),
    ];
    Reply::Array(head.into_iter().chain(keys.map(Reply::Integer)).collect())
}

/// `PING` and `ECHO`
pub(super) fn echo(arguments: &[Bytes]) -> Result<Reply, Error> {
    match arguments {
        [] => Ok(Reply::simple("PONG")),
        [text] => Ok(Reply::Bulk(text.clone())),
        _ => Err(errors::arity("ping")),
    }
}
