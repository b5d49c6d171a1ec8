//! What the server says about itself: `HELLO`, `INFO` and `COMMAND`.

use bytes::Bytes;

use super::errors;
use super::reply::{Error, Protocol, Reply};
use super::table::{COMMANDS, Data, Kind, Spec};

/// The release whose commands are followed. Clients choose options by it.
const REDIS_VERSION: &str = "7.0.0";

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

/// Only the fields that clients check when they connect.
pub(super) fn info(wanted: &[Bytes]) -> Reply {
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\nserver_name:kvdb\r\nkvdb_version:{}",
        env!("CARGO_PKG_VERSION")
    );
    let sections = [
        ("Server", server.as_str()),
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
    let sections: Vec<_> = sections
        .map(|(name, fields)| format!("# {name}\r\n{fields}\r\n"))
        .collect();
    Reply::text(sections.join("\r\n"))
}

pub(super) fn command(arguments: &[Bytes]) -> Result<Reply, Error> {
    match arguments {
        [] => Ok(Reply::Array(COMMANDS.iter().map(describe).collect())),
        [word] if word.eq_ignore_ascii_case(b"count") => Ok(Reply::number(COMMANDS.len())),
        [word, ..] => Err(errors::unsupported(&[b"COMMAND", &word[..]])),
    }
}

/// The name, the arity, the flags, and the first key, last key and step.
fn describe(spec: &Spec) -> Reply {
    let keys = match spec.kind {
        Kind::Control(_) => [0, 0, 0],
        Kind::Write(Data::MSet | Data::MSetNx) => [1, -1, 2],
        Kind::Read(Data::MGet | Data::Exists) | Kind::Write(Data::Del) => [1, -1, 1],
        _ => [1, 1, 1],
    };
    let flags = match spec.kind {
        Kind::Read(_) => vec![Reply::Status("readonly")],
        Kind::Write(_) => vec![Reply::Status("write")],
        Kind::Control(_) => Vec::new(),
    };
    let head = [
        Reply::text(spec.name),
        Reply::number(spec.arity),
        Reply::Array(flags),
    ];
    Reply::Array(head.into_iter().chain(keys.map(Reply::Integer)).collect())
}
